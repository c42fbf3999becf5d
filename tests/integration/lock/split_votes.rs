//! Requests that do not wait retry a split vote, so that one of several simultaneous requests gets a free lock.

use std::time::Duration;

use futures_util::future::{join, join_all};
use redlatch::{LockGuard, LockManager, Result, Retry};

use crate::support::{Fixture, Proxy, Server, eventually, secs, with_timeout};

#[derive(Clone, Copy, Debug)]
enum Form {
    TryAcquire,
    ZeroWait,
    NoRetries,
    Set,
    SetWithZeroWait,
    Permit,
    PermitWithZeroWait,
    RunOnce,
    Reader,
}

const EXCLUSIVE_FORMS: [Form; 8] = [
    Form::TryAcquire,
    Form::ZeroWait,
    Form::NoRetries,
    Form::Set,
    Form::SetWithZeroWait,
    Form::Permit,
    Form::PermitWithZeroWait,
    Form::RunOnce,
];

/// The key of every form. It is also the only permit of the semaphore `k`.
const KEY: &str = "k#0";

/// The guards are empty if `run_once` finds the lock held.
///
/// The other keys of a set differ for each `host`. Otherwise two sets could each win a key, and both give up.
async fn request(manager: &LockManager, form: Form, host: usize) -> Result<Vec<LockGuard>> {
    let (lock, permit) = (manager.lock(KEY), manager.semaphore("k", 1));
    let set = manager.lock_all([KEY, &format!("m{host}"), &format!("n{host}")]);
    Ok(match form {
        Form::TryAcquire => vec![lock.try_acquire().await?],
        Form::ZeroWait => vec![lock.wait_timeout(Duration::ZERO).await?],
        Form::NoRetries => vec![lock.retry(Retry::never()).await?],
        Form::Set => set.try_acquire().await?.into_guards(),
        Form::SetWithZeroWait => set.wait_timeout(Duration::ZERO).await?.into_guards(),
        Form::Permit => vec![permit.try_acquire().await?],
        Form::PermitWithZeroWait => vec![permit.wait_timeout(Duration::ZERO).await?],
        Form::RunOnce => lock.acquire_once::<(), ()>(secs(60)).await?.into_iter().collect(),
        Form::Reader => vec![lock.shared().try_acquire().await?],
    })
}

/// Starts one request for each of the first servers, so that each gets the vote of its own server before the others
/// can. Returns the number of winners.
async fn count_winners(fixture: &Fixture, forms: &[Form]) -> usize {
    let mut hosts = Vec::new();
    for host in 0..forms.len() {
        let (mut proxies, builder) = fixture.proxied();
        let manager = builder.build().unwrap();
        drop(manager.ping().await);
        let near = proxies.remove(host);
        proxies.iter().for_each(Proxy::hold_requests);
        hosts.push((manager, proxies, near));
    }
    let requests =
        hosts.iter().enumerate().map(|(host, (manager, ..))| request(manager, forms[host], host));
    let split = async {
        let near_servers = &fixture.servers()[..forms.len()];
        eventually("each request has one vote", async || {
            near_servers.iter().all(|server| server.get(KEY).is_some())
        })
        .await;
        hosts.iter().flat_map(|(_, far, _)| far).for_each(Proxy::heal);
    };
    let (results, ()) = with_timeout(join(join_all(requests), split)).await;
    results.iter().flatten().filter(|guards| !guards.is_empty()).count()
}

async fn three_servers() -> Fixture {
    let fixture = Fixture::with_servers(3);
    fixture.preload_scripts().await;
    fixture
}

#[tokio::test]
async fn split_vote_has_one_winner() {
    for form in EXCLUSIVE_FORMS {
        assert_eq!(count_winners(&three_servers().await, &[form; 3]).await, 1, "{form:?}");
    }
}

#[tokio::test]
async fn split_vote_has_one_winner_with_one_server_down() {
    for form in EXCLUSIVE_FORMS.into_iter().chain([Form::Reader]) {
        let fixture = three_servers().await;
        fixture.servers()[2].kill();
        assert_eq!(count_winners(&fixture, &[form, Form::TryAcquire]).await, 1, "{form:?}");
    }
}

#[tokio::test]
async fn refusal_by_holder_with_bare_majority_is_not_retried() {
    let forms = [Form::TryAcquire, Form::ZeroWait, Form::NoRetries, Form::RunOnce, Form::Reader];
    for (form, scripts) in forms.map(|form| (form, 1)).into_iter().chain([(Form::Set, 5)]) {
        let fixture = three_servers().await;
        let holders = &fixture.servers()[..2];
        let manager = fixture.manager();
        let reader = manager.lock("warm").shared().await.unwrap();
        manager.inspect("warm").await.unwrap();
        reader.forget();
        assert!(holders.iter().all(|server| server.foreign_lock(KEY, "holder", secs(600))));
        holders.iter().for_each(Server::reset_calls);
        assert!(request(&manager, form, 0).await.map_or(true, |guards| guards.is_empty()));
        manager.close().await;
        // A set also acquires and releases its two other keys.
        assert!(holders.iter().all(|server| server.script_calls() <= scripts), "{form:?}");
    }
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn holder_that_looks_like_split_costs_one_node_timeout_in_memory() {
    use redlatch::{Faults, Node};

    for (fail, first_attempt) in [(Faults::down as fn(&Faults), secs(0)), (Faults::hang, secs(1))] {
        for form in EXCLUSIVE_FORMS {
            let (nodes, faults): (Vec<_>, Vec<_>) =
                (0..3).map(|_| Node::in_memory_with_faults()).unzip();
            let holder = LockManager::quorum(nodes[..2].to_vec()).build().unwrap();
            let _guard = holder.lock(KEY).await.unwrap();
            fail(&faults[0]);
            let manager = LockManager::quorum(nodes).node_timeout(secs(1)).build().unwrap();
            let started = tokio::time::Instant::now();
            let error = request(&manager, form, 0).await.unwrap_err();
            assert!(!error.is_contended(), "{form:?}: {error}");
            let extra = started.elapsed().saturating_sub(first_attempt);
            assert!(extra > secs(1) / 2 && extra <= secs(1), "{form:?}: {extra:?}");
        }
    }
}

#[cfg(feature = "test-util")]
#[tokio::test(start_paused = true)]
async fn retry_reports_outage_or_distant_holder_at_once_in_memory() {
    use redlatch::Node;

    use crate::support::millis;

    for is_outage in [false, true] {
        let (nodes, faults): (Vec<_>, Vec<_>) =
            (0..3).map(|_| Node::in_memory_with_faults()).unzip();
        let lock_on =
            |nodes: &[Node]| LockManager::quorum(nodes.to_vec()).build().unwrap().lock(KEY);
        let holder_nodes = if is_outage { 1..2 } else { 1..3 };
        let _guards =
            [lock_on(&nodes[..1]).await.unwrap(), lock_on(&nodes[holder_nodes]).await.unwrap()];
        faults[2].delay(millis(if is_outage { 0 } else { 60 }));
        let started = tokio::time::Instant::now();
        let fail = async { faults[..2].iter().filter(|_| is_outage).for_each(|node| node.down()) };
        let (result, ()) = join(lock_on(&nodes).try_acquire(), fail).await;
        assert_eq!(result.unwrap_err().is_unavailable(), is_outage);
        assert!(started.elapsed() < millis(70), "{:?}", started.elapsed());
    }
}
