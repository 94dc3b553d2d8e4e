//! Eventual replicas converge.
//!
//! Equal version vectors imply equal data, unless a replica has hidden rows to sweep. Soon after all faults heal, the
//! vectors are equal, and the digests, stored records and reported statistics agree.

use bytes::Bytes;
use rdb_types::collection::{Header, Kind};
use rdb_types::{Digest, Epoch, NamespaceId, Record, RegionId, StoreId, Timestamp, VersionVector};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "eventual replicas converge";

/// Time limit for convergence after all faults heal, in simulated milliseconds.
pub const WITHIN_MS: u64 = 10_000;

/// Identifies the state that a replica reports for a namespace.
pub type ReplicaVersion = (RegionId, NamespaceId, u64, String, u64);

/// The digest reported for each version vector.
#[derive(Default)]
pub struct Reported(BTreeMap<ReplicaVersion, (Digest, StoreId)>);

impl Reported {
    /// Records a replica's digest at `vector`, excluding records that expired through `expired_through_ms`.
    ///
    /// # Errors
    /// A different digest was reported for the same state.
    pub fn record(
        &mut self,
        scope: (RegionId, NamespaceId, u64),
        vector: &VersionVector,
        expired_through_ms: u64,
        digest: Digest,
        store: StoreId,
    ) -> Result<(), String> {
        let (region, namespace, epoch) = scope;
        let moment = (region, namespace, epoch, vector.to_string(), expired_through_ms);
        let (known, by) = *self.0.entry(moment).or_insert((digest, store));
        if known == digest {
            return Ok(());
        }
        Err(format!(
            "stores {by} and {store} differ in namespace {namespace} of region {region} at {vector}"
        ))
    }

    /// The number of digests recorded.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

/// Erases the fields of merged records that depend on when a replica swept or collected garbage. Digests omit them too.
///
/// A cancelled seal gives a period several epochs, and a merged string gets one of them by arrival order. Only its side of
/// `last_seal` must agree.
pub fn comparable(
    mut records: BTreeMap<Bytes, Record>,
    last_seal: Epoch,
) -> BTreeMap<Bytes, Record> {
    for record in records.values_mut() {
        if let Some(header) = record.header() {
            record.value = Header { cleared_at: Timestamp::ZERO, ..header }.encode();
        }
        record.merge_state = Bytes::new();
        if record.kind != Kind::String {
            record.epoch = Epoch(0);
        } else if record.origin_sequence > 0 {
            record.epoch = if record.epoch < last_seal { Epoch(0) } else { last_seal };
        }
    }
    records
}

/// Checks the time that the replicas took to converge. `None` means that they never did.
///
/// # Errors
/// Convergence took too long.
pub fn in_time(took_ms: Option<u64>, why_not: &str) -> Result<(), String> {
    match took_ms {
        Some(took_ms) if took_ms <= WITHIN_MS => Ok(()),
        _ => Err(format!("replicas differ {WITHIN_MS} ms after everything was healed: {why_not}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_may_differ_in_what_they_have_cleared_but_not_in_their_counts() {
        let replica = |cleared_at: u8, count| {
            let merge_state = Bytes::from(vec![cleared_at]);
            let cleared_at = Timestamp(cleared_at.into());
            let value = Header { cleared_at, count, ..Header::default() }.encode();
            let header = Record { kind: Kind::Set, value, merge_state, ..Record::default() };
            comparable([(Bytes::from("set"), header)].into(), Epoch(0))
        };
        assert_eq!(replica(1, 5), replica(2, 5));
        assert_ne!(replica(1, 5), replica(1, 6));
    }

    #[test]
    fn the_epochs_of_a_string_may_differ_only_on_one_side_of_the_seal() {
        let replica = |epoch| {
            let record = Record { epoch: Epoch(epoch), origin_sequence: 1, ..Record::default() };
            comparable([(Bytes::new(), record)].into(), Epoch(3))
        };
        assert_eq!(replica(4), replica(6));
        assert_ne!(replica(4), replica(2));
    }

    #[test]
    fn detects_different_data_at_one_vector() {
        let (one, two) = (StoreId::new(1).unwrap(), StoreId::new(2).unwrap());
        let scope = (RegionId(2), NamespaceId(1), 1);
        let vector: VersionVector = [(one, 4)].into_iter().collect();
        let mut reported = Reported::default();
        reported.record(scope, &vector, 5, Digest(1), one).unwrap();
        reported.record(scope, &vector, 6, Digest(2), two).unwrap();
        assert!(reported.record(scope, &vector, 5, Digest(2), two).is_err());
        assert!(in_time(None, "").is_err() && in_time(Some(3), "").is_ok());
    }
}
