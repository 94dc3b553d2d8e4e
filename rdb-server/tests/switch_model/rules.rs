//! Protocol rules that a test can disable, one at a time, to show that each is necessary.
//!
//! Only the model disables them. Production code has no such option.

/// A protocol rule that a test can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// What a replica says for a seal is synced before it says it.
    SyncBeforeAnswer,
    /// From the promise on a replica merges nothing more into the namespace.
    PromiseBinds,
    /// A replica that knows of a seal under way takes no writes.
    ClosedWhileSealed,
    /// What other stores send is taken only in the epoch in which it was sent.
    EpochOnArrival,
    /// A step counts only in the epoch that it was meant for.
    EpochInApply,
    /// A step of an attempt that was overtaken does not count.
    AttemptInApply,
    /// A strong write is applied only in the epoch that it was meant for.
    EpochOfWrites,
    /// A seal has the promises of all participants.
    EveryPromise,
    /// A replica looks whether it holds the fence before it becomes strong.
    FenceChecked,
    /// What a fresh copy does not hold is set aside before it is replaced.
    SetAside,
    /// A snapshot is merged only into the eventual time that it comes from.
    SameTime,
    /// A fresh copy begins no number anew.
    NumbersOnce,
    /// The region's time goes on beyond all that was sealed.
    SealLiftsTime,
    /// The participants of a seal contain a quorum of the voters.
    QuorumTakesPart,
    /// Promises of replicas that hold different data make no seal.
    DigestsCompared,
    /// An eventual write is stamped beyond the strong ones before it.
    StampsBeyondStrong,
    /// Who waits for a fresh copy is nobody's leader.
    StuckLeadsNobody,
    /// A fresh copy is from beyond the seal that it is needed for: so nobody who waits for one himself gives any.
    CopyBeyondSeal,
    /// Learners take part in a seal, as voters do.
    LearnersTakePart,
    /// A store takes writes only after it has applied the entry that names it a member.
    WritesAfterNamed,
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
    /// What is settled waits for the writes that others reported: that all have seen it is not enough.
    OwnCoversReports,
    /// Learners have to report, as voters do.
    LearnersReport,
    /// A report from a log that is ahead of this replica's does not count.
    ReportOfLog,
    /// A report bears the index as of after its vector.
    IndexAfterVector,
    /// Who has to report is who is a member as of the index that reports are measured with.
    ReplicasOfIndex,
    /// A copy from before a tombstone was dropped here is refused.
    FloorRefuses,
    /// That is looked at when it is merged, not when it arrives.
    FloorAtMerge,
    /// The floor is on disk with the drop.
    FloorWithDrop,
    /// A copy brings its donor's floor along.
    FloorComesAlong,
    /// Who took a copy stamps beyond all that its donor knows of, dropped or not.
    StampsGoOn,
    /// Nothing leaves a store before it is synced.
    SyncBeforeSending,
    /// A store is given a copy only as of a point behind the entry that names it.
    CopyAfterNamed,
    /// A new store begins with a copy, in the place of all that it has by the log.
    NewTakesCopy,
}

/// The enabled rules: all, or all but one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    broken: Option<Rule>,
}

impl Rules {
    /// Without one of them.
    pub fn without(rule: Rule) -> Rules {
        Rules { broken: Some(rule) }
    }

    pub fn keep(self, rule: Rule) -> bool {
        self.broken != Some(rule)
    }
}
