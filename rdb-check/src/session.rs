//! Checks monotonic reads and read-your-writes for each session and key. Sessions are independent.
//!
//! A version must increase with every change of a key, as HLC timestamps do. Omit failed reads and
//! writes of unknown outcome, except deletes (see [`Event::Deleted`]). Keys with a TTL are not
//! supported.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The result of one call, as its session observed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The session's write was acknowledged with this version.
    Wrote(u64),
    /// The session's delete was acknowledged with this version. `None` if the outcome or version is unknown. Such
    /// deletes are recorded too, because they can explain an absent key.
    Deleted(Option<u64>),
    /// A read found this version.
    Found(u64),
    /// A read found nothing.
    Absent,
}

/// An event with its session and key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// The session id.
    pub session: u64,
    /// The key id.
    pub key: u64,
    /// The observed result.
    pub event: Event,
}

/// A read that returned older state than its session had already observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Violation {
    /// The index in the list of events.
    pub index: usize,
    /// The event.
    pub seen: Seen,
    /// The highest version that the session had already observed.
    pub at_least: u64,
    /// Whether `at_least` came from the session's own write.
    pub own_write: bool,
}

/// Checks all events. Each session makes one call at a time, and its events must be in order. Sessions may be
/// interleaved in any way.
///
/// # Errors
/// Every event at which a session regressed. The list is never empty.
pub fn check(events: &[Seen]) -> Result<(), Vec<Violation>> {
    let deletes = Deletes::among(events);
    let mut bounds: BTreeMap<(u64, u64), Bound> = BTreeMap::new();
    let mut violations = Vec::new();
    for (index, seen) in events.iter().enumerate() {
        let bound = bounds.entry((seen.session, seen.key)).or_default();
        let holds = match seen.event {
            Event::Wrote(version) => {
                bound.raise(version, true);
                true
            }
            Event::Deleted(version) => {
                bound.raise(version.unwrap_or(0), true);
                true
            }
            Event::Found(version) => {
                let holds = version >= bound.at_least;
                bound.raise(version, false);
                holds
            }
            // The key is absent because it was never written, or because of a delete no older than the session's last
            // observation. Assume the earliest such delete, which constrains the session least.
            Event::Absent if bound.at_least == 0 => true,
            Event::Absent => match deletes.earliest_from(seen.key, bound.at_least) {
                Some(version) => {
                    bound.raise(version, false);
                    true
                }
                None => false,
            },
        };
        if !holds {
            let Bound { at_least, own_write } = *bound;
            violations.push(Violation { index, seen: *seen, at_least, own_write });
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

/// The lowest version that a session may observe from now on. 0 if it has observed nothing.
#[derive(Debug, Clone, Copy, Default)]
struct Bound {
    at_least: u64,
    own_write: bool,
}

impl Bound {
    fn raise(&mut self, version: u64, own_write: bool) {
        if version > self.at_least {
            *self = Bound { at_least: version, own_write };
        }
    }
}

/// The deletes of all sessions, which can explain an absent key.
struct Deletes {
    known: BTreeMap<u64, BTreeSet<u64>>,
    /// Keys with a delete that may have any version.
    unknown: BTreeSet<u64>,
}

impl Deletes {
    fn among(events: &[Seen]) -> Self {
        let mut deletes = Deletes { known: BTreeMap::new(), unknown: BTreeSet::new() };
        for seen in events {
            match seen.event {
                Event::Deleted(Some(version)) => {
                    deletes.known.entry(seen.key).or_default().insert(version);
                }
                Event::Deleted(None) => {
                    deletes.unknown.insert(seen.key);
                }
                Event::Wrote(_) | Event::Found(_) | Event::Absent => {}
            }
        }
        deletes
    }

    fn earliest_from(&self, key: u64, at_least: u64) -> Option<u64> {
        let known = self.known.get(&key).and_then(|known| known.range(at_least..).next().copied());
        // If `at_least` is itself a delete, it is a known one. So an unknown delete must be later.
        let unknown = self.unknown.contains(&key).then(|| at_least.saturating_add(1));
        match (known, unknown) {
            (Some(known), Some(unknown)) => Some(known.min(unknown)),
            (known, unknown) => known.or(unknown),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { index, seen: Seen { session, key, event }, at_least, own_write } = self;
        let found = match event {
            Event::Found(version) => format!("version {version}"),
            _ => "nothing".to_owned(),
        };
        let from = if *own_write { "its own change to" } else { "having seen" };
        write!(
            f,
            "event {index}: session {session} read {found} of key {key} after {from} version \
             {at_least}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seen(session: u64, key: u64, event: Event) -> Seen {
        Seen { session, key, event }
    }

    /// The indexes of the events that are violations.
    fn violation_indexes(events: &[Seen]) -> Vec<usize> {
        check(events).err().unwrap_or_default().iter().map(|violation| violation.index).collect()
    }

    #[test]
    fn one_session_and_key() {
        use Event::{Absent, Deleted, Found, Wrote};
        let table: [(&[Event], &[usize]); 14] = [
            (&[Absent, Found(3), Found(3), Found(5)], &[]),
            (&[Found(5), Found(3)], &[1]),
            (&[Found(5), Found(3), Found(4), Found(5)], &[1, 2]),
            (&[Wrote(5), Found(5)], &[]),
            (&[Wrote(5), Found(4)], &[1]),
            (&[Wrote(5), Found(9), Found(5)], &[2]),
            (&[Wrote(5), Absent], &[1]),
            (&[Found(5), Absent], &[1]),
            (&[Wrote(5), Deleted(Some(6)), Absent], &[]),
            (&[Wrote(5), Deleted(Some(6)), Found(5)], &[2]),
            (&[Wrote(5), Deleted(None), Absent, Found(6)], &[]),
            (&[Wrote(5), Deleted(None), Absent, Found(5)], &[3]),
            (&[Deleted(Some(6)), Wrote(8), Absent], &[2]),
            (&[Deleted(Some(6)), Absent, Found(5)], &[2]),
        ];
        for (events, expected) in table {
            let events: Vec<_> = events.iter().map(|event| seen(1, 1, *event)).collect();
            assert_eq!(violation_indexes(&events), expected, "{events:?}");
        }
    }

    #[test]
    fn sessions_and_keys_are_independent() {
        let events = [
            seen(1, 1, Event::Found(9)),
            seen(2, 1, Event::Found(3)),
            seen(1, 2, Event::Found(3)),
            seen(2, 1, Event::Found(2)),
        ];
        assert_eq!(violation_indexes(&events), [3]);
    }

    #[test]
    fn a_delete_by_another_session_explains_absence_from_its_version_on() {
        let deleted = seen(2, 1, Event::Deleted(Some(7)));
        let absent = seen(1, 1, Event::Absent);
        assert_eq!(violation_indexes(&[seen(1, 1, Event::Found(5)), absent, deleted]), []);
        assert_eq!(violation_indexes(&[seen(1, 1, Event::Found(8)), absent, deleted]), [1]);
        // After observing the delete, the session must not read the deleted version.
        let back = seen(1, 1, Event::Found(5));
        assert_eq!(violation_indexes(&[seen(1, 1, Event::Found(5)), absent, back, deleted]), [2]);
    }

    #[test]
    fn violation_message_names_session_key_and_versions() {
        let events = [seen(4, 2, Event::Wrote(5)), seen(4, 2, Event::Found(3))];
        let violations = check(&events).expect_err("the session does not see its own write");
        assert_eq!(
            violations[0].to_string(),
            "event 1: session 4 read version 3 of key 2 after its own change to version 5"
        );
    }
}
