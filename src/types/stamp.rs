//! Stamps: what a random owner token tells those who only look at its lock.
//!
//! Of the 32 digits, 24 are random. Two say how the lock is renewed. The last six are a check of these 26 and of the second in
//! which the lock was asked for. The fencing counter beside a lock is made from the same time, so a counter and a token that fit
//! each other tell since when the lock is held. They do not fit where the counter is that of an earlier lock, as beside an
//! unfenced lock or one of another library, or where it was far ahead of the holder's clock.

use std::time::Duration;

pub(crate) const DIGITS: usize = 32;
const RANDOM_DIGITS: usize = 24;
const CHECKED_DIGITS: usize = RANDOM_DIGITS + 2;
/// So many bits of a proposal are less than a second, or nearly so.
const SECOND_BITS: u32 = 20;
/// So many seconds the counter may have been ahead of the clock.
const MAX_AHEAD_SECS: u64 = 60;
const MAX_REMAINING_MS: u64 = 86_400_000;

/// What is read from an owner token and the counter beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// When the lock was asked for, by its holder's clock, in microseconds since 1970.
    pub(crate) acquired_at: u64,
    /// What the lock always has left if it is renewed in time. `None`: nothing renews it in the background.
    pub(crate) min_remaining: Option<Duration>,
}

/// Puts the stamp of a lock that is asked for with this proposal in place of the last of these random digits.
pub(crate) fn stamp(digits: &mut [u8; DIGITS], proposal: u64, min_remaining: Option<Duration>) {
    write_hex(&mut digits[RANDOM_DIGITS..CHECKED_DIGITS], min_remaining.map_or(0, encode).into());
    let checksum = checksum(&digits[..CHECKED_DIGITS], proposal >> SECOND_BITS);
    write_hex(&mut digits[CHECKED_DIGITS..], checksum);
}

fn write_hex(digits: &mut [u8], number: u32) {
    for (index, digit) in (0..).zip(digits.iter_mut().rev()) {
        *digit = b"0123456789abcdef"[(number >> (4 * index)) as usize % 16];
    }
}

/// Reads the stamp of an owner token's 32 digits beside this counter.
pub(crate) fn parse(digits: &str, counter: u64) -> Option<Stamp> {
    let (digits, expected) = digits.split_at_checked(CHECKED_DIGITS)?;
    let expected = u32::from_str_radix(expected, 16).ok()?;
    let renewal_code = u8::from_str_radix(digits.get(RANDOM_DIGITS..)?, 16).ok()?;
    let latest = counter >> SECOND_BITS;
    // A counter that was a little ahead of the holder's clock was counted up by one instead.
    let mut seconds = (latest.saturating_sub(MAX_AHEAD_SECS)..=latest).rev();
    let proposal_second =
        seconds.find(|second| checksum(digits.as_bytes(), *second) == expected)?;
    let acquired_at = counter.min((proposal_second + 1) << SECOND_BITS);
    Some(Stamp { acquired_at, min_remaining: decode(renewal_code) })
}

/// FNV-1a, folded to 24 bits. It guards against chance, not against forgers, who could only mislead onlookers.
fn checksum(digits: &[u8], second: u64) -> u32 {
    let bytes = second.to_le_bytes().into_iter().chain(digits.iter().copied());
    let hash = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    u32::try_from((hash ^ (hash >> 24) ^ (hash >> 48)) & 0xff_ffff).unwrap_or_default()
}

/// One byte for a time from 8 ms to a day, rounded down by an eighth at the most: an exponent and the three bits behind the first.
fn encode(min_remaining: Duration) -> u8 {
    let ms =
        u64::try_from(min_remaining.as_millis()).unwrap_or(u64::MAX).clamp(8, MAX_REMAINING_MS);
    let exponent = ms.ilog2() - 3;
    let code = u64::from(exponent) * 8 + (ms >> exponent) - 7;
    u8::try_from(code).unwrap_or(u8::MAX)
}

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
        stamp(&mut digits, proposal, min_remaining);
        String::from_utf8(digits.to_vec()).unwrap()
    }

    #[test]
    fn a_stamp_is_read_beside_the_counter_that_was_proposed_with_it() {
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
    fn a_counter_that_was_a_little_ahead_tells_the_time_all_the_same() {
        let token = stamped(&digits(), NOW, None);
        let acquired_at = parse(&token, NOW + 30_000_000).unwrap().acquired_at;
        assert!(acquired_at.abs_diff(NOW) < 1 << SECOND_BITS, "{acquired_at}");
        assert_eq!(parse(&token, NOW + 3_600_000_000), None, "an hour ahead");
    }

    #[test]
    fn other_counters_and_other_tokens_do_not_fit() {
        let token = stamped(&digits(), NOW, None);
        assert_eq!(parse(&token, NOW - 3_600_000_000), None, "that of an earlier lock");
        let matching = (0..1_000).filter(|_| parse(&digits(), NOW).is_some()).count();
        assert!(matching <= 1, "{matching} of 1000 that were never stamped");
        for invalid in ["", "worker-7", "ääääääääääääääää", &"x".repeat(32)] {
            assert_eq!(parse(invalid, NOW), None, "{invalid}");
        }
    }

    #[test]
    fn times_are_kept_to_an_eighth_and_never_rounded_up() {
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
