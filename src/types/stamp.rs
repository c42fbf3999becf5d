//! The *stamp*: data embedded in a generated owner token, from which `inspect` derives when a lock was acquired and how
//! it is renewed.
//!
//! Of the token's 32 hex digits, 24 are random and two encode the renewal schedule. The last six are a checksum of
//! those 26 digits and of the second in which the lock was requested. The client also proposes that time, in
//! microseconds, as the fencing token (the *proposal*). So if the fencing counter matches the checksum, the counter
//! gives the acquisition time.
//!
//! The counter does not match if it was set by an earlier lock (because the current lock is unfenced or was taken by
//! another library), or if it was far ahead of the holder's clock.

use std::time::Duration;

/// The number of hex digits in a generated owner token.
pub(super) const DIGITS: usize = 32;
const RANDOM_DIGITS: usize = 24;
/// The number of digits that the checksum covers: the random ones and the renewal schedule.
const CHECKED_DIGITS: usize = RANDOM_DIGITS + 2;
/// Shifting microseconds right by this many bits gives approximate seconds (1.05 s each).
const SECOND_BITS: u32 = 20;
/// How far the counter may have been ahead of the holder's clock for the stamp to be readable.
const MAX_AHEAD_SECS: u64 = 60;
/// The largest `min_remaining` that is encoded: one day, the maximum TTL.
const MAX_REMAINING_MS: u64 = 86_400_000;

/// The information decoded from an owner token and its fencing counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// When the lock was requested, by its holder's clock, in microseconds since 1970.
    pub(crate) acquired_at: u64,
    /// The minimum remaining TTL if the lock is renewed on time. `None` if it is not renewed automatically.
    pub(crate) min_remaining: Option<Duration>,
}

impl Stamp {
    /// An upper bound of the lock's TTL, if it is renewed at least every third of the TTL, as it is by default.
    pub(crate) fn max_ttl(self) -> Option<Duration> {
        // `min_remaining` is then at least half of the TTL, and its encoding has rounded it down by at most an eighth.
        Some(self.min_remaining? * 5 / 2)
    }
}

/// Overwrites the last eight of the random `digits` with the stamp for `proposal` and `min_remaining`.
pub(super) fn write_stamp(
    digits: &mut [u8; DIGITS],
    proposal: u64,
    min_remaining: Option<Duration>,
) {
    write_hex(&mut digits[RANDOM_DIGITS..CHECKED_DIGITS], min_remaining.map_or(0, encode).into());
    let checksum = checksum(&digits[..CHECKED_DIGITS], proposal >> SECOND_BITS);
    write_hex(&mut digits[CHECKED_DIGITS..], checksum);
}

fn write_hex(digits: &mut [u8], number: u32) {
    for (index, digit) in (0..).zip(digits.iter_mut().rev()) {
        *digit = b"0123456789abcdef"[(number >> (4 * index)) as usize % 16];
    }
}

/// Decodes the stamp in an owner token's 32 digits. Returns `None` if it does not match `counter`.
pub(super) fn parse(digits: &str, counter: u64) -> Option<Stamp> {
    let (digits, stored_checksum) = digits.split_at_checked(CHECKED_DIGITS)?;
    let stored_checksum = u32::from_str_radix(stored_checksum, 16).ok()?;
    let renewal_code = u8::from_str_radix(digits.get(RANDOM_DIGITS..)?, 16).ok()?;
    let counter_second = counter >> SECOND_BITS;
    // If the counter was already ahead of the proposal, the node incremented the counter instead of using the proposal.
    // So search backwards from the counter for the proposal's second.
    let mut seconds = (counter_second.saturating_sub(MAX_AHEAD_SECS)..=counter_second).rev();
    let proposal_second =
        seconds.find(|second| checksum(digits.as_bytes(), *second) == stored_checksum)?;
    let acquired_at = counter.min((proposal_second + 1) << SECOND_BITS);
    Some(Stamp { acquired_at, min_remaining: decode(renewal_code) })
}

/// FNV-1a, folded to 24 bits. Not cryptographic: a forged stamp could only mislead a report, not affect a lock.
fn checksum(digits: &[u8], second: u64) -> u32 {
    let bytes = second.to_le_bytes().into_iter().chain(digits.iter().copied());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    u32::try_from((hash ^ (hash >> 24) ^ (hash >> 48)) & 0xff_ffff).unwrap_or_default()
}

/// Encodes a duration between 8 ms and one day in a byte, as an exponent and a three-bit mantissa. Rounds down by at
/// most an eighth.
fn encode(min_remaining: Duration) -> u8 {
    let ms =
        u64::try_from(min_remaining.as_millis()).unwrap_or(u64::MAX).clamp(8, MAX_REMAINING_MS);
    let exponent = ms.ilog2() - 3;
    let code = u64::from(exponent) * 8 + (ms >> exponent) - 7;
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// The inverse of [`encode`]. Code 0 means that the lock is not renewed, and gives `None`.
fn decode(code: u8) -> Option<Duration> {
    let code = u64::from(code.checked_sub(1)?);
    Some(Duration::from_millis((8 + code % 8) << (code / 8)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rt::random;

    const NOW: u64 = 1_790_000_000_123_456;

    fn digits() -> String {
        random::uuid().simple().to_string()
    }

    fn stamped(digits: &str, proposal: u64, min_remaining: Option<Duration>) -> String {
        let mut digits = digits.as_bytes().try_into().unwrap();
        write_stamp(&mut digits, proposal, min_remaining);
        String::from_utf8(digits.to_vec()).unwrap()
    }

    #[test]
    fn stamp_parses_with_proposed_counter() {
        for min_remaining in [None, Some(Duration::from_secs(15))] {
            let token = stamped(&digits(), NOW, min_remaining);
            assert_eq!(token.len(), 32);
            let stamp = parse(&token, NOW).unwrap();
            assert_eq!(
                (stamp.acquired_at, stamp.min_remaining.is_some()),
                (NOW, min_remaining.is_some())
            );
        }
    }

    #[test]
    fn stamp_parses_with_counter_slightly_ahead() {
        let token = stamped(&digits(), NOW, None);
        let acquired_at = parse(&token, NOW + 30_000_000).unwrap().acquired_at;
        assert!(acquired_at.abs_diff(NOW) < 1 << SECOND_BITS, "{acquired_at}");
        assert_eq!(parse(&token, NOW + 3_600_000_000), None, "an hour ahead");
    }

    #[test]
    fn parse_rejects_unrelated_counters_and_tokens() {
        let token = stamped(&digits(), NOW, None);
        assert_eq!(parse(&token, NOW - 3_600_000_000), None, "counter of an earlier lock");
        let matching = (0..1_000).filter(|_| parse(&digits(), NOW).is_some()).count();
        assert!(matching <= 1, "{matching} of 1000 unstamped tokens matched");
        for invalid in ["", "worker-7", "ääääääääääääääää", &"x".repeat(32)] {
            assert_eq!(parse(invalid, NOW), None, "{invalid}");
        }
    }

    #[test]
    fn encode_rounds_down_by_at_most_one_eighth() {
        assert_eq!(decode(0), None);
        for ms in [8, 9, 15, 16, 17, 999, 15_000, 20_000, 86_400_000] {
            let decoded = decode(encode(Duration::from_millis(ms))).unwrap().as_millis();
            let ms = u128::from(ms);
            assert!(decoded <= ms && ms - decoded <= ms / 8, "{ms} became {decoded}");
        }
        assert_eq!(encode(Duration::ZERO), 1);
        assert_eq!(encode(Duration::MAX), encode(Duration::from_millis(MAX_REMAINING_MS)));
    }
}
