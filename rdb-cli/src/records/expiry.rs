//! Parses the expiry time of an imported record.

use chrono::{DateTime, FixedOffset};

/// March 1973 in milliseconds, and the year 5138 in seconds. An earlier expiry time is taken for a mistake, because
/// the record would otherwise be skipped as expired.
const EARLIEST_MS: i64 = 100_000_000_000;

/// September 2001 in seconds, and 31 years as a duration.
const EARLIEST_S: i64 = 1_000_000_000;

/// The meaning of a CSV column that says when a record expires.
#[derive(Clone, Copy)]
pub(super) enum Lifetime {
    At,
    AtMs,
    /// A time, or a Unix time in seconds or in milliseconds.
    Any,
    /// A duration, in units of this many milliseconds.
    After(i64),
    /// It is about expiry, but in an unknown way.
    Unknown,
}

impl Lifetime {
    /// Takes a name in lower case, with `_` between its words.
    pub(super) fn of(name: &str) -> Option<Lifetime> {
        let words = Vec::from_iter(
            name.split(|it: char| !it.is_alphanumeric()).filter(|it| !it.is_empty()),
        );
        Some(match &*words.concat() {
            _ if name == "expires_at" => Lifetime::At,
            "expiresatms" => Lifetime::AtMs,
            "expires" | "expire" | "expiry" | "expiration" | "expiresat" | "expireat" => {
                Lifetime::Any
            }
            "ttl" | "ttls" | "ttlsec" | "ttlseconds" | "timetolive" | "expiresin" => {
                Lifetime::After(1000)
            }
            "ttlms" | "pttl" => Lifetime::After(1),
            _ if words.iter().any(|it| *it == "ttl" || it.starts_with("expir")) => {
                Lifetime::Unknown
            }
            _ => return None,
        })
    }

    /// Returns the Unix time in milliseconds, or 0 for none.
    pub(super) fn parse(self, name: &str, text: &str, now_ms: u64) -> Result<u64, String> {
        let unclear = |what: &str| Err(format!("{name} is {text:?}, {what}"));
        match (self, text.strip_suffix(".0").unwrap_or(text).parse::<i64>().ok()) {
            (Lifetime::At, _) | (Lifetime::Any, None) => {
                parse_time(text).map_err(|why| why.replacen("expires_at", name, 1))
            }
            (Lifetime::AtMs, _) => parse_ms(text),
            // Redis gives -1 for a key without an expiry.
            (Lifetime::Any, Some(-1 | 0)) | (Lifetime::After(_), Some(-1)) => Ok(0),
            (Lifetime::Any, Some(ms @ EARLIEST_MS..)) => Ok(ms.unsigned_abs()),
            (Lifetime::Any, Some(seconds @ EARLIEST_S..)) => Ok(seconds.unsigned_abs() * 1000),
            (Lifetime::Any, Some(_)) => {
                unclear("which looks like a duration; name the column ttl if it holds seconds")
            }
            (Lifetime::After(unit_ms), Some(count @ 1..))
                if count < EARLIEST_S * 1000 / unit_ms =>
            {
                Ok(now_ms + (count * unit_ms).unsigned_abs())
            }
            (Lifetime::After(_), Some(1..)) => {
                unclear("which looks like a Unix time; name the column expires if it is one")
            }
            (Lifetime::After(_), _) => unclear(
                "not a positive whole number; leave it empty for a record that never expires",
            ),
            (Lifetime::Unknown, _) => unclear(
                "which may be a lifetime; name the column ttl for seconds or expires for a time, or delete it to import permanent keys",
            ),
        }
    }
}

pub(super) fn parse_ms(text: &str) -> Result<u64, String> {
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
pub(super) fn parse_time(text: &str) -> Result<u64, String> {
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

/// This machine's Unix time.
#[expect(clippy::disallowed_methods, reason = "a command reads this machine's clock")]
pub(crate) fn now_ms() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_about_expiry_is_read_or_rejected_but_never_ignored() {
        for (name, text, expected) in [
            ("ttl", "60", Some(60_005)),
            ("ttl_(s)", "60.0", Some(60_005)),
            ("pttl", "60", Some(65)),
            ("ttl", "-1", Some(0)),
            ("expires", "2085429540", Some(2_085_429_540_000)),
            ("expiry", "2085429540000", Some(2_085_429_540_000)),
            ("expires", "2036-01-31T21:59:00Z", Some(2_085_429_540_000)),
            ("ttl", "0", None),
            ("ttl", "2085429540", None),
            ("expires", "60", None),
            ("ttl_days", "2", None),
        ] {
            assert_eq!(
                Lifetime::of(name).unwrap().parse(name, text, 5).ok(),
                expected,
                "{name} {text}"
            );
        }
        assert!(Lifetime::of("bottle").is_none());
    }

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
            assert_eq!(parse_time(time), Ok(2_085_429_540_000), "{time}");
        }
        assert_eq!(parse_ms("2085429540000.0"), Ok(2_085_429_540_000));
    }

    #[test]
    fn an_implausible_or_ambiguous_time_names_the_cause() {
        for (time, ms, why) in [
            ("", "2085429540", "looks like seconds"),
            ("", "3600000", "or a duration"),
            ("", "2.08543E+12", "not a whole number"),
            ("1970-01-01T00:00:00Z", "", "placeholder"),
            ("2036-01-31T23:59:00", "", "with its zone"),
        ] {
            let error = if time.is_empty() { parse_ms(ms) } else { parse_time(time) }.unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}
