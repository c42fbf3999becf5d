//! A quorum of five with one or two hung servers. They are suspended, so they accept commands but never reply.

use std::time::Duration;

use tokio::time::sleep;

use super::{
    laps::{Lap, Runner},
    rotation::rotation,
};
use crate::{
    Outcome,
    chart::Bar,
    contender::{Contender, Executor, Kind},
    measure::show,
    table::Row,
    testbed::Testbed,
};

pub async fn run(testbed: &Testbed) -> Outcome<Vec<Row>> {
    let group = &testbed.five;
    let contenders = Contender::connect_all(Executor::Task, Kind::QUORUM, &group.urls()).await?;
    let runner = |contender: Contender| Runner::new(contender.with_ttl(TTL));
    // Indexed by the number of hung servers.
    let mut phases = vec![contenders.into_iter().map(runner).collect::<Vec<_>>()];
    for _ in 0..2 {
        phases.push(phases[0].iter().map(Runner::fresh).collect());
    }
    for round in 0..testbed.pick(5, 2) {
        let mut stopped = Vec::new();
        for (hung, runners) in phases.iter_mut().enumerate() {
            if hung > 0 {
                stopped.push(group.servers[hung].stop()?);
            }
            run_laps(testbed, runners, round, hung > 0).await?;
        }
        drop(stopped);
        recover(&mut phases, testbed).await?;
    }
    Ok(rows(&phases))
}

async fn run_laps(
    testbed: &Testbed,
    runners: &mut [Runner],
    round: usize,
    is_hung: bool,
) -> Outcome<()> {
    let lap =
        Lap { operations: testbed.pick(500, 200), time: Duration::from_secs(testbed.pick(2, 1)) };
    let warm_up_lap =
        Lap { operations: usize::MAX, time: Duration::from_millis(testbed.pick(800, 200)) };
    for index in rotation(round, runners.len()) {
        let runner = &mut runners[index];
        // rslock waits for every timeout, so a few locks take seconds.
        let is_slow = runner.kind() == Kind::Rslock;
        if is_slow && round >= testbed.pick(2, 1) {
            continue;
        }
        if !(is_hung && is_slow) {
            runner.warm_up(&testbed.five, warm_up_lap).await?;
        }
        runner.measure(&testbed.five, lap).await?;
    }
    Ok(())
}

/// Lets the resumed servers catch up, and counts the keys that remain locked.
async fn recover(phases: &mut [Vec<Runner>], testbed: &Testbed) -> Outcome<()> {
    // Unconfirmed releases are retried later, and those retries must not count towards the next round.
    sleep(RECOVERY).await;
    for runner in phases.last_mut().into_iter().flatten() {
        runner.left_behind += testbed.five.settle(runner.kind().name()).await?;
    }
    Ok(())
}

fn rows(phases: &[Vec<Runner>]) -> Vec<Row> {
    let phase = |(hung, runners): (usize, &Vec<Runner>)| {
        let pairs = runners.iter().zip(&phases[0]);
        pairs.map(|(runner, healthy)| row(hung, runner, healthy)).collect::<Vec<_>>()
    };
    phases.iter().enumerate().flat_map(phase).collect()
}

fn row(hung: usize, runner: &Runner, healthy: &Runner) -> Row {
    let number = ["none", "one", "two"][hung];
    let mut row = runner.row(&format!("quorum of five, {number} hung"), healthy, "healthy");
    if hung == 1 {
        let title =
            "Acquire and release on five servers of which one hangs, median (less is better)";
        row = row.bar(Bar::new(title, runner.p50().as_secs_f64(), show(runner.p50())));
    }
    row
}

/// Longer than the scenario, so that unreleased keys are detected before they expire.
const TTL: Duration = Duration::from_secs(120);
const RECOVERY: Duration = Duration::from_millis(2_200);
