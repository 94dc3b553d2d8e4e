//! The sweeps that have not finished, for a reader that copies rows without knowing their type.

use super::{Sweep, markers, stored};
use bytes::Bytes;
use rdb_storage::{StorageError, View};
use rdb_types::collection::{parse_row_key, row_key};
use rdb_types::{GlobalKey, NamespaceId, Timestamp};
use std::collections::BTreeMap;

/// The unfinished sweeps of a namespace, by the owner of their rows.
#[derive(Debug, Default)]
pub struct PendingSweeps(BTreeMap<Bytes, Vec<Sweep>>);

impl PendingSweeps {
    /// Reads the markers.
    ///
    /// # Errors
    /// One is unreadable or corrupt.
    pub fn read(view: &dyn View, namespace: NamespaceId) -> Result<PendingSweeps, StorageError> {
        let mut pending = PendingSweeps::default();
        for found in stored(view, &markers(namespace)) {
            let (key, marker) = found?;
            if let Some(sweep) = Sweep::of_marker(&GlobalKey::new(namespace, &key), &marker)
                && let Some((owner, _)) = parse_row_key(&sweep.keys.start)
            {
                pending.0.entry(owner).or_default().push(sweep);
            }
        }
        Ok(pending)
    }

    /// Whether a sweep will remove the row with this timestamp.
    pub fn removes(&self, owner: &[u8], subkey: &[u8], timestamp: Timestamp) -> bool {
        self.0.get(owner).is_some_and(|sweeps| {
            let key = row_key(owner, subkey);
            sweeps.iter().any(|sweep| timestamp <= sweep.cutoff && sweep.keys.contains(&key))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_storage::{Engine, Family, MemoryEngine, WriteBatch};

    #[test]
    fn a_row_is_removed_only_within_the_range_and_the_cutoff_of_a_marker() {
        let owner = GlobalKey::new(NamespaceId::DEFAULT, b"k");
        let sweep = Sweep::of_subkeys(&owner, &b"b"[..]..&b"d"[..], Timestamp(5));
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::new());
        let key = sweep.marker_key();
        batch.put(Family::Data, key.as_bytes(), sweep.marker(0, None).encode());
        engine.write(&batch).unwrap();
        let pending = PendingSweeps::read(&engine, NamespaceId::DEFAULT).unwrap();
        assert!(pending.removes(b"k", b"b", Timestamp(5)));
        for (owner, subkey, timestamp) in [(b"k", b"b", 6), (b"k", b"d", 5), (b"l", b"b", 5)] {
            assert!(!pending.removes(owner, subkey, Timestamp(timestamp)));
        }
    }
}
