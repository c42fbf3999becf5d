//! A reply counts only for its own request, even if commands or replies are dropped, duplicated or swapped.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use futures_util::future::join_all;
use redlatch::deadpool_redis::{Config, Runtime};
use redlatch::{FencingToken, LockGuard, LockManager, LockManagerBuilder, Loss, Node};
use tokio::time::{Instant, sleep};

use crate::support::frames::{Fault, Frame};
use crate::support::{
    Fixture, LONG_TTL, MAX_WAIT, Proxy, Rng, Server, Trace, eventually, millis, secs, with_timeout,
};

macro_rules! on_both_drivers {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            #[tokio::test]
            async fn by_url() {
                super::$test(super::Driver::Native).await;
            }

            #[tokio::test]
            async fn by_pool() {
                super::$test(super::Driver::RedisRs).await;
            }
        }
    )+};
}

on_both_drivers!(
    held_key_is_not_acquired_on_another_keys_reply,
    held_key_is_not_acquired_on_another_keys_reply_when_counters_are_ahead,
    extend_does_not_succeed_on_another_keys_reply,
    extend_does_not_succeed_on_duplicated_reply_of_earlier_extend,
    adopt_does_not_succeed_on_another_keys_reply,
    adopt_does_not_succeed_on_duplicated_reply_of_earlier_adopt,
    done_mark_does_not_succeed_on_another_keys_done_mark,
    done_mark_does_not_succeed_on_another_keys_release,
    mismatch_closes_connection_warns_once_and_releases_acquires_in_flight,
    locks_exclude_each_other_under_random_faults,
    command_connection_is_not_used_for_pub_sub,
);

const MISMATCH: &str = "reply does not match its request; closing the connection";

/// The faults that give a request the reply of its neighbour.
const FAULTS: [(Frame, Fault); 6] = [
    (Frame::Command, Fault::Drop),
    (Frame::Command, Fault::Swap),
    (Frame::Command, Fault::DuplicateLate),
    (Frame::Reply, Fault::Drop),
    (Frame::Reply, Fault::Swap),
    (Frame::Reply, Fault::DuplicateLate),
];

#[derive(Clone, Copy)]
enum Driver {
    Native,
    RedisRs,
}

impl Driver {
    fn builder(self, proxy: &Proxy) -> LockManagerBuilder {
        let node = match self {
            Self::Native => Node::open(proxy.url()).unwrap(),
            Self::RedisRs => {
                let pool = Config::from_url(proxy.url()).create_pool(Some(Runtime::Tokio1));
                Node::from(pool.unwrap()).with_notices(proxy.url()).unwrap()
            }
        };
        LockManager::single(node).node_timeout(secs(10)).release_timeout(secs(10)).ttl(LONG_TTL)
    }
}

/// A connected manager behind a proxy, on a server that has cached the scripts.
struct Setup {
    manager: LockManager,
    proxy: Proxy,
    fixture: Fixture,
}

impl Setup {
    async fn start(driver: Driver) -> Self {
        let fixture = Fixture::with_servers(1);
        let proxy = Proxy::start_framed(&fixture.servers()[0]);
        let manager = driver.builder(&proxy).build().unwrap();
        let guard = manager.lock("warm").await.unwrap();
        guard.extend(LONG_TTL).await.unwrap();
        guard.release().await.unwrap();
        Self { manager, proxy, fixture }
    }

    fn server(&self) -> &Server {
        &self.fixture.servers()[0]
    }

    /// Sets the counters of both keys ahead of the clock. Their tokens are then equal, and cannot identify a reply.
    fn align_counters(&self) {
        for key in ["{k}:fence", "{other}:fence"] {
            self.server().command(&["SET", key, "8000000000000000"]);
        }
    }

    fn give_to_another_owner(&self, key: &str) {
        self.server().del(key);
        assert!(self.server().foreign_lock(key, "another-owner", LONG_TTL));
    }

    /// Two guards with equal tokens. The key of the first has another owner by now.
    async fn stale_and_valid_guard(&self) -> (LockGuard, LockGuard) {
        self.align_counters();
        let stale = self.manager.lock("k").await.unwrap();
        let valid = self.manager.lock("other").await.unwrap();
        assert_eq!(stale.fencing_token(), valid.fencing_token());
        self.give_to_another_owner("k");
        (stale, valid)
    }

    /// Runs both calls so that `victim` receives a reply to `other`, and returns the victim's result.
    async fn misdeliver<T>(
        &self,
        (frame, fault): (Frame, Fault),
        victim: impl Future<Output = T>,
        other: impl Future,
    ) -> T {
        let frames = self.proxy.frames();
        frames.inject(frame, fault);
        let injected = eventually("the fault is injected", async || frames.injected() == 1);
        if fault == Fault::DuplicateLate {
            let _kept = with_timeout(other).await;
            injected.await;
            return with_timeout(victim).await;
        }
        let other = async {
            injected.await;
            let _kept = other.await;
            std::future::pending().await
        };
        let result = tokio::select! {
            result = with_timeout(victim) => result,
            never = other => never,
        };
        assert_eq!(frames.injected(), 1);
        result
    }

    async fn assert_held_key_is_refused(&self, fault: (Frame, Fault)) {
        self.give_to_another_owner("k");
        let [held, free] = ["k", "other"].map(|key| self.manager.lock(key).try_acquire());
        let result = self.misdeliver(fault, held, free).await;
        assert!(result.is_err(), "{fault:?}: {result:?}");
        assert_eq!(self.server().get("k").as_deref(), Some("another-owner"));
    }
}

fn mismatch_warnings(trace: &Trace) -> usize {
    let warnings = trace.events().into_iter().filter(|event| event.level == "WARN");
    warnings.filter(|event| event.fields["message"] == MISMATCH).count()
}

async fn held_key_is_not_acquired_on_another_keys_reply(driver: Driver) {
    for fault in FAULTS {
        Setup::start(driver).await.assert_held_key_is_refused(fault).await;
    }
}

async fn held_key_is_not_acquired_on_another_keys_reply_when_counters_are_ahead(driver: Driver) {
    for fault in FAULTS {
        let setup = Setup::start(driver).await;
        setup.align_counters();
        setup.assert_held_key_is_refused(fault).await;
    }
}

async fn extend_does_not_succeed_on_another_keys_reply(driver: Driver) {
    for fault in FAULTS {
        let setup = Setup::start(driver).await;
        let (stale, valid) = setup.stale_and_valid_guard().await;
        let ttl = 2 * LONG_TTL;
        let result = setup.misdeliver(fault, stale.try_extend(ttl), valid.try_extend(ttl)).await;
        assert!(stale.remaining() <= LONG_TTL, "{fault:?}: {stale:?}");
        assert!(result.is_err(), "{fault:?}");
    }
}

async fn extend_does_not_succeed_on_duplicated_reply_of_earlier_extend(driver: Driver) {
    // With the same TTL, the caller's two requests are identical.
    for ttl in [LONG_TTL, 2 * LONG_TTL] {
        let setup = Setup::start(driver).await;
        let guard = setup.manager.lock("k").await.unwrap();
        setup.proxy.frames().inject(Frame::Reply, Fault::DuplicateLate);
        guard.try_extend(LONG_TTL).await.unwrap();
        let remaining = guard.remaining();
        setup.give_to_another_owner("k");
        let result = with_timeout(guard.try_extend(ttl)).await;
        assert!(result.is_err(), "{ttl:?}: {guard:?}");
        assert!(guard.remaining() <= remaining, "{ttl:?}: {guard:?}");
    }
}

async fn adopt_does_not_succeed_on_another_keys_reply(driver: Driver) {
    for fault in FAULTS {
        let setup = Setup::start(driver).await;
        let (stale, valid) = setup.stale_and_valid_guard().await;
        let adopt = |guard: LockGuard| setup.manager.adopt(guard.into_ticket());
        let result = setup.misdeliver(fault, adopt(stale), adopt(valid)).await;
        assert!(result.is_err(), "{fault:?}: {result:?}");
    }
}

async fn adopt_does_not_succeed_on_duplicated_reply_of_earlier_adopt(driver: Driver) {
    let setup = Setup::start(driver).await;
    let ticket = setup.manager.lock("k").await.unwrap().into_ticket();
    setup.proxy.frames().inject(Frame::Reply, Fault::DuplicateLate);
    let ticket = setup.manager.adopt(ticket).await.unwrap().into_ticket();
    setup.give_to_another_owner("k");
    with_timeout(setup.manager.adopt(ticket)).await.unwrap_err();
}

async fn done_mark_does_not_succeed_on_another_keys_done_mark(driver: Driver) {
    for fault in FAULTS {
        let setup = Setup::start(driver).await;
        let (stale, valid) = setup.stale_and_valid_guard().await;
        let result = setup.misdeliver(fault, stale.complete(LONG_TTL), valid.complete(LONG_TTL));
        assert!(result.await.is_err(), "{fault:?}");
    }
}

async fn done_mark_does_not_succeed_on_another_keys_release(driver: Driver) {
    for fault in FAULTS {
        let setup = Setup::start(driver).await;
        let (stale, valid) = setup.stale_and_valid_guard().await;
        let result = setup.misdeliver(fault, stale.complete(LONG_TTL), valid.release()).await;
        assert!(result.is_err(), "{fault:?}");
    }
}

async fn mismatch_closes_connection_warns_once_and_releases_acquires_in_flight(driver: Driver) {
    let (trace, setup) = (Trace::start(), Setup::start(driver).await);
    let Setup { manager, proxy, fixture } = &setup;
    let keys = ["a", "b", "c"];
    proxy.hold_replies();
    proxy.frames().inject(Frame::Reply, Fault::Swap);
    let acquires = join_all(keys.map(|key| manager.lock(key).try_acquire()));
    let (results, ()) = tokio::join!(with_timeout(acquires), async {
        eventually("all keys are set", async || fixture.lock_keys().len() == keys.len()).await;
        proxy.resume_replies();
    });
    // An acquire may have been repeated on a new connection.
    for guard in results.into_iter().flatten() {
        let counter = setup.server().counter(&format!("{{{}}}:fence", guard.key()));
        assert_eq!(Some(guard.fencing_token().get()), counter, "{guard:?}");
    }
    eventually("the connection is closed", async || {
        proxy.frames().command_connections()[0].is_closed
    })
    .await;
    eventually("all keys are released", async || fixture.lock_keys().is_empty()).await;
    for key in keys {
        with_timeout(manager.lock(key).acquire()).await.unwrap().release().await.unwrap();
    }
    assert_eq!(mismatch_warnings(&trace), 1, "{}", trace.text());
}

/// The last holder of each key.
#[derive(Default)]
struct Holders {
    last: RefCell<BTreeMap<String, (Loss, FencingToken)>>,
    grants: Cell<usize>,
}

impl Holders {
    fn record(&self, guard: &LockGuard, seed: u64) {
        if !guard.is_valid() {
            return;
        }
        self.grants.set(self.grants.get() + 1);
        let holder = (guard.loss(), guard.fencing_token());
        if let Some((loss, token)) = self.last.borrow_mut().insert(guard.key().to_owned(), holder) {
            assert!(loss.reason().is_some(), "seed {seed}: a second holder: {guard:?}");
            assert!(token < guard.fencing_token(), "seed {seed}: {guard:?} after {token}");
        }
    }
}

/// The seed fixes the sequence of faults and each task's keys, but not how the tasks interleave.
async fn locks_exclude_each_other_under_random_faults(driver: Driver) {
    for seed in 0..3 {
        let (setup, holders) = (Setup::start(driver).await, Holders::default());
        let held_throughout = setup.fixture.manager().lock("k0").await.unwrap();
        holders.record(&held_throughout, seed);
        let managers = [(); 3].map(|()| {
            let builder = driver.builder(&setup.proxy).ttl(secs(2));
            builder.node_timeout(millis(500)).release_timeout(millis(500)).build().unwrap()
        });
        let frames = setup.proxy.frames();
        frames.inject_randomly(seed, 40);
        let work = async |task: u64, manager: &LockManager| {
            let mut rng = Rng::new(100 * seed + task);
            while frames.injected() < 30 || holders.grants.get() < 50 {
                let result = manager.lock(format!("k{}", rng.below(12))).try_acquire().await;
                if let Ok(guard) = &result {
                    holders.record(guard, seed);
                    if rng.below(2) == 0 {
                        let _may_fail = guard.try_extend(secs(2)).await;
                    }
                }
                sleep(rng.duration(millis(3))).await;
            }
        };
        with_timeout(join_all(
            (0..12).zip(managers.iter().cycle()).map(|(task, manager)| work(task, manager)),
        ))
        .await;
        held_throughout.release().await.unwrap();
    }
}

async fn command_connection_is_not_used_for_pub_sub(driver: Driver) {
    let setup = Setup::start(driver).await;
    let holder = setup.fixture.manager().lock("k").await.unwrap();
    let (waiter, ()) = tokio::join!(with_timeout(setup.manager.lock("k").acquire()), async {
        setup.fixture.wait_for_subscriber("k").await;
        holder.release().await.unwrap();
    });
    waiter.unwrap().release().await.unwrap();
    let connections = setup.proxy.frames().command_connections();
    assert!(!connections.is_empty());
    for command in connections.iter().flat_map(|connection| &connection.commands) {
        let name = command.split(' ').next().unwrap();
        assert!(!name.ends_with("SUBSCRIBE") && command != "HELLO 3", "{command}");
    }
}

/// With 7 or more I/O threads, Valkey 9.0.3 and 9.1.0 garble a message that a connection publishes to itself on a
/// channel with a long name (valkey-io/valkey#4231). The replies behind it then shift by one.
#[tokio::test]
async fn hand_overs_do_not_shift_replies_on_a_server_with_io_threads() {
    let trace = Trace::start();
    let fixture = Fixture::Servers(vec![Server::start_with(&["--io-threads", "8"])]);
    let held = fixture.manager().lock("held").await.unwrap();
    let managers = [(); 3].map(|()| fixture.builder().node_timeout(MAX_WAIT).build().unwrap());
    let end = Instant::now() + secs(3);
    let work = async |manager: &LockManager, side: usize, task: usize| {
        for round in 0..200 {
            let guard = match task % 3 {
                0 => Some(manager.lock(format!("{task:k<130}")).acquire().await),
                1 => Some(manager.lock(format!("own-{side}-{task}-{round}")).try_acquire().await),
                _ => {
                    let error = manager.lock("held").try_acquire().await.unwrap_err();
                    assert!(error.is_contended(), "{error}");
                    None
                }
            };
            sleep(millis(1)).await;
            if let Some(guard) = guard {
                guard.unwrap().release().await.unwrap();
            }
            if Instant::now() >= end {
                break;
            }
        }
    };
    with_timeout(join_all((0..36).map(|n| work(&managers[n / 12], n / 12, n % 12)))).await;
    held.release().await.unwrap();
    assert_eq!(mismatch_warnings(&trace), 0);
}
