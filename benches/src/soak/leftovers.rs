//! Checks for leaked keys at the end of the soak test.

use redis::Commands;
use redlatch_bench::Outcome;

use crate::PREFIX;

/// Prints and counts the keys that should be gone: lock keys, whether of a writer or of readers, turn keys that outlast
/// a turn, and any key without an expiry.
pub fn count(urls: &[String]) -> Outcome<usize> {
    let mut left = 0;
    for url in urls {
        let mut server = redis::Client::open(url.as_str())?.get_connection()?;
        let keys: Vec<String> = server.keys("*")?;
        for key in keys {
            let expires_in: i64 = server.pttl(&key)?;
            let is_lock = key.starts_with(PREFIX);
            let is_long_turn = key.ends_with(TURN_SUFFIX) && expires_in > MAX_TURN_MILLIS;
            if is_lock || is_long_turn || expires_in == NO_EXPIRY {
                let value: Option<String> = server.get(&key)?;
                let readers = value.as_deref().and_then(count_readers);
                let readers = readers
                    .map(|count| format!(" (a list of {count} readers)"))
                    .unwrap_or_default();
                eprintln!("soak: LEFT on {url}: {key}{readers}, which expires in {expires_in} ms");
                left += 1;
            }
        }
    }
    Ok(left)
}

/// The number of readers in a lock's value, including expired ones, or `None` if the value is not a list of readers.
fn count_readers(value: &str) -> Option<usize> {
    Some(value.strip_prefix(READERS_PREFIX)?.matches('\n').count())
}

/// Starts a list of readers, in which a newline precedes each reader.
const READERS_PREFIX: &str = "readers \x01";
const TURN_SUFFIX: &str = ":{next}:fence";
/// A turn key expires this long after its waiter's last attempt, so one may still exist at the end.
const MAX_TURN_MILLIS: i64 = 3_000;
/// The reply of `PTTL` for a key without an expiry.
const NO_EXPIRY: i64 = -1;
