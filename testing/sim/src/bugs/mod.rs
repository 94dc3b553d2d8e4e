//! Planted bugs, each of which breaks one rule to verify that the invariants detect it.
//!
//! Adapters inject the bugs into the storage engine (`engine`), the network (`wire`) and crashed disks (`crash`).
//! Bugs in eventual namespaces are in `eventual`. Bugs in mode switches are in `switching`, `promises` and `votes`.
//! Bugs in membership changes are in `members`, those in Redis jobs in `collections`, and those in merging types in
//! `merging`. Those in `journal` alter its files; all others run without a journal. The server has no hooks for them.
//!
//! Invariant: if no bug is selected, every adapter passes its input through unchanged.

mod collections;
mod crash;
mod engine;
mod eventual;
mod journal;
mod members;
mod merging;
mod needs;
pub(crate) mod placement;
mod promises;
mod switching;
pub(crate) mod tcp;
mod votes;
mod wire;

use crate::network::Tap;
use parking_lot::Mutex;
use rdb_storage::journal::simulated::Image;
use rdb_storage::{Engine, MemoryEngine, WriteBatch};
use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Bug {
    /// A sync returns before anything is durable.
    AcknowledgeBeforeSync,
    /// A vote never reaches the disk.
    VoteNotPersisted,
    /// A follower's linearizable read does not ask the leader.
    ReadIndexSkipped,
    /// A follower's read gets the index of the round before its own.
    ReadIndexReused,
    /// A conflicting log suffix stays on disk after the new entries.
    TruncationIgnored,
    /// A crash persists half a batch: the data without the applied index, or the reverse.
    TornBatch,
    /// Recovery mistakes the last synced entry for a torn tail and truncates it.
    TailCutAtRestart,
    /// Recovery counts the whole log as applied instead of replaying it.
    ReplaySkipped,
    /// The log is purged before its entries are applied durably.
    LogPurgedEarly,
    /// A snapshot omits the table of request ids.
    RequestIdsNotInSnapshot,
    /// A snapshot lacks some records.
    SnapshotIncomplete,
    /// A follower acknowledges entries that it dropped.
    AcknowledgeWithoutStoring,
    /// Every vote request is granted.
    VoteAlwaysGranted,
    /// Entries from a deposed leader are accepted as the current leader's.
    OldTermAccepted,
    /// The leader counts entries as committed as soon as they are sent.
    CommittedTooEarly,
    /// A forwarded write whose response was lost is reported as never sent.
    SentReportedAsUnsent,
    /// A forwarded write loses its request id.
    RequestIdDropped,
    /// A store with a wiped disk rejoins under its old identity and votes.
    WipedDiskVotes,
    /// Recovery restores a region's old single-member configuration.
    StaleMembership,
    /// A record write is occasionally dropped.
    RecordNotWritten,
    /// A store assigns a new timestamp to an entry that it relays.
    RestampOnRelay,
    /// Recovery restores an outdated version vector.
    VectorLostOnRestart,
    /// A deletion leaves no tombstone.
    TombstoneDroppedEarly,
    /// An anti-entropy sync or a region snapshot removes the replica's own writes.
    CopyWipesOwnWrites,
    /// A missing entry is marked as seen.
    GapAccepted,
    /// A timestamp one hour in the future is occasionally persisted.
    FarFutureStampMerged,
    /// Origin log entries are treated as synced as soon as they are written.
    UnsyncedEntrySent,
    /// A tombstone is collected once all replicas have seen it, even if older writes are in flight.
    NaiveTombstoneRule,
    /// A fence omits one replica's writes, because another replica's report is counted in its place.
    DrainOneShort,
    /// A promise counts for two replicas.
    PromiseCountedTwice,
    /// One store's config vote for a mode also counts for another store.
    VotesCountedTwice,
    /// A replica promises without checking that it holds the fence.
    FenceSkipped,
    /// A replica keeps merging writes after it has promised.
    PromiseNotBinding,
    /// A replica reports that it has stopped accepting writes before that state is synced.
    ReportBeforeSync,
    /// Recovery loses the record that a seal has begun.
    BeginForgottenAtRestart,
    /// The epoch of an entry is checked neither on arrival nor on apply.
    EpochUnchecked,
    /// A snapshot resync drops the writes that it should quarantine.
    LateWritesDropped,
    /// A snapshot resync keeps local records that are absent from the snapshot.
    CopyMergedAcrossSeal,
    /// A seal discards the stored responses to requests from the eventual period.
    IdsForgottenAtSeal,
    /// A switch excludes a store without permission.
    LeftOutUnasked,
    /// A forwarded transaction loses its compares.
    TxnComparesDropped,
    /// A forwarded transaction occasionally loses its last write.
    TxnTorn,
    /// A forwarded transaction loses its request id, so a retry applies it again.
    TxnAppliedTwice,
    /// A Redis job that is sent again is not recognized by its id.
    JobRunTwice,
    /// The forwarded commit of a Redis job loses its compares.
    JobComparesDropped,
    /// A job of a shared connection does not wait for the one before it.
    LinkIgnored,
    /// A new collection's `cleared_at` does not hide the rows of the one that it replaces.
    OldRowsVisible,
    /// A sweep also removes rows that are newer than its cutoff.
    SweepIgnoresCutoff,
    /// The index of a collection is built without one of its rows.
    IndexMissesRow,
    /// A reader overlooks the committed rows that are not in place yet.
    DeferredRowsUnread,
    /// The record cache misses deletes.
    StaleCachedRow,
    /// A commit checks its listing against a batch's snapshot, and so overlooks the batches that overlap with it.
    OverlapUnchecked,
    /// A feed that resumes on another replica skips the changes in between.
    FeedResumesFromNow,
    /// A forwarded read does not report its keys for client-side caching.
    ReadNotTracked,
    /// A sweep ends without removing its rows.
    SweepSkipsRows,
    /// An increment replicates as a put of its result.
    IncrementSentAsPut,
    /// An eviction replicates as a delete, which also hides a concurrent write.
    EvictionSentAsDelete,
    /// An addition to a sketch replicates as a put of its result.
    SketchSentAsPut,
    /// The expiry index lacks the deadlines of fields, so nothing removes them.
    FieldsNeverRemoved,
    /// The index of dates is empty, so none follows a corrected clock.
    DatesNeverMoved,
    /// The removal of an element does not replicate.
    ElementRemovalNotSent,
    /// An eventual delete neither hides nor removes the older elements.
    DeleteKeepsElements,
    /// A merge leaves the index row of a member's old score.
    StaleIndexRowKept,
    /// A sweep removes all elements that eventual writes added, including those after its cutoff.
    SweepRemovesNewerElements,
    /// An anti-entropy sync transfers records without their merge states.
    SyncDropsMergeStates,
    /// The replay of a journal skips the first record after the flushed position.
    JournalReplayStartsLate,
    /// A crash tears the newest journal segment in the middle of its synced records.
    JournalSegmentTorn,
    /// Damage to the end of a journal passes for a torn write.
    JournalWatermarkIgnored,
    /// Journal segments are released before the base has flushed their records.
    JournalReleasedEarly,
    /// A store that is still fetching its first snapshot counts as caught up.
    PromotedEarly,
    /// A new store's snapshot lacks the records of eventual namespaces.
    JoinWithoutEventualData,
    /// A new store's snapshot lacks the tombstones.
    JoinWithoutTombstones,
    /// The fence of a removal omits the writes that only the leaving store holds.
    DrainSkipped,
    /// A store that was removed without draining is recorded as drained, so it exports no writes.
    AbandonedCountsAsDrained,
    /// A running store is not notified of its removal.
    RemovalNotAnnounced,
    /// A replica that missed a switch serves a store that knows of it.
    OlderEpochServed,
    /// A child starts without its namespace's request ids.
    ChildWithoutRequestIds,
    /// The parent keeps expiring the keys of a child.
    ParentExpiresChildKeys,
    /// A linearizable read in a child waits only for the entries of the parent.
    ParentServesChildReads,
    /// A store deletes its vote with its replica.
    VoteForgotten,
    /// A replica that returns numbers its writes from 1 again.
    SequenceReused,
    /// A replica is deleted as soon as it has lost its vote.
    DeletedBeforeFence,
    /// A snapshot of the parent also replaces the records of its children.
    OverlappingSnapshot,
    /// A forwarded eventual write does not say that another replica may have applied it.
    RetryAtOtherReplica,
    /// A child ignores session tokens, which name its parent.
    AncestorTokenIgnored,
    /// The holds of a backup have no effect, and it does not notice.
    BackupHoldUnconfirmed,
    /// A sleeping replica takes no part in an election until a client's request wakes it.
    FollowerNeverWakes,
    /// A split by key copies no request ids.
    ShardWithoutRequestIds,
    /// A split by key overlooks the newest write.
    ShardLacksLateWrite,
    /// A split by key leaves the child's keys in the parent too.
    ParentKeepsMovedKeys,
    /// A shard that was split off ignores session tokens.
    ShardIgnoresToken,
    /// The TCP transport delivers a response to the wrong call.
    AnswerToWrongCall,
    /// A caller of `rdb-client` retries a write with an unknown outcome without a request id.
    RepeatedWithoutId,
    /// A leader's read counts a follower's confirmation without asking for it.
    ConfirmationAssumed,
    /// A leader's lease outlasts the promises of its followers.
    LeaseOutlastsPromise,
    /// A replica serves bounded reads however old its data is.
    StalenessUnbounded,
    /// A connection's bounded reads do not wait for its writes.
    ConnectionForgetsWrites,
    /// A push to a silent store counts as synced there, so `max_unreplicated` rejects nothing in a partition.
    UnansweredPushCounted,
    /// A point of an archive leaves out the rows that were deleted.
    PointWithoutDeletes,
    /// A point's new source continues from its own index, and not from that of the last point.
    PointContinuedTooLate,
    /// A point's source ignores the slices of its list from before the point began.
    PointSkipsSlices,
}

impl Bug {
    fn is_about_transactions(self) -> bool {
        (Bug::TxnComparesDropped..=Bug::TxnAppliedTwice).contains(&self)
    }

    /// Whether the bug needs a run with Redis commands on collections.
    fn is_about_collections(self) -> bool {
        (Bug::JobRunTwice..=Bug::SweepSkipsRows).contains(&self)
    }

    /// Whether the bug needs a run with Redis commands that merge.
    fn is_about_merging(self) -> bool {
        (Bug::IncrementSentAsPut..=Bug::SyncDropsMergeStates).contains(&self)
    }

    /// Whether the bug is planted in the journal's files.
    fn is_about_journal(self) -> bool {
        (Bug::JournalReplayStartsLate..=Bug::JournalReleasedEarly).contains(&self)
    }

    /// Whether the bug needs a run with membership changes.
    fn is_about_members(self) -> bool {
        (Bug::PromotedEarly..=Bug::RemovalNotAnnounced).contains(&self)
    }

    fn is_about_placement(self) -> bool {
        (Bug::OlderEpochServed..=Bug::ShardIgnoresToken).contains(&self)
    }
}

impl std::fmt::Display for Bug {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        clap::ValueEnum::to_possible_value(self)
            .map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

/// The adapters of one run.
#[derive(Clone)]
pub struct Bugs {
    bug: Option<Bug>,
    /// The batches that each store has written since its last sync.
    unsynced: Arc<Mutex<BTreeMap<StoreId, Vec<WriteBatch>>>>,
    disks: promises::Disks,
}

impl Bugs {
    /// Creates adapters that inject `bug`, if any.
    pub fn new(bug: Option<Bug>) -> Bugs {
        Bugs { bug, unsynced: Arc::default(), disks: Arc::default() }
    }

    /// Returns the engine for `store`, wrapped if a bug is selected.
    pub fn engine(&self, store: StoreId, real: Arc<MemoryEngine>) -> Arc<dyn Engine> {
        self.disks.lock().insert(store, real.clone());
        match self.bug {
            None => real,
            Some(bug) => {
                Arc::new(engine::FaultyEngine::new(bug, store, real, self.unsynced.clone()))
            }
        }
    }

    /// Whether stores may run on the journal. Other bugs wrap or alter the memory engine alone.
    pub(crate) fn allow_journal(&self) -> bool {
        self.bug.is_none_or(Bug::is_about_journal)
    }

    /// Applies the bug to the journal of a crashed store.
    pub(crate) fn alter_journal(&self, image: &mut Image) {
        if let Some(bug) = self.bug {
            journal::alter(bug, image);
        }
    }

    /// Whether switch requests should allow excluding a store although the plan does not.
    pub fn leaves_out_unasked(&self) -> bool {
        self.bug == Some(Bug::LeftOutUnasked)
    }

    /// Returns the network taps that inject the bug.
    pub fn taps(&self) -> Vec<Arc<dyn Tap>> {
        match self.bug {
            None => Vec::new(),
            Some(bug) if bug.is_about_journal() || bug.is_about_placement() => Vec::new(),
            Some(bug) if bug.is_about_members() => {
                vec![Arc::new(members::Forger::new(bug, self.disks.clone()))]
            }
            Some(bug) if bug.is_about_collections() => vec![Arc::new(collections::Forger(bug))],
            Some(bug) if bug.is_about_merging() => vec![Arc::new(merging::Forger(bug))],
            Some(bug) => vec![Arc::new(wire::Forger::new(bug, self.disks.clone()))],
        }
    }

    /// Applies the bug to the disk of a crashed store. `kept` is the number of unsynced batches that survived.
    pub fn crashed(&self, store: StoreId, disk: &MemoryEngine, kept: usize) {
        let unsynced = self.unsynced.lock().remove(&store).unwrap_or_default();
        if let Some(bug) = self.bug {
            crash::corrupt(bug, store, disk, unsynced.get(kept));
        }
    }
}
