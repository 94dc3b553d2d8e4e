//! Parses the expiry time of an imported record.

use chrono::{DateTime, FixedOffset};

/// March 1973 in milliseconds, and the year 5138 in seconds. An earlier expiry time is taken for a mistake, because
/// the record would otherwise be skipped as expired.
const EARLIEST_MS: i64 = 100_000_000_000;

/// Returns the Unix time in milliseconds from the fields `expires_at` and `expires_at_ms`, or 0 if both are empty.
pub(super) fn parse(expires_at: &str, expires_at_ms: &str) -> Result<u64, String> {
    match (expires_at, expires_at_ms) {
        ("", "") => Ok(0),
        (time, "") => parse_time(time),
        ("", ms) => parse_ms(ms),
        _ => Err("the record has both expires_at and expires_at_ms".to_owned()),
    }
}

fn parse_ms(text: &str) -> Result<u64, String> {
    // pandas writes a column with gaps as floats.
    match text.strip_suffix(".0").unwrap_or(text).parse::<u64>() {
        Ok(ms) if ms == 0 || ms >= EARLIEST_MS.unsigned_abs() => Ok(ms),
        Ok(_) => Err(format!(
            "expires_at_ms is {text}, which looks like seconds or a duration; give the milliseconds since 1970, such as 1896134340000"
        )),
        Err(_) => Err(format!("expires_at_ms is {text:?}, not a whole number")),
    }
}

/// A time without a zone is ambiguous, and is rejected.
fn parse_time(text: &str) -> Result<u64, String> {
    // PostgreSQL omits the minutes of an offset.
    let short_offset = |_| DateTime::parse_from_str(text, "%Y-%m-%d %H:%M:%S%.f%#z");
    let time = text.parse::<DateTime<FixedOffset>>().or_else(short_offset);
    match time.map(|time| time.timestamp_millis()) {
        Ok(ms) if ms >= EARLIEST_MS => Ok(ms.unsigned_abs()),
        Ok(_) => Err(format!(
            "expires_at is {text:?}, which looks like a placeholder; leave it empty for a record that never expires"
        )),
        Err(_) => Err(format!(
            "expires_at is {text:?}; write a time with its zone, such as 2030-01-31T23:59:00Z or 2030-01-31T23:59:00+02:00"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_have_any_utc_offset() {
        for time in [
            "2036-01-31T21:59:00Z",
            "2036-01-31T23:59:00+02:00",
            "2036-01-31T16:29:00.000-05:30",
            "2036-01-31 23:59:00 +0200",
            "2036-01-31 23:59:00+02",
            "2036-01-31 21:59:00 UTC",
        ] {
            assert_eq!(parse(time, ""), Ok(2_085_429_540_000), "{time}");
        }
        assert_eq!(parse("", "2085429540000.0"), Ok(2_085_429_540_000));
    }

    #[test]
    fn an_implausible_or_ambiguous_time_names_the_cause() {
        for (time, ms, why) in [
            ("", "2085429540", "looks like seconds"),
            ("", "3600000", "or a duration"),
            ("", "2.08543E+12", "not a whole number"),
            ("1970-01-01T00:00:00Z", "", "placeholder"),
            ("2036-01-31T23:59:00", "", "with its zone"),
            ("2036-01-31T23:59:00Z", "2085429540000", "both"),
        ] {
            let error = parse(time, ms).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
