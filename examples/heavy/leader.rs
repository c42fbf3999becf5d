//! A leader whose writes carry its term, so that the table rejects a delayed write of a former leader.
//!
//! SQLite stands in for the database, so that it runs anywhere. In PostgreSQL, the statement needs `$1` and `$2`
//! instead of `?1` and `?2`.
//!
//! ```text
//! cargo run --example leader
//! ./scripts/with-redis 5 cargo run --example leader
//! ```
#![allow(clippy::print_stdout, reason = "examples print their progress")]

#[path = "../shared/mod.rs"]
mod shared;

use std::{error::Error, ops::ControlFlow};

use redlatch::{Election, FencingToken, LockGuard};
use rusqlite::{Connection, params};
use shared::{Log, manager, nodes};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = nodes(1)?;
    let log = Log::start("Two leaders, one table", &nodes);
    let managers = [manager(nodes.clone())?, manager(nodes)?]; // one per replica
    let name = format!("leader:{}", std::process::id());
    let [first, second] = managers.each_ref().map(|manager| manager.election(&name));
    let plan = Plan::open()?;

    // Leads for one term, writes one plan in it, and returns the term.
    let lead = async |replica: &str, election: &Election| {
        let work = async |guard: &LockGuard| {
            let term = guard.fencing_token();
            let rows = plan.write(term, &format!("by {replica}"));
            ControlFlow::Break(rows.map(|rows| (term, rows))) // resigns; a real leader would continue
        };
        let (term, rows) = election.lead(work).await??;
        log.print(replica, format!("leads in term {term} and writes its plan: {rows} row"));
        Ok::<_, Box<dyn Error>>(term)
    };
    let old = lead("replica 1", &first).await?;
    lead("replica 2", &second).await?;

    // This write was sent while replica 1 was the leader, and was delayed in transit.
    let rows = plan.write(old, "by replica 1, late")?;
    log.print("replica 1", format!("has a late write of term {old} arrive: {rows} rows"));
    if rows > 0 {
        return Err("the table accepted a write of a former leader".into());
    }
    log.print("table", format!("still holds the plan {:?}", plan.body()?));
    for manager in managers {
        manager.close().await;
    }
    Ok(())
}

struct Plan(Connection);

impl Plan {
    fn open() -> rusqlite::Result<Self> {
        let db = Connection::open_in_memory()?;
        db.execute_batch(
            "CREATE TABLE plan (body TEXT NOT NULL, term BIGINT NOT NULL);
             INSERT INTO plan VALUES ('none', 0);",
        )?;
        Ok(Self(db))
    }

    /// Returns the number of rows written: none if a later leader has written.
    fn write(&self, term: FencingToken, body: &str) -> Result<usize, Box<dyn Error>> {
        let term = i64::try_from(term.get())?;
        let update = "UPDATE plan SET body = ?2, term = ?1 WHERE term <= ?1";
        Ok(self.0.execute(update, params![term, body])?)
    }

    fn body(&self) -> rusqlite::Result<String> {
        self.0.query_row("SELECT body FROM plan", [], |row| row.get(0))
    }
}
