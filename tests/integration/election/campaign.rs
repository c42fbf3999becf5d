//! Campaigning, `lead` and observing within one process.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};
use std::time::Duration;
use std::{assert_matches, ops::ControlFlow};

use redlatch::{Election, Error, FencingToken, Leader, LeaderWatch, LockGuard, LockManager, Retry};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{
    Fixture, Server, eventually, everywhere, millis, on_servers, secs, with_timeout,
};
#[cfg(feature = "test-util")]
use crate::support::{Record, Trace};

everywhere!(
    campaign_elects_only_one_leader,
    leader_is_none_before_first_campaign,
    lead_resigns_and_returns_on_break,
    lead_calls_work_in_next_term_on_continue,
    lead_drops_work_on_loss_and_campaigns_again,
    cancelled_lead_resigns,
    lead_returns_closed_when_manager_closes,
    lead_continues_after_retries_are_exhausted,
    invalid_election_settings_return_config_error,
    observers_see_each_term_once_and_in_order,
    infrequently_polled_observer_misses_no_leader,
    observer_changed_is_cancel_safe,
    observer_returns_closed_when_manager_closes,
    election_is_fenced_on_unfenced_manager,
    done_or_kept_key_has_no_leader,
);

on_servers!(lead_continues_through_outage, observer_waits_through_outage);

/// Joins the election "e" as `name`, with a new manager.
fn member(fixture: &Fixture, name: &str) -> Election {
    fixture.manager().election("e").holder(name).ttl(secs(600))
}

async fn next(watch: &mut LeaderWatch) -> Option<Leader> {
    with_timeout(watch.changed()).await.unwrap()
}

/// Waits until `name` is the leader, and returns its term.
async fn wait_for_leader(watch: &mut LeaderWatch, name: &str) -> FencingToken {
    with_timeout(async {
        loop {
            if let Some(leader) = next(watch).await
                && leader.name() == Some(name)
            {
                return leader.term();
            }
        }
    })
    .await
}

async fn campaign_elects_only_one_leader(fixture: Fixture) {
    let (one, other) = (member(&fixture, "one"), member(&fixture, "other"));
    let guard = with_timeout(one.campaign()).await.unwrap();
    let leader = other.leader().await.unwrap().unwrap();
    assert_eq!((leader.name(), leader.term()), (Some("one"), guard.fencing_token()));
    let waiting = other.clone().retry(Retry::never()).campaign().await;
    assert!(waiting.unwrap_err().is_contended());
    let next = tokio::spawn(other.campaign());
    guard.release().await.unwrap();
    let next = with_timeout(next).await.unwrap().unwrap();
    assert!(next.fencing_token() > leader.term());
    let leader = one.leader().await.unwrap().unwrap();
    assert_eq!((leader.name(), leader.term()), (Some("other"), next.fencing_token()));
}

async fn leader_is_none_before_first_campaign(fixture: Fixture) {
    let election = member(&fixture, "one");
    assert_eq!(election.leader().await.unwrap(), None);
    let mut watch = election.observe();
    assert!(timeout(millis(50), watch.changed()).await.is_err(), "initial vacancy is not reported");
    assert_eq!(watch.current(), None);
}

async fn lead_resigns_and_returns_on_break(fixture: Fixture) {
    let lead = member(&fixture, "one");
    let term = with_timeout(lead.lead(async |guard| {
        assert!(guard.is_valid());
        ControlFlow::Break(guard.fencing_token())
    }));
    assert!(!term.await.unwrap().is_none());
    fixture.wait_until_empty("e").await;
}

async fn lead_calls_work_in_next_term_on_continue(fixture: Fixture) {
    let mut terms = Vec::new();
    let lead = member(&fixture, "one");
    let lead = lead.lead(async |guard: &LockGuard| {
        terms.push(guard.fencing_token());
        if terms.len() == 3 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    with_timeout(lead).await.unwrap();
    assert!(terms.len() == 3 && terms.is_sorted_by(|one, next| one < next), "{terms:?}");
}

/// With `lead`, neither of these tasks compiles.
#[tokio::test(start_paused = true)]
async fn lead_cloned_can_be_spawned_with_borrowed_self_or_trait_object() {
    trait Store: Send + Sync {
        /// Breaks at every second write.
        fn write(&self, term: FencingToken) -> ControlFlow<FencingToken>;
    }
    impl Store for AtomicU32 {
        fn write(&self, term: FencingToken) -> ControlFlow<FencingToken> {
            let is_first = self.fetch_add(1, Ordering::Relaxed).is_multiple_of(2);
            if is_first { ControlFlow::Continue(()) } else { ControlFlow::Break(term) }
        }
    }
    struct Service {
        election: Election,
        store: Arc<dyn Store>,
    }
    impl Service {
        async fn serve(&self) -> redlatch::Result<FencingToken> {
            self.election.lead_cloned(async |guard| self.store.write(guard.fencing_token())).await
        }
    }

    let writes = Arc::new(AtomicU32::new(0));
    let election = LockManager::in_memory().election("e");
    let service = Service { election: election.clone(), store: writes.clone() };
    let store = service.store.clone();
    let owned = tokio::spawn(async move {
        election.lead_cloned(async move |guard| store.write(guard.fencing_token())).await
    });
    let first = owned.await.unwrap().unwrap();
    let second = tokio::spawn(async move { service.serve().await }).await.unwrap().unwrap();
    assert!(first < second);
    assert_eq!(writes.load(Ordering::Relaxed), 4, "two terms for each task");
}

/// Spawns a task that leads forever. It sends an event when a term begins and when the work is dropped.
fn spawn_leader(
    election: Election,
) -> (tokio::task::JoinHandle<redlatch::Result<()>>, mpsc::UnboundedReceiver<TermEvent>) {
    let (sender, events) = mpsc::unbounded_channel();
    let task = tokio::spawn(async move {
        election
            .lead(async move |guard: &LockGuard| {
                let (owner, term) = (guard.owner_token().clone(), guard.fencing_token());
                sender.send(TermEvent::Began { owner, term }).unwrap();
                let _on_drop = SendOnDrop(sender.clone());
                std::future::pending::<ControlFlow<()>>().await
            })
            .await
    });
    (task, events)
}

#[derive(Debug)]
enum TermEvent {
    Began { owner: redlatch::OwnerToken, term: FencingToken },
    Ended,
}

struct SendOnDrop(mpsc::UnboundedSender<TermEvent>);

impl Drop for SendOnDrop {
    fn drop(&mut self) {
        let _sent = self.0.send(TermEvent::Ended);
    }
}

async fn began(
    events: &mut mpsc::UnboundedReceiver<TermEvent>,
) -> (redlatch::OwnerToken, FencingToken) {
    match with_timeout(events.recv()).await {
        Some(TermEvent::Began { owner, term }) => (owner, term),
        other => panic!("{other:?}"),
    }
}

async fn ended(events: &mut mpsc::UnboundedReceiver<TermEvent>) {
    let events = with_timeout(events.recv()).await;
    assert_matches!(events, Some(TermEvent::Ended));
}

async fn lead_drops_work_on_loss_and_campaigns_again(fixture: Fixture) {
    let (task, mut events) = spawn_leader(member(&fixture, "one").ttl(secs(2)));
    let (owner, first) = began(&mut events).await;
    fixture.delete("e", &owner).await;
    ended(&mut events).await;
    let (_, second) = began(&mut events).await;
    assert!(second > first);
    task.abort();
}

async fn cancelled_lead_resigns(fixture: Fixture) {
    let (task, mut events) = spawn_leader(member(&fixture, "one"));
    began(&mut events).await;
    task.abort();
    ended(&mut events).await;
    fixture.wait_until_empty("e").await;
}

async fn lead_returns_closed_when_manager_closes(fixture: Fixture) {
    let manager = fixture.manager();
    let (task, mut events) = spawn_leader(manager.election("e").ttl(secs(600)));
    began(&mut events).await;
    assert_eq!(manager.close().await, 0);
    ended(&mut events).await;
    assert_matches!(with_timeout(task).await.unwrap(), Err(Error::Closed));
}

async fn lead_continues_after_retries_are_exhausted(fixture: Fixture) {
    let guard = fixture.manager().lock("e").ttl(secs(600)).await.unwrap();
    let retries = Arc::new(AtomicU32::new(0));
    let counted = retries.clone();
    let retry = Retry::from_fn(move |_| {
        counted.fetch_add(1, Ordering::SeqCst);
        Duration::ZERO
    });
    let (task, mut events) = spawn_leader(member(&fixture, "one").retry(retry.max_retries(1)));
    eventually("a new campaign has started", async || retries.load(Ordering::SeqCst) > 2).await;
    guard.release().await.unwrap();
    began(&mut events).await;
    task.abort();
}

async fn invalid_election_settings_return_config_error(fixture: Fixture) {
    let manager = fixture.manager();
    let bad = manager.election("");
    assert!(bad.campaign().await.unwrap_err().is_config());
    assert!(bad.leader().await.unwrap_err().is_config());
    assert!(bad.observe().changed().await.unwrap_err().is_config());
    let work = async |_: &LockGuard| ControlFlow::Break(());
    assert!(bad.lead(work).await.unwrap_err().is_config());
    let zero_ttl = manager.election("e").ttl(secs(0));
    assert!(zero_ttl.lead(work).await.unwrap_err().is_config());
    assert!(zero_ttl.observe().changed().await.unwrap_err().is_config());
    assert!(manager.election("e").holder("a/b").lead(work).await.unwrap_err().is_config());
}

#[tokio::test]
async fn invalid_election_ttl_is_not_blamed_on_max_hold() {
    for ttl in [secs(0), millis(2)] {
        let error = LockManager::in_memory().election("e").ttl(ttl).campaign().await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains("TTL") && !text.contains("max_hold"), "{text}");
    }
}

async fn observers_see_each_term_once_and_in_order(fixture: Fixture) {
    let (one, other) = (member(&fixture, "one"), member(&fixture, "other"));
    let watches = [one.observe(), other.observe(), fixture.manager().election("e").observe()];
    let first = one.campaign().await.unwrap();
    let mut terms = vec![first.fencing_token()];
    let mut watching = Vec::new();
    for mut watch in watches {
        // Let each observer see the first leader before it resigns: terms before the first poll are not reported.
        let mut seen = vec![next(&mut watch).await.expect("there is a leader").term()];
        watching.push(tokio::spawn(async move {
            while seen.len() < 9 {
                seen.extend(next(&mut watch).await.map(|leader| leader.term()));
            }
            assert_eq!(watch.current().map(|leader| leader.term()), seen.last().copied());
            seen
        }));
    }
    fixture.wait_for_subscribers(3, "e").await;
    let mut guard = first;
    for turn in 0..8 {
        guard.release().await.unwrap();
        guard = with_timeout([&one, &other][turn % 2].campaign()).await.unwrap();
        terms.push(guard.fencing_token());
    }
    for watching in watching {
        assert_eq!(with_timeout(watching).await.unwrap(), terms);
    }
}

async fn infrequently_polled_observer_misses_no_leader(fixture: Fixture) {
    let election = member(&fixture, "one");
    let mut watch = fixture.manager().election("e").ttl(secs(600)).observe();
    let guard = election.campaign().await.unwrap();
    let mut terms = vec![wait_for_leader(&mut watch, "one").await];
    fixture.wait_for_subscriber("e").await;
    guard.release().await.unwrap();
    for _ in 0..3 {
        let guard = with_timeout(election.campaign()).await.unwrap();
        terms.push(guard.fencing_token());
        guard.release().await.unwrap();
    }
    let last = with_timeout(election.campaign()).await.unwrap();
    terms.push(last.fencing_token());
    let mut seen = vec![terms[0]];
    with_timeout(async {
        while seen.last() < terms.last() {
            seen.extend(next(&mut watch).await.map(|leader| leader.term()));
        }
    })
    .await;
    assert_eq!(seen, terms);
    assert_eq!(watch.current().unwrap().name(), Some("one"));
}

async fn observer_changed_is_cancel_safe(fixture: Fixture) {
    let election = member(&fixture, "one");
    let mut watch = election.observe();
    let guard = election.campaign().await.unwrap();
    let found = with_timeout(async {
        loop {
            if let Ok(leader) = timeout(millis(1), watch.changed()).await {
                return leader.unwrap();
            }
        }
    });
    assert_eq!(found.await.unwrap().term(), guard.fencing_token());
}

async fn observer_returns_closed_when_manager_closes(fixture: Fixture) {
    let manager = fixture.manager();
    let mut watch = manager.election("e").observe();
    let watching = tokio::spawn(async move { watch.changed().await });
    eventually("the nodes reply", async || manager.inspect("e").await.is_ok()).await;
    manager.close().await;
    assert_matches!(with_timeout(watching).await.unwrap(), Err(Error::Closed));
}

async fn election_is_fenced_on_unfenced_manager(fixture: Fixture) {
    let manager = fixture.builder().unfenced().build().unwrap();
    let election = manager.election("e");
    let guard = election.campaign().await.unwrap();
    assert!(!guard.fencing_token().is_none());
    assert_eq!(election.leader().await.unwrap().unwrap().term(), guard.fencing_token());
}

async fn done_or_kept_key_has_no_leader(fixture: Fixture) {
    let manager = fixture.manager();
    manager.lock("e").await.unwrap().complete(secs(600)).await.unwrap();
    assert_eq!(manager.election("e").leader().await.unwrap(), None);
    manager.lock("f").min_hold(secs(600)).await.unwrap().release().await.unwrap();
    assert_eq!(manager.election("f").leader().await.unwrap(), None);
}

async fn lead_continues_through_outage(fixture: Fixture) {
    let manager = fixture.builder().outage_patience(millis(50)).build().unwrap();
    let (task, mut events) = spawn_leader(manager.election("e").ttl(secs(2)));
    let (_, first) = began(&mut events).await;
    fixture.servers().iter().for_each(Server::kill);
    ended(&mut events).await;
    // Let several campaigns fail.
    sleep(millis(500)).await;
    assert!(!task.is_finished());
    fixture.servers().iter().for_each(Server::restart);
    let (_, second) = began(&mut events).await;
    assert!(second > first);
    task.abort();
}

async fn observer_waits_through_outage(fixture: Fixture) {
    let election = member(&fixture, "one").ttl(secs(2));
    let mut watch = election.observe();
    let guard = election.campaign().await.unwrap();
    let first = wait_for_leader(&mut watch, "one").await;
    fixture.servers().iter().for_each(Server::kill);
    with_timeout(guard.lost()).await;
    assert!(timeout(millis(100), watch.changed()).await.is_err(), "no change during an outage");
    fixture.servers().iter().for_each(Server::restart);
    drop(guard);
    let next = with_timeout(election.campaign()).await.unwrap();
    assert_eq!(wait_for_leader(&mut watch, "one").await, next.fencing_token());
    assert!(next.fencing_token() > first);
}

/// A crashed leader is replaced within the TTL, and observers see that within another third of the TTL.
#[tokio::test(start_paused = true)]
async fn crashed_leader_is_replaced_within_ttl() {
    let fixture = Fixture::in_memory(3);
    let (ttl, start) = (secs(15), Instant::now());
    let dead = fixture.manager().election("e").campaign().await.unwrap();
    let mut watch = fixture.manager().election("e").observe();
    let first = watch.changed().await.unwrap().unwrap();
    let waiting = tokio::spawn(fixture.manager().election("e").holder("next").campaign());
    sleep(secs(1)).await;
    // Simulate a killed process: the lock is neither renewed nor released.
    dead.forget();
    let seen = loop {
        match next(&mut watch).await {
            Some(leader) if leader != first => break Instant::now(),
            _ => {}
        }
    };
    let next = waiting.await.unwrap().unwrap();
    assert!(next.fencing_token() > first.term());
    assert!(seen - start <= secs(1) + ttl + ttl / 3, "{:?}", seen - start);
}

/// `lead` does not return these errors, so without the warning a wrong password would go unnoticed.
#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn lead_warns_once_about_failed_campaigns_until_elected() {
    let (trace, (node, faults)) = (Trace::start(), redlatch::Node::in_memory_with_faults());
    let manager = LockManager::single(node).outage_patience(secs(0)).build().unwrap();
    let work = async |_: &LockGuard| ControlFlow::Break(());
    let count = |level: &str| {
        let is_not_elected = |record: &Record| record.fields["message"].starts_with("not elected");
        let events = trace.events().into_iter().filter(|record| record.level == level);
        events.filter(is_not_elected).count()
    };
    for times in 1..=2 {
        faults.down();
        let lead = timeout(secs(20), manager.election("e").lead(work)).await;
        assert!(lead.is_err() && count("DEBUG") > 9 * times, "campaigns continue");
        assert_eq!(count("WARN"), times);
        faults.up();
        manager.election("e").lead(work).await.unwrap();
    }
}
