//! Partitions that are spread over the instances of a service, as instances join, hang and shut down.
//!
//! ```text
//! cargo run --example partitions
//! ./scripts/with-redis 5 cargo run --example partitions
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]
#![allow(clippy::disallowed_methods, reason = "examples spawn tasks as user code does")]

mod instance;
#[path = "../shared/mod.rs"]
mod shared;

use std::{
    collections::BTreeMap,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use instance::{BatchResult, Handler};
use redlatch::FencingToken;
use shared::{Log, manager, nodes};
use tokio::{sync::watch, time::sleep};

/// Stands in for a database. For each partition, it has the highest fencing token, and the instance that wrote with it.
type Store = watch::Sender<BTreeMap<String, (FencingToken, &'static str)>>;

struct Worker {
    name: &'static str,
    store: Store,
    hangs: AtomicBool,
}

impl Handler for Worker {
    async fn handle(&self, partition: &str, token: FencingToken) -> BatchResult {
        if self.hangs.load(Ordering::Relaxed) {
            pending::<()>().await;
        }
        sleep(Duration::from_millis(20)).await;
        self.store.send_modify(|rows| {
            let row = rows.entry(partition.to_owned()).or_insert((token, self.name));
            if token >= row.0 {
                *row = (token, self.name);
            }
        });
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (nodes, store) = (nodes(1)?, Store::default());
    let log = Log::start("Partitions that are spread over instances", &nodes);
    let start = |name| {
        let worker = Arc::new(Worker { name, store: store.clone(), hangs: false.into() });
        let manager = manager(nodes.clone())?;
        let running = instance::run(manager.clone(), worker.clone());
        let task = tokio::spawn(async move {
            let Err(error) = running.await;
            log.print(name, format!("has failed: {error}"));
            std::process::exit(1)
        });
        Ok::<_, redlatch::Error>((worker, async move {
            task.abort();
            let _cancelled = task.await;
            manager.close().await;
        }))
    };
    let await_spread = async |event: &str, spread: [usize; 3]| {
        let mut rows = store.subscribe();
        let is_spread = rows.wait_for(|rows| {
            ["a", "b", "c"].map(|name| rows.values().filter(|row| row.1 == name).count()) == spread
        });
        is_spread.await.map(|_| log.print(event, format!("a, b and c have {spread:?} partitions")))
    };

    let ((a, stop_a), (_, stop_b)) = (start("a")?, start("b")?);
    await_spread("a, b start", [3, 3, 0]).await?;
    let (_, stop_c) = start("c")?;
    await_spread("c joins", [2, 2, 2]).await?;
    a.hangs.store(true, Ordering::Relaxed);
    await_spread("a hangs", [0, 3, 3]).await?;
    stop_b.await;
    await_spread("b stops", [0, 0, 6]).await?;
    tokio::join!(stop_a, stop_c);
    Ok(())
}
