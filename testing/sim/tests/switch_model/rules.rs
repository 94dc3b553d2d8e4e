//! Protocol rules that a test can disable, one at a time, to show that each is necessary.
//!
//! Only the model disables them. Production code has no such option.

/// A protocol rule that a test can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A replica syncs its state before it reports it for a seal.
    SyncBeforeAnswer,
    /// After its promise, a replica merges nothing more into the namespace.
    PromiseBinds,
    /// A replica that knows of a seal in progress accepts no writes.
    ClosedWhileSealed,
    /// Replicated writes are accepted only in the epoch in which they were sent.
    EpochOnArrival,
    /// A step takes effect only in its expected epoch.
    EpochInApply,
    /// A step of a superseded attempt has no effect.
    AttemptInApply,
    /// A strong write is applied only in its expected epoch.
    EpochOfWrites,
    /// A seal has the promises of all participants.
    EveryPromise,
    /// A replica checks that it holds the fence before it becomes strong.
    FenceChecked,
    /// Writes that a snapshot lacks are quarantined before it replaces the data.
    Quarantine,
    /// A snapshot is merged only into the eventual period that it comes from.
    SameTime,
    /// A snapshot resync does not reset sequence numbers.
    SequencesNeverReused,
    /// The region's time advances past all sealed writes.
    SealLiftsTime,
    /// The participants of a seal contain a quorum of the voters.
    QuorumTakesPart,
    /// Promises from replicas with different data do not complete a seal.
    DigestsCompared,
    /// An eventual write's timestamp exceeds those of earlier strong writes.
    TimestampsExceedStrong,
    /// A replica that waits for a snapshot resync does not lead.
    StuckReplicaCannotLead,
    /// A snapshot is from after the seal that made it necessary, so a replica that needs one never serves one.
    SnapshotAfterSeal,
    /// Learners take part in a seal, as voters do.
    LearnersTakePart,
    /// A store accepts writes only after it has applied the entry that adds it as a member.
    WritesAfterJoin,
    /// A store stays a member until no fence is due.
    RemoveAfterFence,
    /// A drained store stays a member until it has applied the fence, and so has quarantined any excess.
    RemoveAfterCatchUp,
    /// The leader polls the replicas after it reads the state from which it chooses a membership step.
    PollAfterRead,
    /// A retired store rejects eventual writes, also in later periods.
    RetiredRejectsWrites,
    /// Retiring a store during a seal also makes a fence due, because that seal may abort.
    FenceDueWhileSealing,
    /// A fence leaves out a leaving store only if the operator accepted that.
    LeaverTakesPart,
    /// A store deletes a replica only once the map records its removal.
    DeleteAfterRemoval,
    /// A store stays retired until it is added again, because its old replica may apply the entry that removes it.
    RetiredUntilReturn,
    /// A store that returns starts from a snapshot that includes its removal.
    SnapshotAfterRemoval,
    /// A membership step takes effect only if the members have not changed since it was chosen.
    StepsNameMembers,
    /// The leader records a removal only after a barrier, behind which no earlier change of members can commit.
    RemovalAfterBarrier,
    /// A command to the map names the replica, and not just its store.
    CommandsNameReplica,
    /// A store syncs its map before it reports a replica as deleted, so that it opens none after a crash.
    SyncBeforeDeletion,
    /// A store neither fetches a child nor reports it as deleted while its replica of the parent may yet create it.
    ChildAwaitsParent,
    /// A replica that misses a split keeps the namespace's rows for the child.
    HeirKeepsRows,
    /// A write is causally stable only once this replica has the writes that the others reported. That all have seen it
    /// is not enough.
    OwnCoversReports,
    /// Learners have to report, as voters do.
    LearnersReport,
    /// A report from a log index ahead of this replica's is ignored.
    ReportOfLog,
    /// A report's index is read after its vector.
    IndexAfterVector,
    /// The replicas that must report are the members at the index against which reports are checked.
    ReplicasOfIndex,
    /// A sync from before a local tombstone was collected is rejected.
    WatermarkRejectsOldSync,
    /// The GC watermark is checked when a sync is merged, not when it arrives.
    WatermarkCheckedAtMerge,
    /// The GC watermark is persisted atomically with the tombstone's removal.
    WatermarkPersistedWithGc,
    /// A snapshot carries its source's GC watermark.
    SnapshotCarriesWatermark,
    /// After a snapshot resync, timestamps exceed all that the source has seen, including collected ones.
    SnapshotCarriesTimestamp,
    /// Nothing leaves a store before it is synced.
    SyncBeforeSending,
    /// A joining store gets only a snapshot from after the entry that adds it.
    SnapshotAfterJoin,
    /// A joining store starts from a snapshot, which replaces what it got from the log.
    JoinerStartsFromSnapshot,
    /// A shard closes only if its log has not grown since it was reported idle.
    CloseFollowsReport,
    /// An eventual shard closes only at the vector that was reported.
    CloseAtReportedVector,
    /// A seal that leaves a replica out closes no shard.
    CloseNeedsAllReplicas,
    /// A follower reads the vote for its request after the read has arrived.
    VoteReadAfterArrival,
    /// A leader skips its heartbeats only if the follower has the leader's own vote.
    ReaderHasLeadersVote,
    /// It also does so only if the two are a quorum.
    ReaderCompletesQuorum,
    /// A follower's response confirms only the reads that arrived before the request was sent.
    ConfirmedAfterArrival,
    /// A leader checks its own vote after the read has arrived.
    LeaderChecksOwnVote,
    /// A read index covers the commit index that was sent to a follower, even if the leader has not recorded it yet.
    IndexCoversAnnounced,
    /// A voter saves no other candidate's vote before its promise has ended.
    VoteAwaitsPromise,
    /// A restarted voter assumes that it has just made a promise.
    RestartAssumesPromise,
    /// A lease counts from the request, and not from the response.
    LeaseFromRequest,
    /// The leader's clock runs while it is suspended.
    ClockRunsInSuspend,
    /// A transfer ends the lease first.
    TransferEndsLease,
    /// A lease needs a quorum of the current voters.
    LeaseOfCurrentVoters,
    /// A batch that has run ahead commits only if its predecessor has.
    PredecessorHasSucceeded,
    /// It also requires that the keys which it has read from the predecessor still have that version.
    KeyHasItsVersion,
    /// Pending rows are laid only over a snapshot that has the version which they change.
    SnapshotCoversBase,
    /// A linked job runs only if the job before it is pending or recorded.
    LinkAwaitsRecord,
    /// A load is published only once every shard of its target has closed.
    PublishAfterClosing,
    /// A target counts as empty only by what it held when it closed.
    EmptyWhenClosed,
    /// A load's namespace starts above the epochs of its target.
    EpochAboveTarget,
}

/// The enabled rules: all, or all but one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    broken: Option<Rule>,
}

impl Rules {
    /// All rules except one.
    pub fn without(rule: Rule) -> Rules {
        Rules { broken: Some(rule) }
    }

    pub fn keep(self, rule: Rule) -> bool {
        self.broken != Some(rule)
    }
}
