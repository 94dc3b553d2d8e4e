//! Takes [`Checkpoint`]s of a region's eventual namespaces without blocking writes.
//!
//! A checkpoint is the digest of a hypothetical replica that accepts only writes with earlier timestamps, however
//! late they arrive. It forks from this replica at the first later event. It differs only in the keys modified
//! since, and keeps a timestamp and hash for each of them.
//!
//! # Invariants
//!
//! - A checkpoint's digest covers the newest writes within its vector, except those that expire before its time.
//! - A checkpoint may be discarded at any time. Earlier reports of it remain valid.

use super::EventualState;
use crate::checkpoint::{Checkpoint, due_ms};
use foldhash::HashMap;
use rdb_types::key::PREFIX_BYTES;
use rdb_types::{Digest, Dot, Epoch, GlobalKey, NamespaceId, Record, Timestamp};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_128;

/// The most keys tracked per region, which fit a 3 MiB table. Beyond that, checkpoints stop accepting late writes.
const MAX_TRACKED_KEYS: usize = 57_000;

/// A key's version in a checkpoint.
#[derive(Clone, Copy, Default)]
struct KeyVersion {
    timestamp: Timestamp,
    is_live: bool,
    /// Whether the newer timestamp does not decide a merge with this version.
    is_joined: bool,
    /// Empty unless the record is live.
    digest: Digest,
}

impl KeyVersion {
    fn of(global: &GlobalKey, record: &Record, is_live: bool) -> KeyVersion {
        let mut digest = Digest::default();
        if is_live {
            digest.add(&global.as_bytes()[PREFIX_BYTES..], record);
        }
        let is_joined = record.kind.is_collection() || !record.merge_state.is_empty();
        KeyVersion { timestamp: record.timestamp, is_live, is_joined, digest }
    }
}

/// A checkpoint that still accepts late writes.
struct OpenCheckpoint {
    checkpoint: Checkpoint,
    /// Identifies the eventual period.
    last_seal: Epoch,
    /// Whether all records that expire before the checkpoint's time have been removed.
    is_expiry_done: bool,
}

impl OpenCheckpoint {
    fn is_live(&self, record: &Record) -> bool {
        record.is_counted(self.checkpoint.at_ms.saturating_sub(1))
    }

    fn replace(&mut self, existing: &mut KeyVersion, new: KeyVersion) {
        let checkpoint = &mut self.checkpoint;
        checkpoint.digest.replace(existing.digest, new.digest);
        checkpoint.keys =
            (checkpoint.keys + u64::from(new.is_live)).saturating_sub(u64::from(existing.is_live));
        *existing = new;
    }
}

/// A namespace's totals before a late join that its checkpoint follows.
pub(super) struct LateJoin {
    dot: Dot,
    digest: Digest,
    keys: u64,
    unswept_rows: u64,
}

/// The open checkpoints. They pass from batch to batch, and are lost if a batch is not written.
#[derive(Default)]
pub struct Checkpoints {
    /// Their Unix time.
    at_ms: u64,
    open: BTreeMap<NamespaceId, OpenCheckpoint>,
    /// Keyed by a hash of the global key, so that memory use is independent of key length.
    touched: HashMap<u128, KeyVersion>,
}

impl Checkpoints {
    /// Discards all open checkpoints. Call it when data changes in a way that they cannot track.
    pub fn close(&mut self) {
        self.open.clear();
        self.touched.clear();
    }

    /// Called when a batch loads a namespace. Discards the checkpoints if a seal has intervened.
    pub fn enter(&mut self, namespace: NamespaceId, state: &EventualState) {
        let open = self.open.get(&namespace);
        if open.is_some_and(|open| open.last_seal != state.last_seal) {
            self.close();
        }
    }

    /// Called before an event at Unix time `time_ms`. The first event past a checkpoint's time opens that checkpoint.
    pub fn before(&mut self, namespace: NamespaceId, state: &EventualState, time_ms: u64) {
        let at_ms = due_ms(time_ms);
        if at_ms > self.at_ms {
            self.at_ms = at_ms;
            self.close();
        }
        let reached_ms = state.last_timestamp.unix_ms().max(state.expired_through_ms);
        let is_comparable = state.partial.is_empty() && state.unswept_rows == 0;
        if at_ms == self.at_ms && reached_ms < at_ms && is_comparable {
            self.open.entry(namespace).or_insert_with(|| OpenCheckpoint {
                checkpoint: Checkpoint {
                    at_ms,
                    vector: state.vector.clone(),
                    applied_index: 0,
                    digest: state.digest,
                    keys: state.keys,
                },
                last_seal: state.last_seal,
                is_expiry_done: false,
            });
        }
    }

    /// Tracks a write to a key that holds `current`, whichever of them wins. `state` precedes the write.
    pub fn write(
        &mut self,
        global: &GlobalKey,
        state: &EventualState,
        current: Option<&Record>,
        (dot, incoming): (Dot, &Record),
    ) {
        self.before(global.namespace(), state, incoming.timestamp.unix_ms());
        let Some((open, existing)) = self.touch(global, state, current) else {
            return;
        };
        let is_next = open.checkpoint.vector.get(dot.origin) + 1 == dot.sequence;
        if is_next && !existing.is_joined && incoming.timestamp.unix_ms() < open.checkpoint.at_ms {
            open.checkpoint.vector.raise(dot.origin, dot.sequence);
            if incoming.timestamp > existing.timestamp {
                let new = KeyVersion::of(global, incoming, open.is_live(incoming));
                open.replace(existing, new);
            }
        }
    }

    /// Like [`Checkpoints::write`], for a write that joins merge states. The checkpoint can follow a late one only if
    /// the key has not changed since it forked. Otherwise it stays at its vector for that origin.
    pub(super) fn before_join(
        &mut self,
        global: &GlobalKey,
        state: &EventualState,
        current: Option<&Record>,
        (dot, incoming): (Dot, &Record),
    ) -> Option<LateJoin> {
        self.before(global.namespace(), state, incoming.timestamp.unix_ms());
        let open = self.open.get(&global.namespace())?;
        let follows = open.checkpoint.vector.get(dot.origin) + 1 == dot.sequence
            && incoming.timestamp.unix_ms() < open.checkpoint.at_ms
            && current.is_none_or(|record| open.is_live(record) == state.is_live(record))
            && !self.touched.contains_key(&xxh3_128(global.as_bytes()));
        if !follows {
            self.touch(global, state, current);
        }
        let EventualState { digest, keys, unswept_rows, .. } = *state;
        follows.then_some(LateJoin { dot, digest, keys, unswept_rows })
    }

    /// Applies the changes of a late join, which left `joined` at its key.
    pub(super) fn after_join(
        &mut self,
        namespace: NamespaceId,
        before: LateJoin,
        state: &EventualState,
        joined: Option<&Record>,
    ) {
        let Some(open) = self.open.get_mut(&namespace) else {
            return;
        };
        if joined.is_some_and(|record| open.is_live(record) != state.is_live(record))
            || state.unswept_rows != 0
            || before.unswept_rows != 0
        {
            return self.close();
        }
        let checkpoint = &mut open.checkpoint;
        checkpoint.vector.raise(before.dot.origin, before.dot.sequence);
        checkpoint.digest.replace(before.digest, state.digest);
        checkpoint.keys = (checkpoint.keys + state.keys).saturating_sub(before.keys);
    }

    /// Tracks that an origin skipped the sequence numbers from `first` to `last`.
    pub fn skip(&mut self, namespace: NamespaceId, first: Dot, last: u64) {
        if let Some(OpenCheckpoint { checkpoint, .. }) = self.open.get_mut(&namespace)
            && checkpoint.vector.get(first.origin) + 1 >= first.sequence
        {
            checkpoint.vector.raise(first.origin, last);
        }
    }

    /// Called before a record is expired.
    pub(crate) fn expire_records(
        &mut self,
        global: &GlobalKey,
        state: &EventualState,
        record: &Record,
    ) {
        self.touch(global, state, Some(record));
    }

    /// Notes that expiry has reached Unix time `through_ms`. Returns whether that completes a checkpoint.
    pub fn expired_records(&mut self, namespace: NamespaceId, through_ms: u64) -> bool {
        let open = self.open.get_mut(&namespace).filter(|_| through_ms >= self.at_ms);
        open.is_some_and(|open| !std::mem::replace(&mut open.is_expiry_done, true))
    }

    /// The namespace's checkpoint, if it is ready to be reported.
    pub fn of(&self, namespace: NamespaceId) -> Option<&Checkpoint> {
        let open = self.open.get(&namespace)?;
        open.is_expiry_done.then_some(&open.checkpoint)
    }

    /// Saves a key's version before its first change.
    fn touch(
        &mut self,
        global: &GlobalKey,
        state: &EventualState,
        current: Option<&Record>,
    ) -> Option<(&mut OpenCheckpoint, &mut KeyVersion)> {
        if self.touched.len() >= MAX_TRACKED_KEYS {
            self.close();
        }
        let open = self.open.get_mut(&global.namespace())?;
        let hash = xxh3_128(global.as_bytes());
        let existing = self.touched.entry(hash).or_insert_with(|| {
            let Some(current) = current else {
                return KeyVersion::default();
            };
            let mut existing = KeyVersion::of(global, current, state.is_live(current));
            if !open.is_live(current) {
                open.replace(&mut existing, KeyVersion::of(global, current, false));
            }
            existing
        });
        Some((open, existing))
    }
}
