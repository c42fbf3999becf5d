//! Property tests over arbitrary keys, TTLs, settings, retry policies and URLs.

use std::time::Duration;

use proptest::prelude::*;
use redlatch::{ClockDrift, Error, FencingToken, LockManager, LockTicket, Node, OwnerToken, Retry};

use crate::support::{all_error_text, millis, secs};

proptest! {
    #[test]
    fn key_of_1_to_512_bytes_is_exclusive_and_other_lengths_are_rejected(
        key in prop_oneof![text(0..20), text(120..520), "[a{}:]{0,8}", "[ -~]{505,520}"],
        prefix in prop_oneof![Just(String::new()), text(0..20)],
    ) {
        let manager = LockManager::single(Node::in_memory()).key_prefix(prefix).build().unwrap();
        with_paused_clock(async {
            let taken = manager.lock(&key).try_acquire().await;
            if !(1..=512).contains(&key.len()) {
                prop_assert!(taken.unwrap_err().is_config());
                prop_assert!(manager.inspect(&key).await.unwrap_err().is_config());
                return Ok(());
            }
            let guard = taken.unwrap();
            prop_assert_eq!(guard.key(), &key);
            let error = manager.lock(&key).try_acquire().await.unwrap_err();
            prop_assert!(matches!(error, Error::AlreadyHeld { .. }), "{error:?}");
            prop_assert_eq!(error.key(), Some(&*key));
            let first = guard.fencing_token();
            guard.release().await.unwrap();
            prop_assert!(manager.lock(&key).try_acquire().await.unwrap().fencing_token() > first);
            Ok(())
        })?;
    }

    #[test]
    fn different_keys_do_not_conflict(one in text(1..20), other in text(1..20)) {
        prop_assume!(one != other);
        let manager = LockManager::in_memory();
        with_paused_clock(async {
            let guards = [manager.lock(one).try_acquire().await, manager.lock(other).try_acquire().await];
            prop_assert!(guards.iter().all(Result::is_ok), "{guards:?}");
            Ok(())
        })?;
    }

    #[test]
    fn validity_is_positive_and_at_most_ttl(
        ttl in duration(), next in duration(), factor in factor(), floor in duration(),
    ) {
        let drift = ClockDrift::new(factor, floor);
        let built = LockManager::single(Node::in_memory()).ttl(ttl).clock_drift(drift).build();
        let Some(manager) = ok_or_config_error(built)? else { return Ok(()) };
        with_paused_clock(async {
            let guard = manager.lock("k").acquire().await.unwrap();
            prop_assert!(!guard.remaining().is_zero() && guard.remaining() <= ttl);
            prop_assert_eq!(guard.ttl(), ttl);
            let (before, extended) = (guard.remaining(), guard.extend(next).await);
            if ok_or_config_error(extended)?.is_some() {
                prop_assert!(guard.remaining() >= before && guard.remaining() <= next.max(ttl));
            }
            guard.release().await.unwrap();
            Ok(())
        })?;
    }

    #[test]
    fn acquire_methods_agree_on_valid_ttl_and_interval(
        ttl in duration(), every in duration(),
    ) {
        let manager = LockManager::in_memory();
        with_paused_clock(async {
            let request = || manager.lock("k").ttl(ttl).auto_renew_every(every);
            let is_accepted = ok_or_config_error(request().try_acquire().await)?.is_some();
            let acquired = request().acquire().await.map(drop);
            prop_assert_eq!(ok_or_config_error(acquired)?.is_some(), is_accepted);
            let joined = request().acquire_or_extend().await.map(drop);
            prop_assert_eq!(ok_or_config_error(joined)?.is_some(), is_accepted);
            let ran = request().run(async |guard| guard.is_valid()).await;
            prop_assert_eq!(ok_or_config_error(ran)?, is_accepted.then_some(true));
            let ticket = LockTicket::new("k", OwnerToken::random(), FencingToken::new(1), ttl);
            let error = manager.adopt(ticket).await.unwrap_err();
            prop_assert!(error.is_config() || error.is_not_held(), "{error:?}");
            Ok(())
        })?;
    }

    #[test]
    fn any_timeouts_are_rejected_or_work(
        node_timeout in duration(), release_timeout in duration(), outage_patience in duration(),
    ) {
        let built = LockManager::single(Node::in_memory())
            .node_timeout(node_timeout)
            .release_timeout(release_timeout)
            .outage_patience(outage_patience)
            .build();
        let Some(manager) = ok_or_config_error(built)? else {
            prop_assert!(node_timeout.is_zero() || release_timeout.is_zero());
            return Ok(());
        };
        with_paused_clock(async {
            let guard = manager.lock("k").acquire().await.unwrap();
            guard.extend(secs(60)).await.unwrap();
            guard.release().await.unwrap();
            prop_assert!(manager.ping().await.iter().all(|node| node.round_trip().is_ok()));
            prop_assert!(!manager.inspect("k").await.unwrap().is_held());
            drop(manager.lock("k").acquire().await.unwrap());
            prop_assert_eq!(manager.close().await, 0);
            Ok(())
        })?;
    }

    #[test]
    fn waiter_with_any_retry_policy_acquires_or_reports_contention(
        retry in retry(), wait_timeout in proptest::option::of(duration()),
    ) {
        let manager = LockManager::in_memory();
        with_paused_clock(async {
            manager.lock("k").ttl(millis(300)).acquire().await.unwrap().forget();
            let request = manager.lock("k").retry(retry);
            let request = match wait_timeout {
                Some(wait_timeout) => request.wait_timeout(wait_timeout),
                None => request,
            };
            match request.acquire().await {
                Ok(guard) => prop_assert!(guard.is_valid()),
                Err(error) => prop_assert!(error.is_contended(), "{error:?}"),
            }
            Ok(())
        })?;
    }

    #[test]
    fn any_url_is_accepted_or_returns_config_error(url in url()) {
        let opened = Node::open(&url);
        let with_notices = Node::in_memory().with_notices(&url);
        prop_assert_eq!(opened.is_ok(), with_notices.is_ok());
        if let Some(node) = ok_or_config_error(opened)? {
            LockManager::single(node).build().unwrap();
        }
    }

    #[test]
    fn password_never_appears_in_output(
        scheme in scheme(), user in text(0..12), before in "[a-z0-9%:]{0,4}", rest in text(0..24),
    ) {
        // A socket URL has no password field before its path, so any text there would be part of the node's name.
        let user = if scheme.contains("unix") { user.replace('/', "") } else { user };
        let urls = [
            format!("{scheme}{user}:{before}{PASSWORD}@{rest}"),
            format!("{scheme}:{before}{PASSWORD}@localhost{rest}"),
            format!("{scheme}/run/redis.sock?user={user}&pass={before}{PASSWORD}&{rest}"),
            format!("{scheme}localhost/{rest}?pass={PASSWORD}"),
        ];
        for url in urls {
            let output = match Node::open(&url) {
                Ok(node) => format!("{node:?} {} {:?}", node.name(), LockManager::single(node.clone())),
                Err(error) => all_error_text(&error),
            };
            prop_assert!(!output.to_lowercase().contains(PASSWORD), "{url:?} produced {output}");
        }
    }

    #[test]
    fn owner_token_of_1_to_256_bytes_is_accepted(token in prop_oneof![text(0..20), text(60..260), "[ -~]{250,260}"]) {
        let owner = ok_or_config_error(OwnerToken::new(&token))?;
        prop_assert_eq!(owner.is_some(), (1..=256).contains(&token.len()));
        if let Some(owner) = owner {
            prop_assert_eq!(owner.as_str(), &token);
            let output = format!("{owner} {owner:?}");
            prop_assert!(token.chars().count() <= 8 || !output.contains(&token), "{output}");
        }
    }
}

/// Runs `test` on tokio's paused clock, which advances only when the runtime is idle, so that a slow machine cannot
/// make it fail.
fn with_paused_clock(
    test: impl Future<Output = Result<(), TestCaseError>>,
) -> Result<(), TestCaseError> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().start_paused(true).build().unwrap().block_on(test)
}

/// Returns the value, or `None` for `Error::Config`. Any other error fails the test.
fn ok_or_config_error<T>(result: redlatch::Result<T>) -> Result<Option<T>, TestCaseError> {
    match result {
        Ok(done) => Ok(Some(done)),
        Err(error) => {
            prop_assert!(matches!(error, Error::Config { .. }) && error.is_config(), "{error:?}");
            Ok(None)
        }
    }
}

fn text(length: std::ops::Range<usize>) -> impl Strategy<Value = String> {
    proptest::collection::vec(any::<char>(), length).prop_map(String::from_iter)
}

/// Generates any duration, with a bias towards the limits.
fn duration() -> impl Strategy<Value = Duration> {
    prop_oneof![
        any::<Duration>(),
        (0..5_000_000u64).prop_map(Duration::from_nanos),
        (0..90_000_000u64).prop_map(millis),
        (86_399_999_000..86_400_001_000u64).prop_map(Duration::from_micros),
        (999_999_998..1_000_000_000u32).prop_map(|nanos| Duration::new(u64::MAX, nanos)),
    ]
}

fn factor() -> impl Strategy<Value = f64> {
    prop_oneof![any::<f64>(), 0.0..1.0f64, Just(0.01)]
}

fn retry() -> impl Strategy<Value = Retry> {
    let delays = prop_oneof![
        (duration(), duration()).prop_map(|(min, jitter)| Retry::jittered(min, jitter)),
        (duration(), any::<f64>(), duration())
            .prop_map(|(base, factor, max)| Retry::exponential(base, factor, max)),
        duration().prop_map(|delay| Retry::from_fn(move |_| delay)),
    ];
    let jitter = proptest::option::of(duration());
    let limit = proptest::option::of(0..20u32);
    (delays, jitter, limit).prop_map(|(mut retry, jitter, limit)| {
        if let Some(jitter) = jitter {
            retry = retry.with_jitter(jitter);
        }
        if let Some(limit) = limit {
            retry = retry.max_retries(limit);
        }
        retry
    })
}

fn url() -> impl Strategy<Value = String> {
    let parts = (scheme(), text(0..20), "[a-z0-9.:@/?#%=&\\[\\]-]{0,40}");
    prop_oneof![
        text(0..40),
        parts.prop_map(|(scheme, any, likely)| format!("{scheme}{likely}{any}")),
        (scheme(), "[a-z0-9.:@/?#%=&\\[\\]-]{0,40}").prop_map(|(scheme, rest)| scheme + &rest),
        (scheme(), "[a-z]{1,5}(:[0-9]{1,5})?(/[0-9]{1,2})?(\\?protocol=(resp2|resp3))?")
            .prop_map(|(scheme, rest)| scheme + &rest),
    ]
}

fn scheme() -> impl Strategy<Value = String> {
    prop_oneof![proptest::sample::select(SCHEMES).prop_map(str::to_owned), "[a-z+:/]{0,9}"]
}

const SCHEMES: &[&str] =
    &["redis://", "rediss://", "redis+unix://", "unix://", "valkey://", "valkeys://"];
const PASSWORD: &str = "hunter2hunter2";
