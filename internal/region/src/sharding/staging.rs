//! Runs a replica's [`Stage`] beside its writers, and tells it which rows they change.
//!
//! The stage is in memory. A restart or a snapshot loses it, and the copy starts over.
//!
//! # Invariants
//!
//! - While a split is pending, each writer reports a batch after writing it, and before it releases the owner lock.
//! - Whatever ends a pending split holds [`Staging::lock`], so that no slice is written afterwards.

use super::stage::{SLICE_ROWS, Stage, Totals};
use crate::eventual::EventualState;
use crate::layout::home;
use crate::state::Summary;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rdb_proto::raft::{PendingSplit, RegionDescriptor};
use rdb_runtime::tasks;
use rdb_storage::{Committer, Durability, Engine, Family, Op, StorageError, WriteBatch};
use rdb_types::NamespaceId;
use rdb_types::collection::PREFIX;
use rdb_types::key::PREFIX_BYTES;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::MutexGuard;

/// With more changed rows than this, the copy starts over.
const MAX_CHANGED_BYTES: usize = 64 << 20;
/// The memory of a changed row, beyond its key.
const ROW_OVERHEAD_BYTES: usize = 64;

/// The rows of a batch that a pending split may have to copy.
#[derive(Default)]
pub struct Changed(Vec<(Family, Bytes)>);

#[derive(Default)]
struct Backlog {
    rows: BTreeSet<(Family, Bytes)>,
    bytes: usize,
    has_overflowed: bool,
}

/// A replica's preparation of a split.
#[derive(Default)]
pub struct Staging {
    stage: tokio::sync::Mutex<Option<Stage>>,
    backlog: Mutex<Backlog>,
    is_ready: AtomicBool,
}

/// Exclusive access to the stage.
pub(crate) struct Locked<'a> {
    staging: &'a Staging,
    descriptor: &'a RegionDescriptor,
    summary: &'a RwLock<Summary>,
    stage: MutexGuard<'a, Option<Stage>>,
}

impl Staging {
    /// Whether a split would have little left to copy.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Relaxed)
    }

    /// Reports the rows of a batch that has been written.
    pub fn record(&self, changed: Changed) {
        if changed.0.is_empty() {
            return;
        }
        let backlog = &mut *self.backlog.lock();
        for row in changed.0 {
            let bytes = row.1.len() + ROW_OVERHEAD_BYTES;
            backlog.bytes += if backlog.rows.insert(row) { bytes } else { 0 };
        }
        if backlog.bytes > MAX_CHANGED_BYTES {
            *backlog = Backlog { has_overflowed: true, ..Backlog::default() };
            self.is_ready.store(false, Ordering::Relaxed);
        }
    }

    /// Takes some changed rows. Returns `None` if others were forgotten.
    fn take(&self) -> Option<Vec<(Family, Bytes)>> {
        let backlog = &mut *self.backlog.lock();
        let rows = Vec::from_iter((0..2 * SLICE_ROWS).map_while(|_| backlog.rows.pop_first()));
        backlog.bytes -= rows.iter().map(|row| row.1.len() + ROW_OVERHEAD_BYTES).sum::<usize>();
        (!backlog.has_overflowed).then_some(rows)
    }

    fn has_more_than(&self, rows: usize) -> bool {
        let backlog = self.backlog.lock();
        backlog.rows.len() > rows || backlog.has_overflowed
    }

    pub(crate) async fn lock<'a>(
        &'a self,
        descriptor: &'a RegionDescriptor,
        summary: &'a RwLock<Summary>,
    ) -> Locked<'a> {
        Locked { staging: self, descriptor, summary, stage: self.stage.lock().await }
    }
}

impl Summary {
    /// The shard that has a pending split. It is alone in its region.
    pub(crate) fn pending_split(&self) -> Option<(NamespaceId, PendingSplit)> {
        let (id, state) = self.namespaces.first_key_value()?;
        let is_usable = !self.is_closed && self.installs.is_multiple_of(2);
        Some((*id, state.pending_split.clone().filter(|_| is_usable)?))
    }
}

impl Changed {
    pub(crate) fn of(batch: &WriteBatch, split: &PendingSplit) -> Changed {
        let changed = batch.ops().filter_map(|op| {
            let (Op::Put { family, key, .. } | Op::Delete { family, key }) = op else {
                return None;
            };
            let user_key = key.get(PREFIX_BYTES..)?;
            let is_moving = *user_key >= *split.key || user_key.starts_with(PREFIX);
            let is_wanted = family == Family::RequestIds || (family == Family::Data && is_moving);
            is_wanted.then(|| (family, Bytes::copy_from_slice(key)))
        });
        Changed(changed.collect())
    }
}

impl Locked<'_> {
    fn pending_split(&self) -> Option<(NamespaceId, PendingSplit)> {
        self.summary.read().pending_split()
    }

    /// Copies a slice of a pending split. Returns whether more is due at once. `owner` is the writers' lock.
    pub(crate) async fn advance(
        &mut self,
        engine: &Arc<dyn Engine>,
        committer: &Committer,
        owner: &tokio::sync::Mutex<()>,
    ) -> Result<bool, StorageError> {
        let Some((namespace, _)) = self.pending_split() else { return Ok(false) };
        if self.stage.is_none() {
            // A writer that has not seen the split may still be writing.
            drop(owner.lock().await);
        }
        let local = EventualState::load(home(self.descriptor), namespace, engine.as_ref())?;
        let totals = self.step(engine, committer, local.expired_through_ms).await?;
        let is_ready = totals.is_some() && !self.staging.has_more_than(SLICE_ROWS);
        self.staging.is_ready.store(is_ready, Ordering::Relaxed);
        Ok(!is_ready)
    }

    /// Forgets the copy. The caller deletes its rows, or gives them to the child.
    pub(crate) fn reset(&mut self) {
        *self.stage = None;
        *self.staging.backlog.lock() = Backlog::default();
        self.staging.is_ready.store(false, Ordering::Relaxed);
    }

    /// Completes the copy. Nothing may write the parent meanwhile. Returns `None` if the replica is closed.
    pub(crate) async fn finish(
        &mut self,
        engine: &Arc<dyn Engine>,
        committer: &Committer,
        expired_through_ms: u64,
    ) -> Result<Option<Totals>, StorageError> {
        self.stage.take_if(|stage| stage.expired_through_ms > expired_through_ms);
        while self.pending_split().is_some() {
            let totals = self.step(engine, committer, expired_through_ms).await?;
            if totals.is_some() && !self.staging.has_more_than(0) {
                self.reset();
                return Ok(totals);
            }
        }
        Ok(None)
    }

    /// Writes one batch. Returns the totals if only changed rows are left to copy. An error or a cancellation loses the stage.
    async fn step(
        &mut self,
        engine: &Arc<dyn Engine>,
        committer: &Committer,
        expired_through_ms: u64,
    ) -> Result<Option<Totals>, StorageError> {
        let view = engine.clone();
        let is_expiring =
            self.stage.as_ref().is_some_and(|it| it.expired_through_ms < expired_through_ms);
        let changed = if is_expiring { Some(Vec::new()) } else { self.staging.take() };
        let (stage, batch) = match (self.stage.take(), changed) {
            (Some(mut stage), Some(changed)) => {
                let work = move || {
                    let batch = match is_expiring {
                        true => stage.expire(view.as_ref(), expired_through_ms),
                        false => stage.advance(view.as_ref(), changed),
                    };
                    batch.map(|batch| (stage, batch))
                };
                let failed = |error: std::io::Error| StorageError::Internal {
                    doing: "preparing a split",
                    detail: error.to_string().into(),
                };
                tasks::blocking(work).await.map_err(failed)??
            }
            _ => {
                self.reset();
                let Some((namespace, split)) = self.pending_split() else { return Ok(None) };
                let ids = self.summary.read().ids;
                Stage::begin(view.as_ref(), (self.descriptor, namespace), ids, split)?
            }
        };
        if !batch.is_empty() {
            committer.commit(batch, Durability::Written).await?;
        }
        let is_complete = stage.is_complete() && stage.expired_through_ms >= expired_through_ms;
        let totals = self.stage.insert(stage).totals;
        Ok(is_complete.then_some(totals))
    }
}
