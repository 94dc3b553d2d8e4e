//! Session guarantees hold at every replica.
//!
//! A session gets read-your-writes and monotonic reads, or a `STALE_REPLICA` error. Its writes are newer than
//! everything it has seen. Reads that found no value are checked at the end of the run, when the timestamps of all
//! deletes are known.

use super::kept::{NamespacedKey, Writes};
use rdb_types::Timestamp;
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "sessions never go back";

/// The newest version of each key that one session has seen.
#[derive(Default)]
pub struct Session(BTreeMap<NamespacedKey, Known>);

#[derive(Clone, Copy)]
struct Known {
    timestamp: Timestamp,
    /// The session has since seen the key absent.
    seen_absent: bool,
    at_ms: u64,
}

/// A read that found no value for a key that its session had seen.
#[derive(Clone, Debug)]
pub struct Absence {
    /// The key.
    pub at: NamespacedKey,
    /// The timestamp that the session had seen.
    pub known: Timestamp,
    /// The time at which it saw that timestamp, in simulated milliseconds.
    pub known_ms: u64,
    /// The time of the read, in simulated milliseconds.
    pub at_ms: u64,
    /// The time of the read, as simulated Unix time.
    pub now_ms: u64,
    /// A description of the responder.
    pub by: String,
}

/// Checks the timestamp of a write by a session that had seen `after`.
///
/// # Errors
/// The timestamp is not newer.
pub fn wrote(timestamp: Timestamp, after: Timestamp) -> Result<(), String> {
    if timestamp > after {
        return Ok(());
    }
    Err(format!("a write got timestamp {timestamp:?}, but its session had already seen {after:?}"))
}

impl Session {
    /// Records a version that the session wrote or read.
    pub fn record_version(
        &mut self,
        at: NamespacedKey,
        timestamp: Timestamp,
        is_deletion: bool,
        at_ms: u64,
    ) {
        let known = Known { timestamp, seen_absent: is_deletion, at_ms };
        let old = self.0.entry(at).or_insert(known);
        if timestamp > old.timestamp {
            *old = known;
        }
    }

    /// Checks a session read that found this timestamp, or nothing. Returns an absence that must be explained later.
    ///
    /// # Errors
    /// The read is older than what the session has seen.
    pub fn read(
        &mut self,
        at: &NamespacedKey,
        found: Option<Timestamp>,
        times: (u64, u64),
        by: &str,
        writes: &Writes,
    ) -> Result<Option<Absence>, String> {
        let (at_ms, now_ms) = times;
        let Some(known) = self.0.get_mut(at) else {
            if let Some(timestamp) = found {
                self.record_version(at.clone(), timestamp, false, at_ms);
            }
            return Ok(None);
        };
        let excused = writes.may_be_lost_in_crash(at, known.timestamp, known.at_ms);
        match found {
            Some(timestamp) if timestamp < known.timestamp && !excused => Err(format!(
                "{by} returned {timestamp:?} for key {} of {}, but the session had seen {:?}",
                at.1.escape_ascii(),
                at.0,
                known.timestamp
            )),
            Some(timestamp) if timestamp == known.timestamp && known.seen_absent && !excused => {
                Err(format!(
                    "{by} returned {timestamp:?} for key {} of {}, but the session had seen it removed",
                    at.1.escape_ascii(),
                    at.0,
                ))
            }
            Some(timestamp) => {
                *known = Known { timestamp, seen_absent: false, at_ms };
                Ok(None)
            }
            None if known.seen_absent || excused => {
                known.seen_absent = true;
                Ok(None)
            }
            None => {
                known.seen_absent = true;
                Ok(Some(Absence {
                    at: at.clone(),
                    known: known.timestamp,
                    known_ms: known.at_ms,
                    at_ms,
                    now_ms,
                    by: by.to_owned(),
                }))
            }
        }
    }
}

/// Checks an absence against the complete history.
///
/// # Errors
/// No delete, expiry or crash explains it.
pub fn explained(absence: &Absence, writes: &Writes) -> Result<(), String> {
    let Absence { at, known, now_ms, .. } = absence;
    if writes.hidden_after(at, *known, *now_ms, absence.at_ms)
        || writes.may_be_lost_in_crash(at, *known, absence.known_ms)
    {
        return Ok(());
    }
    Err(format!(
        "{} found no value for key {} of {}, but the session had seen {known:?}",
        absence.by,
        at.1.escape_ascii(),
        at.0
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn detects_a_non_monotonic_read() {
        let at: NamespacedKey = ("open", Bytes::from_static(b"k"));
        let (mut session, writes) = (Session::default(), Writes::default());
        session.record_version(at.clone(), Timestamp(20), false, 0);
        let mut read = |found| session.read(&at, found, (1, 1), "store 1", &writes);
        assert!(read(Some(Timestamp(20))).unwrap().is_none());
        assert!(read(Some(Timestamp(10))).is_err());
        let absence = read(None).unwrap().unwrap();
        assert!(explained(&absence, &writes).is_err());
        assert!(read(Some(Timestamp(20))).is_err(), "it was seen gone");
        assert!(read(Some(Timestamp(30))).unwrap().is_none());
    }
}
