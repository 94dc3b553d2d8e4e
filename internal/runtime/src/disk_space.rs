//! Decides which writes to reject when disk space is low.
//!
//! [`SpaceMonitor`] classifies the local disk, and [`DiskLevels`] tracks the levels of all stores.
//! [`region_has_space`] decides whether a region accepts new data, and [`WriteFilter`] selects the
//! writes that add data. The decisions are pure: `rdb-server` polls the disk and acts on them.
//!
//! # Rules
//!
//! *Available* space is free space plus the reserve file. *R* is `storage.reserve`, capped at a
//! tenth of the file system. The reserve file holds R/4.
//!
//! | Available | Level | Behavior |
//! |---|---|---|
//! | at least R | `Normal` | accepts everything |
//! | below R | `AlmostFull` | rejects client data with `NO_SPACE`; deletes, reads, internal Raft entries and replication continue |
//! | below R/2, or a write ran out of space | `Full` | also rejects replication from stores that still accept data |
//!
//! - To prevent flapping, a store leaves a level only at R/4 above its threshold.
//! - The reserve file is released for deletes and compactions when free space falls below a quarter
//!   of its size or a write runs out of space. It is reallocated once it fits on top of R.
//! - A strong region accepts data while a quorum of its voters is `Normal`. Any other voter counts
//!   as down and catches up later. A leader that is low on space transfers leadership to a voter
//!   that is not. Without such a quorum the region stops growing, and all replicas accept the
//!   entries still in flight.
//! - In an eventual namespace each store decides independently, so another store may accept the
//!   write.
//! - An eventual write is one batch, which can exceed the whole reserve. At any level, a large one
//!   must therefore fit in the available space, on its origin and on each replica.
//!
//! # Invariants
//!
//! - A write rejected here never enters a log. Its outcome is `not_applied`.
//! - Deletes are rejected only while the committer is stalled on a full disk, except a large removal of elements.
//! - Levels are never persisted or written to a replicated log.

use crate::error::{Error, Outcome};
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::{OriginEntry, OriginRun, WriteOp, WriteResult, write_op};
use rdb_storage::Space;
use rdb_types::{Mode, Reason, RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// R is capped at the file system's size divided by this.
const RESERVE_CAP_DIVISOR: u64 = 10;
/// R divided by this is both the size of the reserve file and the hysteresis between levels.
const QUARTER: u64 = 4;
/// Validity of another store's reported level. Stores poll each other every second.
const FRESH: Duration = Duration::from_secs(5);

/// A write that takes at most this much space is not checked, so that ordinary deletes work until the committer stalls.
const SMALL_FOOTPRINT: u64 = 1 << 20;
/// Any eventual write fits in this much available space, so none is decoded to measure it.
const FITS_ANY_BYTES: u64 = 2 << 30;
/// What a stored row takes beyond its key, subkey and value.
const ROW_OVERHEAD_BYTES: usize = 64;

/// The disk space level of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Enough space is available.
    #[default]
    Normal,
    /// Available space is below the reserve. The store rejects new client data.
    AlmostFull,
    /// Less than half of the reserve is left, or a write ran out of space.
    Full,
}

impl Level {
    /// Encodes the level.
    pub fn to_wire(self) -> u32 {
        self as u32
    }

    /// Decodes a level. An unknown one counts as `Full`.
    pub fn from_wire(level: u32) -> Level {
        match level {
            0 => Level::Normal,
            1 => Level::AlmostFull,
            _ => Level::Full,
        }
    }
}

/// The effective reserve R on a file system of this size.
pub fn kept_bytes(reserve_bytes: u64, total_bytes: u64) -> u64 {
    reserve_bytes.min(total_bytes / RESERVE_CAP_DIVISOR)
}

/// The size of the reserve file for a given R.
pub fn held_bytes(kept_bytes: u64) -> u64 {
    kept_bytes / QUARTER
}

/// An action on the reserve file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Leave the file unchanged.
    Keep,
    /// Resize the file to this many bytes.
    Hold(u64),
    /// Release the file.
    GiveUp,
}

/// Derives the disk level from successive measurements.
#[derive(Clone, Copy, Debug, Default)]
pub struct SpaceMonitor {
    level: Level,
}

impl SpaceMonitor {
    /// Returns the level and the reserve file action for a measurement. `stalled` means that a write ran out of space
    /// and is waiting.
    pub fn look(
        &mut self,
        space: Option<Space>,
        held: u64,
        stalled: bool,
        reserve_bytes: u64,
    ) -> (Level, Action) {
        let Some(space) = space else {
            self.level = if stalled { Level::Full } else { Level::Normal };
            return (self.level, Action::Keep);
        };
        let kept = kept_bytes(reserve_bytes, space.total_bytes);
        let (to_hold, more) = (held_bytes(kept), kept / QUARTER);
        let available = space.free_bytes.saturating_add(held);
        // Leaving the current level takes R/4 more than its threshold.
        let below = |limit: u64, already: bool| available < limit + if already { more } else { 0 };
        self.level = if stalled || below(kept / 2, self.level == Level::Full) {
            Level::Full
        } else if below(kept, self.level != Level::Normal) {
            Level::AlmostFull
        } else {
            Level::Normal
        };
        let act = if held > 0 && (stalled || space.free_bytes < held / QUARTER) {
            Action::GiveUp
        } else if self.level == Level::Normal
            && held.abs_diff(to_hold) > to_hold / 8
            && available >= kept + more
        {
            Action::Hold(to_hold)
        } else {
            Action::Keep
        };
        (self.level, act)
    }
}

/// A voter's disk state, as known to the region's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Voter {
    /// The voter has not reported low disk space.
    Normal,
    /// The voter reported `AlmostFull` or `Full`.
    AlmostFull,
    /// The voter does not respond.
    Silent,
}

/// Whether disk space lets a region accept new data: a quorum of its voters is `Normal`. Also true if too few voters
/// respond for any quorum, because space is then not the problem.
pub fn region_has_space(voters: &[Voter]) -> bool {
    let needed = voters.len() / 2 + 1;
    let count = |what| voters.iter().filter(|voter| **voter == what).count();
    let (normal, short) = (count(Voter::Normal), count(Voter::AlmostFull));
    normal >= needed || normal + short < needed
}

/// The disk levels of this store and the other stores.
#[derive(Debug)]
pub struct DiskLevels {
    local: AtomicU8,
    stalled: AtomicBool,
    available_bytes: AtomicU64,
    others: Mutex<BTreeMap<StoreId, (Level, Instant)>>,
}

impl Default for DiskLevels {
    fn default() -> DiskLevels {
        DiskLevels {
            local: AtomicU8::new(Level::Normal as u8),
            stalled: AtomicBool::new(false),
            available_bytes: AtomicU64::new(u64::MAX),
            others: Mutex::default(),
        }
    }
}

impl DiskLevels {
    /// This store's own level.
    pub fn local(&self) -> Level {
        Level::from_wire(u32::from(self.local.load(Ordering::Relaxed)))
    }

    /// Whether the local disk is so full that this store rejects replicated writes, and falls behind.
    pub fn is_paused(&self) -> bool {
        self.stalled() || self.local() == Level::Full
    }

    /// Whether the local disk is too full even for deletes.
    pub fn stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Records the local disk's state. `held` is the size of the reserve file.
    pub fn set_own(&self, level: Level, stalled: bool, space: Option<Space>, held: u64) {
        self.local.store(level as u8, Ordering::Relaxed);
        self.stalled.store(stalled, Ordering::Relaxed);
        let available = space.map_or(u64::MAX, |it| it.free_bytes.saturating_add(held));
        self.available_bytes.store(available, Ordering::Relaxed);
    }

    /// The available space on the local disk, if it is known.
    pub fn available_bytes(&self) -> Option<u64> {
        Some(self.available_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes != u64::MAX)
    }

    /// Whether a client's eventual write fits on the local disk.
    pub fn fits_write(&self, op: &WriteOp) -> bool {
        self.fits(|| {
            let collections = op.collections().unwrap_or_default();
            footprint(op.encoded_len(), collections.iter().map(|it| (it.key.len(), it.rows.len())))
        })
    }

    /// The sequence number of the first entry from another replica that does not fit on the local disk.
    pub fn first_unfit(&self, run: &OriginRun) -> Option<u64> {
        run.entries.iter().find_map(|encoded| {
            let mut sequence = 0;
            let fits = self.fits(|| {
                let entry = OriginEntry::decode(encoded.clone()).unwrap_or_default();
                sequence = entry.sequence;
                footprint(encoded.len(), [(entry.key.len(), entry.elements.len())])
            });
            (!fits).then_some(sequence)
        })
    }

    fn fits(&self, footprint: impl FnOnce() -> u64) -> bool {
        let available = self.available_bytes.load(Ordering::Relaxed);
        // The write queue holds two of the largest writes, and the measurement shows neither yet.
        available >= FITS_ANY_BYTES || footprint() <= SMALL_FOOTPRINT.max(available / 2)
    }

    /// Records the level that another store reported.
    pub fn record_remote(&self, store: StoreId, level: Level) {
        self.others.lock().insert(store, (level, Instant::now()));
    }

    /// Whether any other store recently reported low disk space.
    pub fn any_low_on_space(&self) -> bool {
        let known = self.others.lock();
        let mut known = known.values();
        known.any(|(level, at)| *level != Level::Normal && at.elapsed() < FRESH)
    }

    /// Another store's level, or `Normal` without a recent report.
    pub fn of(&self, store: StoreId) -> Level {
        let known = self.others.lock().get(&store).copied();
        known.filter(|(_, at)| at.elapsed() < FRESH).map_or(Level::Normal, |(level, _)| level)
    }
}

/// The space that an eventual write of `bytes` takes at first. It is in the origin log and in the data, and both are in the
/// journal and in a table. `rows` has the length of each collection's key, which its rows repeat, and their number. Each
/// row may have another in an index.
fn footprint(bytes: usize, rows: impl IntoIterator<Item = (usize, usize)>) -> u64 {
    let rows: usize = rows.into_iter().map(|(key, count)| count * (key + ROW_OVERHEAD_BYTES)).sum();
    4 * (bytes + rows) as u64
}

/// Why writes are rejected for lack of disk space.
#[derive(Clone, Debug)]
pub struct NoSpace {
    /// The error returned to the client.
    pub error: Error,
    /// Whether deletes are rejected too.
    pub deletes: bool,
}

impl NoSpace {
    /// This store rejects new data for eventual namespaces.
    pub fn here(me: StoreId, region: RegionId) -> NoSpace {
        let why = format!(
            "the disk of store {me} is full: free space is below the reserve (storage.reserve), \
             so it rejects new data"
        );
        let next = "Delete unneeded keys (deletes are still accepted) or free space on that disk, and the \
         store resumes automatically; until then, write to another store. Space held by logs \
         returns within seconds, so a retry may be enough";
        NoSpace::new(region, &[me], &why, next, false)
    }

    /// This store lacks the space for one large eventual write.
    pub fn too_large(me: StoreId, region: RegionId) -> NoSpace {
        let why = format!(
            "the disk of store {me} is too full for this write, which needs eight times its stored size in free space"
        );
        NoSpace::new(region, &[me], &why, "Divide the write, or free space on that disk", false)
    }

    /// This store cannot write even deletes.
    pub fn stalled(me: StoreId, region: RegionId) -> NoSpace {
        let why = format!(
            "the disk of store {me} is full, including its reserve, so it rejects all writes"
        );
        let next = "Free space on that disk, and the store resumes automatically within seconds";
        NoSpace::new(region, &[me], &why, next, true)
    }

    /// A strong region rejects new data because the voters in `short` are low on space.
    pub fn in_region(region: RegionId, short: &[StoreId]) -> NoSpace {
        let names: Vec<String> = short.iter().map(StoreId::to_string).collect();
        let (stores, have) = match short {
            [_] => ("store", "has"),
            _ => ("stores", "have"),
        };
        let why = format!(
            "the disks are full: {stores} {} {have} less free space than the reserve \
             (storage.reserve), so region {region} rejects new data",
            names.join(", ")
        );
        let next = "Delete unneeded keys (deletes are still accepted) or free space on those disks, and the \
         region resumes automatically. Space held by logs returns within seconds, so a retry may be \
         enough";
        NoSpace::new(region, short, &why, next, false)
    }

    /// Marks the namespace as eventual, so another store may accept the write.
    pub fn of_eventual(mut self) -> NoSpace {
        self.error = self.error.with("mode", Mode::Eventual);
        self
    }

    fn new(region: RegionId, short: &[StoreId], why: &str, next: &str, deletes: bool) -> NoSpace {
        let outcome = Outcome::NotApplied;
        let message = format!("{why}; {}. {next}", outcome.clause("the write"));
        let stores: Vec<String> = short.iter().map(StoreId::to_string).collect();
        let error = Error::new(Reason::NoSpace, message)
            .with("limit", "storage.reserve")
            .with("region", region)
            .with("stores", stores.join(","))
            .outcome(outcome);
        NoSpace { error, deletes }
    }
}

/// Whether a write adds data. Deletes do not count, although a logged one briefly takes a little space.
pub fn grows(op: &WriteOp) -> bool {
    match op.kind() {
        write_op::Kind::Put | write_op::Kind::CasPut => true,
        write_op::Kind::Delete | write_op::Kind::CasDelete | write_op::Kind::Clear => false,
        write_op::Kind::Upload => op
            .upload()
            .unwrap_or_default()
            .chunks
            .iter()
            .flat_map(|it| &it.rows)
            .any(|row| row.value.is_some()),
        // A transaction's reads are stored with its request id.
        write_op::Kind::Txn | write_op::Kind::Collections => {
            let (txn, collections) =
                (op.txn().unwrap_or_default(), op.collections().unwrap_or_default());
            let headers = collections.iter().filter(|it| it.is_header()).count();
            txn.ops().filter(|op| op.stores() || !op.writes()).count() > headers
                || collections.iter().any(|it| it.may_grow())
        }
    }
}

/// Tracks which writes of a request were rejected for lack of disk space. Each gets its own result,
/// because one message may carry writes from many callers.
#[derive(Debug)]
pub struct WriteFilter {
    refused: Vec<bool>,
    no_space: NoSpace,
}

impl WriteFilter {
    /// Removes the rejected writes, and returns the rest to be written.
    pub fn new(ops: Vec<WriteOp>, no_space: NoSpace) -> (WriteFilter, Vec<WriteOp>) {
        let deletes = no_space.deletes;
        WriteFilter::rejecting(ops, no_space, |op| deletes || grows(op))
    }

    /// Like [`WriteFilter::new`], for the writes that `is_rejected` selects.
    pub fn rejecting(
        ops: Vec<WriteOp>,
        no_space: NoSpace,
        is_rejected: impl Fn(&WriteOp) -> bool,
    ) -> (WriteFilter, Vec<WriteOp>) {
        let refused: Vec<bool> = ops.iter().map(is_rejected).collect();
        let taken = ops
            .into_iter()
            .zip(&refused)
            .filter(|(_, refused)| !**refused)
            .map(|(op, _)| op)
            .collect();
        (WriteFilter { refused, no_space }, taken)
    }

    /// Merges the rejections with the results of the accepted writes, in request order.
    pub fn answers(self, taken: Vec<WriteResult>) -> Vec<WriteResult> {
        let mut taken = taken.into_iter();
        let rejection = self.no_space.error.to_write_result();
        let refused = self.refused.into_iter();
        refused
            .map(|refused| match refused {
                true => rejection.clone(),
                false => taken.next().unwrap_or_default(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests;
