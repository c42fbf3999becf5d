//! Parses the durations in options and variables.

use std::time::Duration;

/// Prefixes of the units longer than a day. `humantime` accepts them, but such a duration is most likely a mistake.
const UNSUPPORTED_UNITS: &[&str] = &["w", "mon", "y"];

/// Parses a duration such as `500ms`, `30s` or `1h 30m`. A bare number means seconds, as for `sleep` and `timeout`.
///
/// # Errors
///
/// Returns a message that shows the expected format.
pub fn parse(text: &str) -> Result<Duration, String> {
    let is_bare = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if let (true, Ok(seconds)) = (is_bare, text.parse()) {
        return Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string());
    }
    let example = "expected a number of seconds or a number with a unit, as in 500ms, 30s, 5m, 2h";
    let lowercase = text.to_lowercase();
    if lowercase != text {
        // `humantime` would parse `5M` as five months.
        let hint = parse(&lowercase).map(|_| format!("units must be lowercase: write {lowercase}"));
        return Err(hint.unwrap_or_else(|_| example.to_owned()));
    }
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| UNSUPPORTED_UNITS.iter().any(|prefix| unit.starts_with(prefix))) {
        return Err("the longest unit is a day: write 14d for two weeks".to_owned());
    }
    humantime::parse_duration(text).map_err(|_| example.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_number_is_parsed_as_seconds() {
        let times = ["1", "0", "0.25", "1.5", "250ms", "2m", "1h 30m"].map(parse);
        let millis = [1_000, 0, 250, 1_500, 250, 120_000, 5_400_000].map(Duration::from_millis);
        assert_eq!(times, millis.map(Ok));
    }

    #[test]
    fn invalid_duration_is_rejected_with_example() {
        for text in ["", ".", "-1", "soon", "1e3", "1 parsec", "1 PARSEC"] {
            assert!(parse(text).unwrap_err().contains("30s"), "{text:?}");
        }
        assert!(parse("99999999999999999999999").is_err());
    }

    #[test]
    fn uppercase_unit_is_rejected_with_lowercase_hint() {
        for (text, expected) in
            [("5M", "5m"), ("30S", "30s"), ("12H", "12h"), ("1H 30Min", "1h 30min")]
        {
            assert_eq!(parse(text), Err(format!("units must be lowercase: write {expected}")));
        }
    }

    #[test]
    fn units_longer_than_days_are_rejected() {
        for text in ["2w", "1week", "3 weeks", "1month", "2months", "1y", "1 year", "1h 2w"] {
            assert!(parse(text).unwrap_err().contains("the longest unit is a day"), "{text:?}");
        }
        for text in ["1d", "31days", "5min", "5 minutes", "1ms", "1msec", "1us"] {
            assert!(parse(text).is_ok(), "{text:?}");
        }
    }
}
