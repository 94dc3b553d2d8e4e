//! JSON types for the event log, and the syntax of its time filters.

use super::Digits;
use rdb_diagnostics::events::kind::severity_name;
use rdb_proto::events;
use rdb_runtime::units::parse_duration;
use rdb_status::text::utc;
use serde::Serialize;
use std::time::UNIX_EPOCH;
use utoipa::ToSchema;

/// The newest events that match.
#[derive(Debug, Serialize, ToSchema)]
pub struct ClusterEvents {
    /// Oldest first.
    events: Vec<ClusterEvent>,
    /// The number of older events that match, but exceed the limit.
    omitted: u32,
    /// Members whose latest events may be absent.
    missing: Vec<MissingStore>,
}

/// An entry of the event log.
#[derive(Debug, Serialize, ToSchema)]
pub struct ClusterEvent {
    /// Opaque, and the same on every store.
    id: String,
    /// `time_ms` in RFC 3339 form.
    time: String,
    time_ms: Digits,
    /// `GROUP.WHAT`, such as `election.won`.
    kind: String,
    /// `info`, `warning` or `error`.
    severity: &'static str,
    message: String,
    /// The store that it is about; 0 if none.
    store_id: u32,
    /// 0 if none.
    region_id: Digits,
    /// Empty if none.
    namespace: String,
    /// The stores that saw a change of quorum or reachability.
    seen_by: Vec<u32>,
}

/// A member that did not contribute to the response.
#[derive(Debug, Serialize, ToSchema)]
pub struct MissingStore {
    store_id: u32,
    error: String,
}

impl From<events::ListEventsResponse> for ClusterEvents {
    fn from(it: events::ListEventsResponse) -> ClusterEvents {
        let missing = |events::MissingStore { store_id, error }| MissingStore { store_id, error };
        ClusterEvents {
            events: it.events.into_iter().map(ClusterEvent::from).collect(),
            omitted: it.omitted,
            missing: it.missing.into_iter().map(missing).collect(),
        }
    }
}

impl From<events::Event> for ClusterEvent {
    fn from(it: events::Event) -> ClusterEvent {
        ClusterEvent {
            severity: severity_name(it.severity()),
            id: it.id,
            time: utc(it.time_ms),
            time_ms: it.time_ms.into(),
            kind: it.kind,
            message: it.message,
            store_id: it.store_id,
            region_id: it.region_id.into(),
            namespace: it.namespace,
            seen_by: it.seen_by,
        }
    }
}

/// Parses an age, an RFC 3339 time, a date or Unix milliseconds into Unix milliseconds. A time without an offset is in UTC.
pub fn parse_time(text: &str, now_ms: u64) -> Result<u64, String> {
    // A shorter number is more likely in seconds, or an age without its unit.
    let unix_ms = text.parse().ok().filter(|_| text.len() >= 12);
    let age = || Some(now_ms.saturating_sub(parse_duration(text)?.as_millis().try_into().ok()?));
    unix_ms.or_else(age).or_else(|| parse_date(&text.to_ascii_uppercase())).ok_or_else(|| {
        "it must be an age (2h), a time (2026-03-01T14:30:00Z, 2026-03-01T15:30+01:00), a date or Unix milliseconds".to_owned()
    })
}

/// `humantime` needs the seconds, and reads no offsets.
fn parse_date(text: &str) -> Option<u64> {
    let (date, rest) = text.split_at_checked("2026-03-01".len())?;
    let rest = if rest.is_empty() { "00:00" } else { rest.strip_prefix(['T', ' '])? };
    let (time, zone) = rest.split_at(rest.find(['Z', '+', '-']).unwrap_or(rest.len()));
    let unix_ms = |date: &str, time: &str| {
        let seconds = if time.len() == "14:30".len() { ":00" } else { "" };
        let time = humantime::parse_rfc3339(&format!("{date}T{time}{seconds}Z")).ok()?;
        u64::try_from(time.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
    };
    let local_ms = unix_ms(date, time)?;
    match zone.split_at_checked(1) {
        None | Some(("Z", "")) => Some(local_ms),
        Some(("+", offset)) => Some(local_ms.saturating_sub(unix_ms("1970-01-01", offset)?)),
        Some(("-", offset)) => Some(local_ms + unix_ms("1970-01-01", offset)?),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_ages_dates_or_numbers() {
        let parse = |text| parse_time(text, 1_772_375_400_000).map(utc);
        for (text, expected) in [
            ("90m", "2026-03-01T13:00:00.000Z"),
            ("1772375400001", "2026-03-01T14:30:00.001Z"),
            ("2026-03-01", "2026-03-01T00:00:00.000Z"),
            ("2026-03-01 14:30", "2026-03-01T14:30:00.000Z"),
            ("2026-03-01t14:30:05.25z", "2026-03-01T14:30:05.250Z"),
            ("2026-03-01T15:30+01:00", "2026-03-01T14:30:00.000Z"),
            ("2026-03-01T09:00:00-05:30", "2026-03-01T14:30:00.000Z"),
        ] {
            assert_eq!(parse(text).as_deref(), Ok(expected), "{text}");
        }
        for text in [
            "",
            "5",
            "1772375400",
            "-1h",
            "yesterday",
            "2026-02-30",
            "2026-03-01T",
            "2026-03-0é",
            "2026-03-01T14:30Zulu",
            "2026-03-01T14:30+1",
            "2026-03-01T14:30:00 01:00",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
