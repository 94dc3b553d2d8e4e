//! Acknowledged eventual writes are durable.
//!
//! Only a newer write to the same key may replace one. Every stored value comes from a client. A deleted key stays
//! absent unless it has a write with a later timestamp.
//!
//! The check compares each replica's final records with the client history. Under relaxed durability, a write may
//! be missing if its store lost unsynced writes shortly after acknowledging it.

use bytes::Bytes;
use rdb_types::{Record, StoreId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The invariant's name in reports.
pub const NAME: &str = "no acknowledged eventual write lost";
/// The event of a write that is quarantined, or that only a removed store holds.
pub const LEFT_OUT: &str = "writes left out";
/// The name under which resurrected keys are reported.
pub const RESURRECTED: &str = "no resurrection";

/// Maximum time from the acknowledgement of a relaxed write to its sync, in milliseconds.
const RELAXED_MS: u64 = 10_000;
/// Maximum offset of the expiry clocks from simulated time, in milliseconds: first after any drift or jump, then
/// without.
const WRONG_CLOCKS_MS: u64 = 15_000;
const RIGHT_CLOCKS_MS: u64 = 1_000;

/// A namespace and a key.
pub type NamespacedKey = (&'static str, Bytes);

/// The outcome of a write, as seen by its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// In flight or unanswered, so it may have been applied.
    Unknown,
    /// Acknowledged.
    Acknowledged {
        /// The write's timestamp.
        timestamp: Timestamp,
        /// The time of the write, in simulated milliseconds.
        at_ms: u64,
    },
    /// Rejected as not applied.
    Refused,
}

/// One write of a client.
#[derive(Clone, Debug)]
pub struct Write {
    /// A unique number, or `None` for a delete.
    pub value: Option<u64>,
    /// Time to live in milliseconds, or 0 for none.
    pub ttl_ms: u64,
    /// Whether it is acknowledged before it is synced.
    pub relaxed: bool,
    /// The outcome.
    pub ended: WriteOutcome,
    /// The time of the first attempt, in simulated milliseconds.
    pub began_ms: u64,
}

impl Write {
    fn timestamp(&self) -> Option<Timestamp> {
        match self.ended {
            WriteOutcome::Acknowledged { timestamp, .. } => Some(timestamp),
            _ => None,
        }
    }

    /// Whether this write can explain the key's absence at Unix time `now_ms`.
    fn hides(&self, now_ms: u64) -> bool {
        let expired = |timestamp: Timestamp| timestamp.unix_ms() + self.ttl_ms < now_ms;
        self.value.is_none() || (self.ttl_ms > 0 && self.timestamp().is_none_or(expired))
    }
}

/// Checks a write that is quarantined or that only a removed store holds.
///
/// # Errors
/// The operator never allowed a store to be left out.
pub fn may_be_left_out(
    at: &NamespacedKey,
    timestamp: Timestamp,
    accepted: bool,
) -> Result<(), String> {
    match accepted {
        true => Ok(()),
        false => Err(format!(
            "{timestamp:?} of key {} of {} was left out, but no store was allowed to be",
            at.1.escape_ascii(),
            at.0
        )),
    }
}

/// The write history of all clients.
#[derive(Default)]
pub struct Writes {
    by_key: BTreeMap<NamespacedKey, Vec<Write>>,
    /// Quarantined writes, which do not count as lost.
    quarantined: BTreeSet<(NamespacedKey, Timestamp)>,
    crashes: BTreeMap<StoreId, Vec<u64>>,
    wrong_clocks: bool,
}

impl Writes {
    /// Records a new write, and returns its index among the key's writes.
    pub fn began(&mut self, at: NamespacedKey, write: Write) -> usize {
        let all = self.by_key.entry(at).or_default();
        all.push(write);
        all.len() - 1
    }

    /// Records the outcome of a write.
    pub fn ended(&mut self, at: &NamespacedKey, number: usize, ended: WriteOutcome) {
        if let Some(write) = self.by_key.get_mut(at).and_then(|all| all.get_mut(number)) {
            write.ended = ended;
        }
    }

    /// Records that a store's clock jumped or drifted.
    pub fn record_clock_fault(&mut self) {
        self.wrong_clocks = true;
    }

    /// Whether no clock has ever jumped or drifted.
    pub fn clocks_are_right(&self) -> bool {
        !self.wrong_clocks
    }

    fn slack_ms(&self) -> u64 {
        if self.wrong_clocks { WRONG_CLOCKS_MS } else { RIGHT_CLOCKS_MS }
    }

    /// Records that a store crashed and lost unsynced writes.
    pub fn crashed(&mut self, store: StoreId, at_ms: u64) {
        self.crashes.entry(store).or_default().push(at_ms);
    }

    /// Records that a write is quarantined, which the requester of the switch accepted.
    pub fn quarantine(&mut self, at: NamespacedKey, timestamp: Timestamp) {
        self.quarantined.insert((at, timestamp));
    }

    /// Records that a write is quarantined or only on a removed store. Only a key's last such write may be listed, so the
    /// older ones that it replaced may be gone too.
    pub fn left_out(&mut self, at: &NamespacedKey, timestamp: Timestamp) {
        let older = self.by_key.get(at).into_iter().flatten().filter_map(Write::timestamp);
        let older = older.filter(|older| *older <= timestamp);
        self.quarantined.extend(older.map(|timestamp| (at.clone(), timestamp)));
    }

    /// Whether any store has lost unsynced writes.
    pub fn any_crashed(&self) -> bool {
        !self.crashes.is_empty()
    }

    /// Whether the store crashed at or after `at_ms`.
    pub fn crashed_since(&self, store: StoreId, at_ms: u64) -> bool {
        self.crashes.get(&store).is_some_and(|all| all.iter().any(|crash| *crash >= at_ms))
    }

    /// The keys that were written to.
    pub fn keys(&self) -> Vec<NamespacedKey> {
        self.by_key.keys().cloned().collect()
    }

    /// Acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        let all = self.by_key.values().flatten();
        all.filter(|write| write.timestamp().is_some()).count()
    }

    fn may_be_lost(&self, write: &Write) -> bool {
        let WriteOutcome::Acknowledged { timestamp, at_ms } = write.ended else {
            return true;
        };
        write.relaxed
            && timestamp.store().is_some_and(|store| self.crashed_before_sync(store, at_ms..=at_ms))
    }

    /// Whether a crash may have lost a relaxed write that the store accepted within `accepted_ms`.
    pub fn crashed_before_sync(&self, store: StoreId, accepted_ms: RangeInclusive<u64>) -> bool {
        let unsynced_ms = *accepted_ms.start()..=*accepted_ms.end() + RELAXED_MS;
        self.crashes.get(&store).is_some_and(|all| all.iter().any(|at| unsynced_ms.contains(at)))
    }

    /// Whether a delete or expiry can explain the key's absence.
    ///
    /// The write must have begun by simulated time `upto_ms`, and must not be known to be older than `not_before`.
    pub fn hidden_after(
        &self,
        at: &NamespacedKey,
        not_before: Timestamp,
        now_ms: u64,
        upto_ms: u64,
    ) -> bool {
        self.by_key.get(at).is_some_and(|all| {
            all.iter().any(|write| {
                write.ended != WriteOutcome::Refused
                    && write.began_ms <= upto_ms
                    && write.timestamp().is_none_or(|timestamp| timestamp >= not_before)
                    && write.hides(now_ms + self.slack_ms())
            })
        })
    }

    /// Whether a crash may have lost the write with timestamp `observed`, which a client observed at `observed_ms`.
    pub fn may_be_lost_in_crash(
        &self,
        at: &NamespacedKey,
        observed: Timestamp,
        observed_ms: u64,
    ) -> bool {
        let relaxed = self.by_key.get(at).is_some_and(|all| all.iter().any(|write| write.relaxed));
        relaxed
            && observed.store().is_some_and(|store| {
                let before = observed_ms.saturating_sub(RELAXED_MS);
                self.crashed_since(store, before)
            })
    }

    /// Checks a replica's record for a key, with its decoded value, after all replicas have converged.
    ///
    /// # Errors
    /// A write was lost, a key was resurrected, or the value was never written. The error names the invariant.
    pub fn check(
        &self,
        at: &NamespacedKey,
        found: Option<(&Record, u64)>,
        now_ms: u64,
    ) -> Result<(), (&'static str, String)> {
        let shown = format!("key {} of {}", at.1.escape_ascii(), at.0);
        let Some(all) = self.by_key.get(at) else {
            return match found {
                Some((_, value)) => {
                    Err((NAME, format!("{shown} holds {value}, which nobody wrote")))
                }
                None => Ok(()),
            };
        };
        let newest = all
            .iter()
            .filter(|write| write.timestamp().is_some() && !self.may_be_lost(write))
            .filter(|write| {
                let timestamp = write.timestamp().unwrap_or_default();
                !self.quarantined.contains(&(at.clone(), timestamp))
            })
            .max_by_key(|write| write.timestamp());
        let live = found.filter(|(record, _)| !record.tombstone);
        if let Some((record, value)) = live {
            let mut written = all.iter().filter(|write| write.value == Some(value)).peekable();
            if written.peek().is_none() {
                return Err((NAME, format!("{shown} holds {value}, which nobody wrote")));
            }
            let is_expired = record.expires_at_ms + RIGHT_CLOCKS_MS < now_ms;
            if is_expired && !self.wrong_clocks && written.clone().all(|write| write.ttl_ms > 0) {
                let why = format!("{shown} holds {value} beyond its time to live");
                return Err((RESURRECTED, why));
            }
            // A retry of a quarantined write is a separate write.
            let explains = |write: &Write| match write.ended {
                WriteOutcome::Refused => false,
                WriteOutcome::Unknown => true,
                WriteOutcome::Acknowledged { timestamp, .. } => timestamp == record.timestamp,
            };
            if !written.clone().any(explains) {
                let acknowledged = written.find_map(Write::timestamp);
                let why = acknowledged.map_or_else(
                    || "that write was rejected as not applied".to_owned(),
                    |timestamp| {
                        format!(
                            "its timestamp is {:?}, but it was acknowledged with {timestamp:?}",
                            record.timestamp
                        )
                    },
                );
                return Err((NAME, format!("{shown} holds {value}, and {why}")));
            }
        }
        let Some((newest, timestamp)) = newest.and_then(|write| Some((write, write.timestamp()?)))
        else {
            return Ok(());
        };
        match live {
            Some((record, value)) if record.timestamp < timestamp => {
                let name = if newest.value.is_none() { RESURRECTED } else { NAME };
                Err((
                    name,
                    format!(
                        "{shown} holds {value} at {:?}, but {:?} at {timestamp:?} was acknowledged",
                        record.timestamp, newest.value
                    ),
                ))
            }
            None if !newest.hides(now_ms + self.slack_ms())
                && !self.hidden_after(at, timestamp, now_ms, u64::MAX) =>
            {
                Err((
                    NAME,
                    format!(
                        "{shown} is absent, but {:?} at {timestamp:?} was acknowledged",
                        newest.value
                    ),
                ))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acknowledged(value: Option<u64>, timestamp: u64) -> Write {
        let timestamp = Timestamp::pack(2_000_000_000_000 + timestamp, 0, StoreId::new(1).unwrap());
        Write {
            value,
            ttl_ms: 0,
            relaxed: false,
            ended: WriteOutcome::Acknowledged { timestamp, at_ms: 5 },
            began_ms: 0,
        }
    }

    fn record(write: &Write) -> Record {
        Record { timestamp: write.timestamp().unwrap(), ..Record::default() }
    }

    #[test]
    fn detects_losses_and_resurrections() {
        let at: NamespacedKey = ("open", Bytes::from_static(b"k"));
        let (first, second) = (acknowledged(Some(1), 10), acknowledged(Some(2), 20));
        let deletion = acknowledged(None, 30);
        let mut writes = Writes::default();
        writes.began(at.clone(), first.clone());
        writes.began(at.clone(), second.clone());
        let check = |writes: &Writes, write: Option<&Write>| {
            let found = write.map(|write| (record(write), write.value.unwrap()));
            let found = found.as_ref().map(|(record, value)| (record, *value));
            writes.check(&at, found, 0).map_err(|(name, _)| name)
        };
        assert_eq!(check(&writes, Some(&second)), Ok(()));
        assert_eq!(check(&writes, Some(&first)), Err(NAME));
        assert_eq!(check(&writes, None), Err(NAME));
        assert_eq!(check(&writes, Some(&acknowledged(Some(3), 40))), Err(NAME));
        writes.began(at.clone(), deletion);
        assert_eq!(check(&writes, None), Ok(()));
        assert_eq!(check(&writes, Some(&second)), Err(RESURRECTED));
    }

    #[test]
    fn detects_early_or_missed_expiry_without_clock_faults() {
        let at: NamespacedKey = ("open", Bytes::from_static(b"k"));
        let write = Write { ttl_ms: 5_000, ..acknowledged(Some(1), 0) };
        let expires_at_ms = write.timestamp().unwrap().unix_ms() + write.ttl_ms;
        let record = Record { expires_at_ms, ..record(&write) };
        let mut writes = Writes::default();
        writes.began(at.clone(), write);
        let passes = |writes: &Writes, now_ms| {
            [Some((&record, 1)), None].map(|found| writes.check(&at, found, now_ms).is_ok())
        };
        assert_eq!(passes(&writes, expires_at_ms - 2_000), [true, false]);
        assert_eq!(passes(&writes, expires_at_ms + 2_000), [false, true]);
        writes.record_clock_fault();
        assert_eq!(passes(&writes, expires_at_ms - 2_000), [true, true]);
    }

    #[test]
    fn a_relaxed_write_may_be_lost_with_its_store_only() {
        let at: NamespacedKey = ("loose", Bytes::from_static(b"k"));
        let mut writes = Writes::default();
        let write = Write { relaxed: true, ..acknowledged(Some(1), 10) };
        writes.began(at.clone(), write);
        writes.crashed(StoreId::new(2).unwrap(), 6);
        assert!(writes.check(&at, None, 0).is_err());
        writes.crashed(StoreId::new(1).unwrap(), 6);
        assert!(writes.check(&at, None, 0).is_ok());
    }
}
