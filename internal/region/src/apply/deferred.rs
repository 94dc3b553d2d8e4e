//! Stores, commits and places [deferred rows](crate::deferred).

use super::{Applier, unknown_to_this_build};
use crate::deferred::{self, Deferred, is_committed, put_bytes};
use crate::layout;
use crate::txn::Commit;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{CollectionWrite, DeferredRows, WriteOp};
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, KeyRange, StorageError};
use rdb_types::{NamespaceId, Timestamp};

/// An upload is deleted this long after its last part. Like the next limits, this is part of the wire version.
const UPLOAD_TIMEOUT_MS: u64 = 60_000;
/// A tick places chunks until it has spent this much. A row costs one unit, and one more for each `BYTES_PER_UNIT`.
const TICK_BUDGET: usize = 1024;
const BYTES_PER_UNIT: usize = 2048;
/// The longest `DeferredRows.start`.
const START_BYTES: usize = 64;

impl Applier<'_> {
    pub(super) fn deferred(&self, namespace: NamespaceId) -> &[DeferredRows] {
        self.state.namespaces.get(&namespace).map_or(&[], |state| &state.deferred)
    }

    /// Stores an upload's state, or removes it if no chunk is left.
    fn save_deferred(&mut self, namespace: NamespaceId, rows: DeferredRows) {
        if let Some(state) = self.state.namespaces.get_mut(&namespace) {
            state.deferred.retain(|it| it.id != rows.id);
            state.deferred.extend((rows.chunks > 0).then_some(rows));
            self.touched.insert(namespace);
        }
    }

    /// Stores a part of an upload. One that is repeated or out of order has no effect.
    pub(super) fn upload(&mut self, op: &WriteOp, now: Timestamp) -> Result<(), StorageError> {
        let part = op.upload().ok_or_else(|| unknown_to_this_build("upload"))?;
        let (region, namespace) = (self.state.home(), NamespaceId(op.namespace_id));
        // The state must not keep the whole entry in memory.
        let new = || DeferredRows {
            id: part.id,
            key: Bytes::copy_from_slice(&op.key),
            ..DeferredRows::default()
        };
        let mut rows = self
            .deferred(namespace)
            .iter()
            .find(|it| it.id == part.id)
            .cloned()
            .unwrap_or_else(new);
        if is_committed(&rows) || rows.chunks != part.first_chunk {
            return Ok(());
        }
        for chunk in &part.chunks {
            let last = chunk.rows.last().ok_or_else(|| unknown_to_this_build("chunk"))?;
            let (key, stored) =
                (layout::chunk(region, namespace, part.id, &last.subkey), chunk.encode_to_vec());
            self.batch.put(Family::Expiry, &key, &stored);
            self.fresh_chunks.insert(key, Some(stored.into()));
            rows.chunks += 1;
            rows.bytes += put_bytes(&op.key, &chunk.rows);
        }
        self.save_deferred(
            namespace,
            DeferredRows { expires_at_ms: now.unix_ms() + UPLOAD_TIMEOUT_MS, ..rows },
        );
        Ok(())
    }

    /// The complete upload that a write would commit.
    pub(super) fn upload_of(
        &self,
        namespace: NamespaceId,
        written: &CollectionWrite,
    ) -> Option<&DeferredRows> {
        let rows = self.deferred(namespace).iter().find(|it| it.id == written.upload_id)?;
        (!is_committed(rows) && rows.chunks == written.uploaded_chunks).then_some(rows)
    }

    /// Places the chunks that cover a write's rows and discarded ranges, and commits its own upload.
    pub(super) fn settle_deferred(
        &mut self,
        namespace: NamespaceId,
        written: &CollectionWrite,
        commit: Commit,
    ) -> Result<(), StorageError> {
        if let Some(rows) = self.upload_of(namespace, written).cloned() {
            self.place(namespace, &written.key, &KeyRange::all(), usize::MAX)?;
            assert!(
                deferred::of_key(self.deferred(namespace), &written.key).is_none(),
                "a key has one committed upload"
            );
            let (timestamp, revision, epoch) =
                (commit.timestamp.0, commit.revision, commit.epoch.0);
            self.save_deferred(
                namespace,
                DeferredRows { timestamp, revision, epoch, expires_at_ms: 0, ..rows },
            );
        } else if deferred::of_key(self.deferred(namespace), &written.key).is_some() {
            let rows =
                written.rows.iter().map(|it| (&it.subkey, layout::eventual::key_after(&it.subkey)));
            for (start, end) in
                written.discarded.iter().map(|it| (&it.start, it.end.clone())).chain(rows)
            {
                self.place(
                    namespace,
                    &written.key,
                    &KeyRange::new(start.clone(), end),
                    usize::MAX,
                )?;
            }
        }
        Ok(())
    }

    /// Deletes uploads without placing their rows.
    pub(super) fn drop_deferred(
        &mut self,
        namespace: NamespaceId,
        is_dropped: impl Fn(&DeferredRows) -> bool,
    ) {
        for rows in
            Vec::from_iter(self.deferred(namespace).iter().filter(|it| is_dropped(it)).cloned())
        {
            let keys =
                Deferred { region: self.state.home(), namespace, rows: &rows }.keys_from(&[]);
            layout::ranges::delete(&mut self.batch, [(Family::Expiry, keys)]);
            self.save_deferred(namespace, DeferredRows { chunks: 0, ..rows });
        }
    }

    /// Does a tick's work. The collections of a namespace take turns, because saving one moves it to the end.
    pub(super) fn tick_deferred(&mut self, now: Timestamp) -> Result<(), StorageError> {
        let busy = self.state.namespaces.iter().filter(|(_, state)| !state.deferred.is_empty());
        let busy = Vec::from_iter(busy.map(|(namespace, _)| *namespace));
        for &namespace in &busy {
            self.drop_deferred(namespace, |it| {
                !is_committed(it) && it.expires_at_ms <= now.unix_ms()
            });
            self.place_any(namespace, threshold(TICK_BUDGET).div_ceil(busy.len()))?;
        }
        Ok(())
    }

    /// Leaves the namespace without chunks, however long that takes.
    pub(super) fn finish_deferred(&mut self, namespace: NamespaceId) -> Result<(), StorageError> {
        self.drop_deferred(namespace, |it| !is_committed(it));
        self.place_any(namespace, usize::MAX)
    }

    fn place_any(&mut self, namespace: NamespaceId, mut budget: usize) -> Result<(), StorageError> {
        while budget > 0
            && let Some(rows) = self.deferred(namespace).iter().find(|it| is_committed(it))
        {
            budget = self.place(namespace, &rows.key.clone(), &KeyRange::all(), budget)?;
        }
        Ok(())
    }

    /// Turns the committed chunks that overlap a range into rows. Returns the rest of the budget.
    fn place(
        &mut self,
        namespace: NamespaceId,
        owner: &[u8],
        subkeys: &KeyRange,
        mut budget: usize,
    ) -> Result<usize, StorageError> {
        let Some(before) = deferred::of_key(self.deferred(namespace), owner).cloned() else {
            return Ok(budget);
        };
        let deferred = Deferred { region: self.state.home(), namespace, rows: &before };
        let (mut keys, mut after) = (deferred.keys_from(&subkeys.start), before.clone());
        while budget > 0 && after.chunks > 0 && !deferred.excludes(subkeys) {
            let is_first = subkeys.start <= before.start;
            let (key, rows) = match self.first_chunk(&keys)? {
                Some((key, stored)) => (key, deferred::decode(stored)?),
                None if is_first => {
                    return Err(StorageError::corruption("deferred rows", "a chunk is missing"));
                }
                None => break,
            };
            if rows.first().zip(subkeys.end.as_ref()).is_some_and(|(row, end)| row.subkey >= end) {
                break;
            }
            if let Some(last) = rows.last().filter(|_| is_first) {
                after.start =
                    Bytes::copy_from_slice(&last.subkey[..last.subkey.len().min(START_BYTES)]);
            }
            after.bytes = after.bytes.saturating_sub(put_bytes(owner, &rows));
            for row in rows {
                budget = budget.saturating_sub(1 + row.encoded_len() / BYTES_PER_UNIT);
                let new = deferred.record(&row);
                self.write_row(namespace, (owner, &row.subkey), new)?;
            }
            (keys.start, after.chunks) = (layout::eventual::key_after(&key), after.chunks - 1);
            self.batch.delete(Family::Expiry, &key);
            self.fresh_chunks.insert(key, None);
        }
        self.save_deferred(namespace, after);
        Ok(budget)
    }

    /// The first chunk in a range, with the changes of this batch.
    fn first_chunk(&self, keys: &KeyRange) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let mut stored = self.view.scan(Family::Expiry, keys, false);
        let stored = stored
            .find(|it| !it.as_ref().is_ok_and(|(key, _)| self.fresh_chunks.contains_key(key)))
            .transpose()?;
        let is_earlier = |key: &Bytes| {
            keys.contains(key) && stored.as_ref().is_none_or(|(first, _)| key < first)
        };
        let mut fresh =
            self.fresh_chunks.range(keys.start.clone()..).take_while(|(key, _)| is_earlier(key));
        Ok(fresh.find_map(|(key, chunk)| Some((key.clone(), chunk.clone()?))).or(stored))
    }
}
