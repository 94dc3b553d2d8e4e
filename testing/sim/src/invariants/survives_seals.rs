//! No write is acknowledged under a stale epoch.
//!
//! If a store acknowledges a write and then participates in a seal, the sealed data contains that write or a newer
//! one. Every seal is checked, because a later write could hide the loss in the final state.

use super::kept::{NamespacedKey, Writes};
use super::sealed_alike::Sealed;
use bytes::Bytes;
use rdb_types::{Mode, RegionId, StoreId, Timestamp};

/// The invariant's name in reports.
pub const NAME: &str = "what was acknowledged before a seal is in it";

/// A write that was acknowledged.
#[derive(Clone, Debug)]
pub struct Acked {
    /// The user's key.
    pub key: Bytes,
    /// The write's timestamp.
    pub timestamp: Timestamp,
    /// The store that acknowledged it.
    pub store: StoreId,
    /// The region in its receipt.
    pub region: RegionId,
    /// The mode in its receipt.
    pub mode: Mode,
    /// The epoch in its receipt.
    pub epoch: u64,
}

/// Checks the seal that began `epoch` in a region. `before` is the epoch of the previous seal. Records with a TTL may
/// have expired by `now_ms`.
///
/// # Errors
/// The seal lacks an acknowledged write.
pub fn check(
    (region, epoch, before): (RegionId, u64, u64),
    sealed: &Sealed,
    acked: &[Acked],
    namespace: &'static str,
    writes: &Writes,
    now_ms: u64,
) -> Result<(), String> {
    let must_be_included = |write: &&Acked| {
        write.region == region
            && write.epoch < epoch
            && match write.mode {
                Mode::Strong => true,
                // Writes that an earlier seal excluded are not in this one either.
                Mode::Eventual => {
                    write.epoch >= before && sealed.participants.contains(&write.store)
                }
            }
    };
    for write in acked.iter().filter(must_be_included) {
        let at: NamespacedKey = (namespace, write.key.clone());
        let found = sealed.records.get(&write.key);
        let is_included = match found {
            Some(record) => record.timestamp >= write.timestamp,
            None => writes.hidden_after(&at, write.timestamp, now_ms, sealed.at_ms),
        };
        if !is_included {
            return Err(format!(
                "{:?} of key {} was acknowledged by store {} as {} in epoch {} of region {region}, and the seal of epoch {epoch} holds {:?}",
                write.timestamp,
                write.key.escape_ascii(),
                write.store,
                write.mode,
                write.epoch,
                found.map(|record| record.timestamp)
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::{Record, VersionVector};
    use std::collections::BTreeMap;

    #[test]
    fn detects_a_write_lost_by_a_seal() {
        let (one, two) = (StoreId::new(1).unwrap(), StoreId::new(2).unwrap());
        let region = RegionId(2);
        let key = Bytes::from_static(b"k");
        let write = |timestamp, store, epoch| Acked {
            key: key.clone(),
            timestamp: Timestamp(timestamp),
            store,
            region,
            mode: Mode::Eventual,
            epoch,
        };
        let record = Record { timestamp: Timestamp(10), ..Record::default() };
        let sealed = Sealed {
            by: one,
            fence: VersionVector::new(),
            participants: [one].into(),
            records: BTreeMap::from([(key.clone(), record)]),
            at_ms: 0,
        };
        let checked = |write: Acked| {
            let writes = Writes::default();
            check((region, 6, 4), &sealed, &[write], "n", &writes, 0)
        };
        assert!(checked(write(10, one, 4)).is_ok());
        assert!(checked(write(11, one, 4)).is_err());
        assert!(checked(write(11, two, 4)).is_ok(), "it was left out");
        assert!(checked(write(11, one, 6)).is_ok(), "it came later");
        assert!(checked(write(11, one, 2)).is_ok(), "it is another time's");
    }
}
