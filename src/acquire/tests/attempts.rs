//! One attempt on slow or unreachable nodes: which replies it waits for, and which nodes its error names.

use super::*;
use crate::{
    Faults, OwnerToken,
    acquire::adopt,
    claim::command::{Command, Identity, Precedence, TouchMode},
    engine::tests::Fixture,
    types::attempt_id::AttemptId,
};

const MILLI: Duration = Duration::from_millis(1);

/// The output of a future, and how many milliseconds it took.
async fn timed<T>(future: impl Future<Output = T>) -> (T, u128) {
    let started = Instant::now();
    (future.await, started.elapsed().as_millis())
}

/// The nodes that an error names, and how many replies it did not wait for.
fn failed_nodes(failure: &AttemptError) -> (Vec<&str>, usize) {
    let Error::Unavailable { nodes, unheard, .. } = &failure.error else { panic!("{failure:?}") };
    (nodes.iter().map(NodeError::node).collect(), *unheard)
}

#[tokio::test(start_paused = true)]
async fn probe_refusal_ends_attempt_unless_first_node_is_slow() {
    for once in [false, true] {
        let fixture = Fixture::new(3);
        let spec = LockSpec { is_run_once: once, ..spec(&fixture.key) };
        let params = AttemptParams::new(&spec, Fanout::ProbeFirst);
        let wins = async || attempt(&fixture.engine, &spec, &params).await.is_ok();
        assert!(wins().await);
        let first = fixture.engine.quorum.probe_order(&fixture.key)[0];
        let _leftover = fixture.other_manager(&[first]).lock("k").await.unwrap();
        for (delay, outcome) in [(10, (false, 10)), (30, (true, 20))] {
            fixture.faults[first].delay(delay * MILLI);
            assert_eq!(timed(wins()).await, outcome);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_health_fanout_waits_for_majority_after_half_refused() {
    let fixture = Fixture::new(4);
    let _held = fixture.other_manager(&[0, 1, 2, 3]).lock("k").await.unwrap();
    fixture.faults[2..].iter().for_each(|node| node.delay(100 * MILLI));
    let spec = LockSpec { join_existing: true, ..spec(&fixture.key) };
    for (fanout, millis) in [(Fanout::All, 0), (Fanout::AllWithHealth, 100)] {
        let (outcome, elapsed) = timed(attempt(&fixture.engine, &spec, &params(fanout))).await;
        assert_eq!(elapsed, millis);
        assert!(!outcome.unwrap_err().hints.retry_soon, "another owner's lock cannot be joined");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_attempt_waits_for_stragglers_and_names_them_only_after_deadline() {
    for (delay, timeout_ms, failed, unheard) in [(10, 99, 2, 0), (30, 99, 2, 1), (30, 10, 3, 0)] {
        let fixture = Fixture::new(3);
        fixture.faults[..2].iter().for_each(Faults::down);
        fixture.faults[2].delay(delay * MILLI);
        let deadline = Some(Instant::now() + timeout_ms * MILLI);
        let failure = attempt(
            &fixture.engine,
            &spec(&fixture.key),
            &AttemptParams { deadline, ..params(Fanout::AllWithHealth) },
        )
        .await
        .unwrap_err();
        let (nodes, not_waited_for) = failed_nodes(&failure);
        assert_eq!((nodes.len(), not_waited_for), (failed, unheard), "{delay} ms of {timeout_ms}");
    }
}

/// A slower attempt's proposed token would be as stale as that of a slow clock.
#[tokio::test(start_paused = true)]
async fn attempt_may_take_tenth_of_fencing_retention() {
    for (delay, wins) in [(100, true), (101, false)] {
        let fixture = Fixture::new(1);
        let key = fixture
            .engine
            .build_key("k".to_owned(), FencingConfig { retention: Some(SECOND) })
            .unwrap();
        fixture.faults[0].delay(delay * MILLI);
        let outcome =
            attempt(&fixture.engine, &spec(&key.into()), &params(Fanout::AllWithHealth)).await;
        assert_eq!(outcome.is_ok(), wins);
    }
}

#[tokio::test(start_paused = true)]
async fn join_needs_majority_and_one_held_mark() {
    let fixture = Fixture::new(3);
    let owner = OwnerToken::new("me").unwrap();
    let identity = Identity {
        key: fixture.key.clone(),
        owner: owner.clone(),
        attempt_id: AttemptId::random(),
    };
    let grant = Command::Acquire { ttl: SECOND, proposal: 7, precedence: Precedence::Ignore };
    let mark = Command::Touch { ttl: None, token: 7, mode: TouchMode::Extend };
    for (node, command, is_joined) in [(1, grant, false), (2, grant, false), (2, mark, true)] {
        fixture.engine.quorum.client(node).execute(&identity, command).await.unwrap();
        let joined = adopt::join(&fixture.engine, &spec(&fixture.key), &owner, None).await;
        assert_eq!(joined.unwrap().is_some(), is_joined);
    }
}

#[tokio::test(start_paused = true)]
async fn timed_out_join_names_unresponsive_nodes() {
    let fixture = Fixture::new(3);
    let guard = fixture.manager.lock("k").await.unwrap();
    let spec = spec(&fixture.key);
    let join = |millis| {
        let deadline = Instant::now() + MILLI * millis;
        adopt::join(&fixture.engine, &spec, guard.owner_token(), Some(deadline))
    };
    fixture.faults[1..].iter().for_each(|node| node.delay(100 * MILLI));
    let slow = [1, 2].map(|node| fixture.engine.quorum.node(node).name());
    // The deadline passes first during the inspect round, then during the adopt round.
    for millis in [50, 150] {
        assert_eq!(failed_nodes(&join(millis).await.unwrap_err()), (slow.to_vec(), 0));
    }
    fixture.faults.iter().for_each(Faults::down);
    assert!(join(50).await.unwrap().is_none(), "the next attempt reports the outage");
}

#[tokio::test(start_paused = true)]
async fn one_refusal_of_three_does_not_invalidate_ticket() {
    let fixture = Fixture::new(3);
    let ticket = fixture.manager.lock("k").await.unwrap().into_ticket();
    fixture.faults[0].lose("k");
    fixture.faults[1].down();
    assert!(fixture.manager.adopt(ticket).await.unwrap_err().is_unavailable());
}

/// Two readers have one vote each, and their undos publish no notice.
#[tokio::test(start_paused = true)]
async fn writer_with_turn_acquires_soon_after_failed_readers_undo_their_votes() {
    let fixture = Fixture::new(3);
    for node in 0..2 {
        fixture.other_manager(&[node]).lock("k").shared().await.unwrap().forget();
    }
    let mut writer = Box::pin(fixture.manager.lock("k").acquire());
    let until_undo = policy::precedence::MIN_WAIT + 20 * MILLI;
    assert!(tokio::time::timeout(until_undo, &mut writer).await.is_err());
    fixture.faults[..2].iter().for_each(|node| node.lose("k"));
    let (result, millis) = timed(writer).await;
    drop(result.unwrap());
    assert!(millis < 50, "the lock was free for {millis} ms");
}

#[tokio::test(start_paused = true)]
async fn writer_with_turn_backs_off_while_reader_holds_lock() {
    let fixture = Fixture::new(3);
    let reader = fixture.other_manager(&[0, 1, 2]);
    let _held = reader.lock("k").shared().ttl(100 * SECOND).await.unwrap();
    let mut writer = acquire(&fixture.manager, limits(Some(60 * SECOND)));
    assert!(writer.run().await.is_err_and(|error| error.is_timeout()));
    // The fallback poll alone makes about 30.
    let attempts = writer.metrics.failed_attempts;
    assert!((25..80).contains(&attempts), "{attempts} attempts");
}
