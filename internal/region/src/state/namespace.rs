//! A namespace's state within one region, and its stored row.

use crate::members::{stores_from_wire, stores_to_wire};
use bytes::Bytes;
use rdb_proto::convert;
use rdb_proto::raft;
use rdb_types::{Digest, Epoch, Mode, Record, StoreId, Timestamp, VersionVector};
use std::collections::BTreeSet;

/// A namespace within a region.
#[derive(Clone, Debug, PartialEq)]
pub struct NamespaceState {
    /// The namespace's mode in this region.
    pub mode: Mode,
    /// Incremented by every step of a mode switch.
    pub epoch: Epoch,
    /// Digest of the live records in this region.
    pub digest: Digest,
    /// Number of records.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// Number of collections. `None` if the namespace never had one, so that keys under the rows' prefix are a user's.
    pub collections: Option<u64>,
    /// The highest switch attempt that the region has seen. Steps of lower attempts have no effect.
    pub attempt: u64,
    /// Set during a seal. The namespace is then eventual, but accepts no writes.
    pub sealing: Option<Sealing>,
    /// The fences of the latest seals, oldest first.
    pub fences: Vec<Fence>,
    /// Tombstones, and strings that expire up to this Unix time, are left over from an eventual period. They count as
    /// absent even if they are still on disk.
    pub expired_through_ms: u64,
    /// Why the last seal was aborted. Empty if none was aborted since the last mode change.
    pub last_abort: String,
    /// The last epoch in which a record may have been removed without leaving a tombstone or removal marker.
    pub removed_in: Epoch,
    /// Number of removal markers, kept while quarantined writes exist or may still arrive. `None` if no markers are
    /// kept.
    pub removals_noted: Option<u64>,
    /// Whether the markers cover elements too. Releases up to 0.4.0 marked only keys.
    pub marks_elements: bool,
    /// The size of the list of quarantined writes.
    pub quarantined: Quarantine,
    /// The log position just after the last record change, as the entry's index and its number of changes. Watches use
    /// it to resume after a restart. `None` if an older build wrote the row.
    pub changed: Option<(u64, u32)>,
    /// The last restore from a backup.
    pub restore: Option<raft::RestoreRow>,
    /// Set if a store was retired during this eventual period, which must therefore end with a seal: the stores that the
    /// seal may leave out.
    pub fence_due: Option<BTreeSet<StoreId>>,
    /// Every seal after the one of this epoch included all replicas, so it quarantined nothing. `None` if the last did not.
    pub complete_since: Option<Epoch>,
    /// The range of keys, if this is a shard.
    pub shard: Option<raft::Shard>,
    /// The split that the replicas of the shard are preparing.
    pub pending_split: Option<raft::PendingSplit>,
    /// The region id of the last split that was cancelled.
    pub cancelled_child: u64,
    /// The request to close the shard, which the next seal decides.
    pub closing: Option<Box<raft::CloseShard>>,
    /// Set once the shard has closed for a merge. It then ends at its start.
    pub closed: Option<Box<raft::ClosedShard>>,
    /// The uploads of large writes; see [`crate::deferred`].
    pub deferred: Vec<raft::DeferredRows>,
    /// The revision that last deleted all keys at once, or 0.
    pub cleared_revision: u64,
    /// Rows of an earlier generation are not served; see [`crate::meta::loads`].
    pub generation: u32,
}

/// Size accounting for the bounded, replicated list of quarantined writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quarantine {
    /// Number of writes in the list.
    pub rows: u64,
    /// Total size of those writes.
    pub bytes: u64,
    /// Number of writes evicted because the list was full.
    pub dropped: u64,
    /// Whether the list may hold [copied](crate::eventual::conflicts::is_copy) or restored conflicts.
    pub has_copies: bool,
}

/// A seal in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealing {
    /// The replicas whose promises the seal requires.
    pub participants: BTreeSet<StoreId>,
}

/// The final state of an eventual period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    /// The epoch that the seal began.
    pub epoch: Epoch,
    /// The seal includes exactly the writes up to this vector.
    pub vector: VersionVector,
}

impl Fence {
    /// The form in rows and reports.
    pub fn to_wire(&self) -> raft::Fence {
        raft::Fence { epoch: self.epoch.0, vector: convert::vector_to_wire(&self.vector) }
    }
}

/// Number of fences retained for sessions that were idle during a seal.
pub const FENCES_KEPT: usize = 8;

impl NamespaceState {
    /// A newly installed namespace, starting at the first epoch assigned to its name.
    pub fn installed(mode: Mode, first_epoch: u64) -> NamespaceState {
        NamespaceState { epoch: Epoch(first_epoch).max(Epoch::FIRST), ..NamespaceState::new(mode) }
    }

    /// A namespace whose name was never used before.
    pub fn new(mode: Mode) -> NamespaceState {
        NamespaceState {
            mode,
            epoch: Epoch::FIRST,
            digest: Digest::default(),
            keys: 0,
            bytes: 0,
            collections: None,
            attempt: 0,
            sealing: None,
            fences: Vec::new(),
            expired_through_ms: 0,
            last_abort: String::new(),
            removed_in: Epoch(0),
            removals_noted: None,
            marks_elements: false,
            quarantined: Quarantine::default(),
            changed: Some((1, 0)),
            restore: None,
            fence_due: None,
            complete_since: None,
            shard: None,
            pending_split: None,
            cancelled_child: 0,
            closing: None,
            closed: None,
            deferred: Vec::new(),
            cleared_revision: 0,
            generation: 0,
        }
    }

    /// Whether a restore in place has finished, and was not an abort.
    pub fn is_restored(&self) -> bool {
        !self.is_restoring() && self.restore.as_ref().is_some_and(|it| it.source != 0)
    }

    /// Whether a load is filling the namespace, so that its collections may be incomplete.
    pub fn is_restoring(&self) -> bool {
        let restore = self.restore.as_ref();
        restore.is_some_and(|restore| restore.phase() != raft::restore_row::Phase::Finished)
    }

    /// The epoch of the last seal, or 0 if there was none. Two non-strong replicas that agree on it are in the same
    /// eventual period.
    pub fn last_seal(&self) -> Epoch {
        self.fences.last().map_or(Epoch(0), |fence| fence.epoch)
    }

    /// The last epoch of the period that the last seal ended.
    pub(crate) fn before_last_seal(&self) -> Epoch {
        Epoch(self.last_seal().0.saturating_sub(1))
    }

    /// Whether a key may have been written since the seal that excluded a write with this epoch and timestamp, or by a
    /// newer concurrent write.
    ///
    /// `existing` is the key's current record. `removed` is the epoch and timestamp of its removal, if known. In an
    /// eventual namespace, `removed_through` covers the writes that garbage-collected tombstones may have hidden.
    pub fn is_touched_since(
        &self,
        (epoch, timestamp): (Epoch, Timestamp),
        existing: Option<&Record>,
        removed: Option<(Epoch, Timestamp)>,
        removed_through: &VersionVector,
    ) -> bool {
        let seal = self.fences.iter().find(|fence| fence.epoch > epoch);
        // If the seal's fence is no longer retained, assume the earliest possible epoch.
        let seal = seal.map_or(Epoch(epoch.0 + 1), |fence| fence.epoch);
        // An older write of the same period has already lost to this one.
        let is_newer = |(write_epoch, written_at): (Epoch, Timestamp)| {
            write_epoch >= seal || written_at > timestamp
        };
        let Some(record) = existing else {
            // An eventual period starts with `removed_through` equal to the previous fence: nothing beyond it is
            // removed yet.
            let fence = self.fences.last().map(|fence| &fence.vector);
            let dropped = self.mode == Mode::Eventual && fence != Some(removed_through);
            return dropped || self.removed_in >= seal || removed.is_some_and(is_newer);
        };
        is_newer((record.epoch, record.timestamp))
    }

    /// Whether the record is live in a strong namespace, both for the digest and for reads.
    pub fn counts(&self, record: &Record) -> bool {
        record.is_counted(self.expired_through_ms)
    }

    /// The stored form.
    pub(crate) fn to_row(&self) -> raft::RegionNamespaceRow {
        raft::RegionNamespaceRow {
            mode: convert::mode_to_wire(self.mode),
            epoch: self.epoch.0,
            digest: Bytes::copy_from_slice(&self.digest.to_bytes()),
            keys: self.keys,
            bytes: self.bytes,
            collections: self.collections,
            attempt: self.attempt,
            sealing: self.sealing.as_ref().map(|sealing| raft::Sealing {
                participants: stores_to_wire(&sealing.participants),
            }),
            fences: self.fences.iter().map(Fence::to_wire).collect(),
            expired_through_ms: self.expired_through_ms,
            last_abort: self.last_abort.clone(),
            dropped: false,
            removed_in: self.removed_in.0,
            removals_noted: self.removals_noted,
            marks_elements: self.marks_elements,
            quarantined_rows: self.quarantined.rows,
            quarantined_bytes: self.quarantined.bytes,
            quarantined_dropped: self.quarantined.dropped,
            has_copied_conflicts: self.quarantined.has_copies,
            changed_index: self.changed.map_or(0, |(index, _)| index),
            changed_next: self.changed.map_or(0, |(_, next)| next),
            restore: self.restore.clone(),
            fence_due: self
                .fence_due
                .as_ref()
                .map(|missing| raft::FenceDue { accept_missing: stores_to_wire(missing) }),
            complete_since: self.complete_since.map(|epoch| epoch.0),
            split: None,
            shard: self.shard.clone(),
            pending_split: self.pending_split.clone(),
            cancelled_child: self.cancelled_child,
            closing: self.closing.as_deref().cloned(),
            closed: self.closed.as_deref().cloned(),
            deferred: self.deferred.clone(),
            cleared_revision: self.cleared_revision,
            generation: self.generation,
        }
    }

    /// Decodes the stored form. Returns `None` if it is invalid.
    pub fn from_row(row: &raft::RegionNamespaceRow) -> Option<NamespaceState> {
        let sealing = match &row.sealing {
            None => None,
            Some(sealing) => {
                Some(Sealing { participants: stores_from_wire(&sealing.participants)? })
            }
        };
        let fences = row.fences.iter().map(|fence| {
            Some(Fence { epoch: Epoch(fence.epoch), vector: convert::vector(&fence.vector)? })
        });
        Some(NamespaceState {
            mode: convert::mode(row.mode)?,
            epoch: Epoch(row.epoch),
            digest: Digest::from_bytes(&row.digest)?,
            keys: row.keys,
            bytes: row.bytes,
            collections: row.collections,
            attempt: row.attempt,
            sealing,
            fences: fences.collect::<Option<_>>()?,
            expired_through_ms: row.expired_through_ms,
            last_abort: row.last_abort.clone(),
            removed_in: Epoch(row.removed_in),
            removals_noted: row.removals_noted,
            marks_elements: row.marks_elements,
            quarantined: Quarantine {
                rows: row.quarantined_rows,
                bytes: row.quarantined_bytes,
                dropped: row.quarantined_dropped,
                has_copies: row.has_copied_conflicts,
            },
            changed: (row.changed_index > 0).then_some((row.changed_index, row.changed_next)),
            restore: row.restore.clone(),
            complete_since: row.complete_since.map(Epoch),
            shard: row.shard.clone(),
            pending_split: row.pending_split.clone(),
            cancelled_child: row.cancelled_child,
            closing: row.closing.clone().map(Box::new),
            closed: row.closed.clone().map(Box::new),
            deferred: row.deferred.clone(),
            cleared_revision: row.cleared_revision,
            generation: row.generation,
            fence_due: match &row.fence_due {
                Some(due) => Some(stores_from_wire(&due.accept_missing)?),
                None => None,
            },
        })
    }
}
