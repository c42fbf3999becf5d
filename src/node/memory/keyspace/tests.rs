//! Fencing counters of an in-memory node: retention and clock skew.

use tokio::time::Instant;

use super::*;

const RETENTION: Duration = Duration::from_secs(60 * 60);
const MICROSECOND: Duration = Duration::from_micros(1);
/// A microsecond less than the retention.
const JUST_BEFORE: Duration = Duration::from_micros(60 * 60 * 1_000_000 - 1);
/// A client's wall clock time.
const TODAY: Duration = Duration::from_secs(1_795_000_000);

/// Acquires and releases a lock with the proposed token, and returns the token that was granted.
fn token(keyspace: &mut Keyspace, proposal: Duration, now: Instant) -> u64 {
    let owner = OwnerToken::random();
    let id = AttemptId::EMPTY;
    let target = LockTarget {
        lock_name: "k",
        fence_name: Some("{k}:fence"),
        retention: RETENTION,
        owner: &owner,
        id,
        is_shared: false,
        delivery: Delivery::AtMostOnce,
    };
    let proposal = u64::try_from(proposal.as_micros()).unwrap();
    let ttl = Duration::from_secs(30);
    let Response::Granted { token } = keyspace
        .execute(target, Command::Acquire { ttl, proposal, precedence: Precedence::Ignore }, now)
        .0
    else {
        panic!("the lock is free");
    };
    let release = Command::Release { release_id: Some(token), keep_marked: None };
    assert_eq!(keyspace.execute(target, release, now).0, Response::Released(ReleaseReply::Deleted));
    token
}

/// Whether the second of two locks, `interval` apart, gets a larger token if its client's clock lags by `clock_lag`.
fn token_increases(interval: Duration, clock_lag: Duration) -> bool {
    let (mut keyspace, now) = (Keyspace::default(), Instant::now());
    let first = token(&mut keyspace, TODAY, now);
    let later = (TODAY + interval).checked_sub(clock_lag).unwrap();
    token(&mut keyspace, later, now + interval) > first
}

#[test]
fn tokens_increase_despite_clock_lag_while_counter_is_retained() {
    for clock_lag in [Duration::ZERO, RETENTION, 5 * RETENTION] {
        assert!(token_increases(JUST_BEFORE, clock_lag), "{clock_lag:?}");
    }
}

/// This is the limit of the guarantee for tokens; see `fencing_retention`.
#[test]
fn tokens_increase_after_counter_expiry_unless_clock_lags_by_retention() {
    assert!(token_increases(RETENTION, Duration::ZERO));
    assert!(token_increases(RETENTION, JUST_BEFORE));
    assert!(!token_increases(RETENTION, RETENTION), "the same token twice");
    assert!(!token_increases(RETENTION, RETENTION + MICROSECOND));
    assert!(
        token_increases(2 * RETENTION, RETENTION + MICROSECOND),
        "the lag only has to be less than the interval"
    );
}

#[test]
fn each_acquire_renews_counter_retention() {
    let (mut keyspace, now) = (Keyspace::default(), Instant::now());
    let mut last = 0;
    for uses in 0..4 {
        let next = token(&mut keyspace, TODAY, now + uses * (JUST_BEFORE));
        assert!(next > last, "the clock stands still, but the counter is kept");
        last = next;
    }
}
