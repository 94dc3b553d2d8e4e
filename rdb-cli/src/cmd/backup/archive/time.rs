//! Parses the argument of `--at`.

use chrono::DateTime;
use rdb_server::config::try_parse_duration;
use std::str::FromStr;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Time {
    UnixMs(u64),
    Ago(Duration),
    Latest,
}

impl Time {
    pub(super) fn unix_ms(self, now_ms: u64) -> u64 {
        match self {
            Time::UnixMs(ms) => ms,
            Time::Ago(age) => now_ms.saturating_sub(age.as_millis().try_into().unwrap_or(u64::MAX)),
            Time::Latest => u64::MAX,
        }
    }
}

impl FromStr for Time {
    type Err = String;

    fn from_str(text: &str) -> Result<Time, String> {
        let (text, lower) = (text.trim(), text.trim().to_lowercase());
        let duration = |text: &str| try_parse_duration(&text.replace(' ', "")).ok();
        let parse = |text: &str| DateTime::parse_from_rfc3339(text).ok();
        if ["latest", "now"].contains(&&*lower) {
            return Ok(Time::Latest);
        }
        if let Some(age) = lower.strip_suffix("ago").and_then(duration) {
            return Ok(Time::Ago(age));
        }
        if let Some(time) = parse(text) {
            return Ok(Time::UnixMs(time.timestamp_millis().try_into().unwrap_or(0)));
        }
        let mut completed =
            ["Z", ":00Z", "T00:00:00Z"].map(|end| format!("{text}{end}")).into_iter();
        Err(match completed.find(|it| parse(it).is_some()) {
            Some(utc) => format!(
                "it has no time zone; for UTC write {}, or end it with an offset such as +02:00",
                utc.replace(' ', "T")
            ),
            None if duration(&lower).is_some() => {
                format!("for a time in the past, write '{text} ago'")
            }
            None => "write a time such as 2027-01-05T10:31:07Z, '10m ago' or latest".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_zone() {
        let at = |text: &str| text.parse::<Time>().map(|it| it.unix_ms(1_000_000));
        for text in
            ["2027-01-05T10:31:07Z", "2027-01-05 12:31:07+02:00", " 2027-01-05t10:31:07.000z"]
        {
            assert_eq!(at(text), Ok(1_799_145_067_000), "{text}");
        }
        for text in ["10m ago", "10 minutes ago", "9m 60s AGO"] {
            assert_eq!(at(text), Ok(400_000), "{text}");
        }
        assert_eq!((at("latest"), at("9000d ago")), (Ok(u64::MAX), Ok(0)));
        for (text, advice) in [
            ("2027-01-05T10:31:07", "write 2027-01-05T10:31:07Z"),
            ("2027-01-05 10:31", "write 2027-01-05T10:31:00Z"),
            ("2027-01-05", "no time zone"),
            ("10m", "'10m ago'"),
            ("yesterday", "such as"),
            ("", "such as"),
        ] {
            assert!(at(text).unwrap_err().contains(advice), "{text}: {:?}", at(text));
        }
    }
}
