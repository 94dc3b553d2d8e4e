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

/// Keys of a region that are followed at most: what fits a table of 3 MiB. Then late writes are no longer taken in.
const KEYS: usize = 57_000;

/// What stands under a key in a checkpoint.
#[derive(Clone, Copy, Default)]
struct KeyVersion {
    stamp: Timestamp,
    is_live: bool,
    /// Of nothing, unless it is alive.
    digest: Digest,
}

impl KeyVersion {
    fn of(global: &GlobalKey, record: &Record, is_live: bool) -> KeyVersion {
        let mut digest = Digest::default();
        if is_live {
            digest.add(&global.as_bytes()[PREFIX_BYTES..], record);
        }
        KeyVersion { stamp: record.stamp, is_live, digest }
    }
}

/// A checkpoint that takes late writes.
struct Open {
    checkpoint: Checkpoint,
    /// Of which eventual time.
    last_seal: Epoch,
    /// All that expires before it was taken out.
    is_buried: bool,
}

impl Open {
    fn is_live(&self, record: &Record) -> bool {
        !record.tombstone
            && (record.expires_at_ms == 0 || record.expires_at_ms >= self.checkpoint.at_ms)
    }

    fn replace(&mut self, standing: &mut KeyVersion, new: KeyVersion) {
        let checkpoint = &mut self.checkpoint;
        checkpoint.digest.replace(standing.digest, new.digest);
        checkpoint.keys =
            (checkpoint.keys + u64::from(new.is_live)).saturating_sub(u64::from(standing.is_live));
        *standing = new;
    }
}

/// The checkpoints that are being taken. Goes from batch to batch, and is lost with one that is not written.
#[derive(Default)]
pub struct Checkpoints {
    /// Their time (Unix).
    at_ms: u64,
    open: BTreeMap<NamespaceId, Open>,
    /// By a hash of the global key, so that long keys take no more room.
    touched: HashMap<u128, KeyVersion>,
}

impl Checkpoints {
    /// Lets go of all: data changes in a way that is not followed.
    pub fn close(&mut self) {
        self.open.clear();
        self.touched.clear();
    }

    /// A batch takes a namespace up: a seal may have come between.
    pub fn enter(&mut self, namespace: NamespaceId, state: &EventualState) {
        let open = self.open.get(&namespace);
        if open.is_some_and(|open| open.last_seal != state.last_seal) {
            self.close();
        }
    }

    /// Something of this time (Unix) is about to happen to a namespace: the first thing beyond a checkpoint's time begins it.
    pub fn before(&mut self, namespace: NamespaceId, state: &EventualState, time_ms: u64) {
        let at_ms = due_ms(time_ms);
        if at_ms > self.at_ms {
            self.at_ms = at_ms;
            self.close();
        }
        let reached_ms = state.last_stamp.unix_ms().max(state.expired_through_ms);
        if at_ms == self.at_ms && reached_ms < at_ms && state.partial.is_empty() {
            self.open.entry(namespace).or_insert_with(|| Open {
                checkpoint: Checkpoint {
                    at_ms,
                    vector: state.vector.clone(),
                    applied_index: 0,
                    digest: state.digest,
                    keys: state.keys,
                },
                last_seal: state.last_seal,
                is_buried: false,
            });
        }
    }

    /// A write comes to a key under which `current` stands, whichever of them wins. `state` is as before it.
    pub fn write(
        &mut self,
        global: &GlobalKey,
        state: &EventualState,
        current: Option<&Record>,
        (dot, incoming): (Dot, &Record),
    ) {
        self.before(global.namespace(), state, incoming.stamp.unix_ms());
        let Some((open, standing)) = self.touch(global, state, current) else {
            return;
        };
        let is_next = open.checkpoint.vector.get(dot.origin) + 1 == dot.sequence;
        if is_next && incoming.stamp.unix_ms() < open.checkpoint.at_ms {
            open.checkpoint.vector.raise(dot.origin, dot.sequence);
            if incoming.stamp > standing.stamp {
                let new = KeyVersion::of(global, incoming, open.is_live(incoming));
                open.replace(standing, new);
            }
        }
    }

    /// Numbers of an origin from `first` to `last` were skipped.
    pub fn skip(&mut self, namespace: NamespaceId, first: Dot, last: u64) {
        if let Some(Open { checkpoint, .. }) = self.open.get_mut(&namespace)
            && checkpoint.vector.get(first.origin) + 1 >= first.sequence
        {
            checkpoint.vector.raise(first.origin, last);
        }
    }

    /// A record is about to be buried.
    pub(crate) fn bury(&mut self, global: &GlobalKey, state: &EventualState, record: &Record) {
        self.touch(global, state, Some(record));
    }

    /// All that expires up to this time (Unix) is buried. Answers whether that completes a checkpoint.
    pub fn buried(&mut self, namespace: NamespaceId, through_ms: u64) -> bool {
        let open = self.open.get_mut(&namespace).filter(|_| through_ms >= self.at_ms);
        open.is_some_and(|open| !std::mem::replace(&mut open.is_buried, true))
    }

    /// What can be told of a namespace now.
    pub fn of(&self, namespace: NamespaceId) -> Option<&Checkpoint> {
        let open = self.open.get(&namespace)?;
        open.is_buried.then_some(&open.checkpoint)
    }

    /// Keeps what stands under a key, before it changes for the first time.
    fn touch(
        &mut self,
        global: &GlobalKey,
        state: &EventualState,
        current: Option<&Record>,
    ) -> Option<(&mut Open, &mut KeyVersion)> {
        if self.touched.len() >= KEYS {
            self.close();
        }
        let open = self.open.get_mut(&global.namespace())?;
        let hash = xxh3_128(global.as_bytes());
        let standing = self.touched.entry(hash).or_insert_with(|| {
            let Some(current) = current else {
                return KeyVersion::default();
            };
            let mut standing = KeyVersion::of(global, current, state.is_live(current));
            if !open.is_live(current) {
                open.replace(&mut standing, KeyVersion::of(global, current, false));
            }
            standing
        });
        Some((open, standing))
    }
}
