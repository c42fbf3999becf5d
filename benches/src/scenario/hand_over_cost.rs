//! Server load of a hand-over between many managers, each of which locks one key in a loop on a quorum of three.

use std::time::Duration;

use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::JoinSet,
    time::sleep,
};

use crate::{
    Outcome,
    contender::{Contender, Kind},
    table::Row,
    testbed::{Group, Testbed},
};

const HOLD: Duration = Duration::from_millis(200);
const ONE_WAY_DELAY: Duration = Duration::from_millis(1);
/// The holds before the measurement, during which the waiters subscribe.
const WARM_UP_HOLDS: u64 = 3;

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let group = Group::with_delay(3, ONE_WAY_DELAY).await?;
    let mut rows = Vec::new();
    for managers in [10, 100] {
        for kind in [Kind::Redlatch, Kind::Rslock] {
            rows.push(measure(&group, kind, managers, testbed.pick(20, 3)).await?);
        }
    }
    Ok(rows)
}

async fn measure(group: &Group, kind: Kind, managers: u64, hand_overs: u64) -> Outcome<Row> {
    let mut contenders = Vec::new();
    for _ in 0..managers {
        contenders.push(Contender::connect(kind, &group.urls()).await?);
    }
    let key = format!("hand-over-cost:{}:{managers}", kind.name());
    let (sender, mut acquires) = unbounded_channel();
    let start = |contender| lock_in_loop(contender, key.clone(), sender.clone());
    let mut loops: JoinSet<_> = contenders.into_iter().map(start).collect();
    let mut calls_after = async |holds| {
        for _ in 0..holds {
            tokio::select! {
                _ = acquires.recv() => {}
                Some(ended) = loops.join_next() => ended??,
            }
        }
        group.calls().await
    };
    let before = calls_after(WARM_UP_HOLDS).await?;
    let calls = calls_after(hand_overs).await?.since(&before);
    loops.shutdown().await;
    let title = format!("{managers} managers on one key, holds of {HOLD:?}, quorum of three");
    let per_hand_over = |count: u64| count as f64 / hand_overs as f64;
    let figure = format!(
        "{:.0} scripts per hand-over, {:.1} per manager; {:.0} commands in all",
        per_hand_over(calls.scripts()),
        per_hand_over(calls.scripts()) / managers as f64,
        per_hand_over(calls.sent(kind)),
    );
    Ok(Row::new(&title, kind, figure))
}

/// Reports each acquire. Returns only if a call fails.
async fn lock_in_loop(
    contender: Contender,
    key: String,
    acquires: UnboundedSender<()>,
) -> Outcome<()> {
    loop {
        let held = contender.acquire(&key).await?;
        acquires.send(())?;
        sleep(HOLD).await;
        held.release().await?;
    }
}
