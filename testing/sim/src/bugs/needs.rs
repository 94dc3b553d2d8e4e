//! The runs in which each planted bug shows soonest. They have no other features, which keeps them cheap.

use super::Bug::{self, *};
use crate::features::Feature::{self, *};
use crate::world::RunOptions;

impl Bug {
    /// Returns the options of a run that can catch this bug.
    pub fn options(self, seed: u64) -> RunOptions {
        let own: &[Feature] = match self {
            _ if self <= RecordNotWritten => &[Registers, DiskFaults],
            _ if self <= NaiveTombstoneRule => &[Sessions, DiskFaults],
            VotesCountedTwice => &[Votes],
            IdsForgottenAtSeal | LeftOutUnasked => &[Switched, Switches],
            _ if self <= LeftOutUnasked => &[Switched, AcceptMissing],
            _ if self <= TxnAppliedTwice => &[Bank],
            FeedResumesFromNow | ReadNotTracked => &[Feeds, Placement],
            LinkIgnored => &[Commands, Thresholds],
            _ if self.is_about_collections() => &[Commands],
            EvictionSentAsDelete => &[Caches, Switches],
            FieldsNeverRemoved => &[Fields],
            DatesNeverMoved => &[Clocks],
            SketchSentAsPut => &[Sketches],
            _ if self.is_about_merging() => &[Merging, Switches],
            JournalWatermarkIgnored => &[Registers, Journal, Corruption],
            _ if self.is_about_journal() => &[Registers, Journal],
            AbandonedCountsAsDrained => &[Sessions, Members, AcceptMissing],
            // A store that joins gets its votes only after it has caught up, so only a move depends on the leader's check.
            PromotedEarly => &[Registers, Moves],
            _ if self.is_about_members() => &[Sessions, Members],
            OlderEpochServed => &[Placement, AcceptMissing],
            ParentServesChildReads => &[Registers, Moves],
            BackupHoldUnconfirmed => &[Backups, Zones],
            RetryAtOtherReplica | FollowerNeverWakes => &[Keys, Placement],
            _ if self <= FollowerNeverWakes => &[Keys, Moves],
            _ if self.is_about_placement() => &[Keys, Shards],
            ConfirmationAssumed => &[Registers],
            LeaseOutlastsPromise => &[Registers, Leases],
            StalenessUnbounded | ConnectionForgetsWrites => &[BoundedReads],
            UnansweredPushCounted => &[Sessions, Unreplicated],
            PointContinuedTooLate => &[Registers, Archives],
            PointWithoutDeletes | PointSkipsSlices => &[Commands, Archives],
            _ => &[Registers, Grpc],
        };
        let stores = match self {
            BackupHoldUnconfirmed => 7,
            FeedResumesFromNow | ReadNotTracked | PromotedEarly => 5,
            _ if self.is_about_placement() => 5,
            _ => 3,
        };
        let faults: &[Feature] = match self {
            ReadNotTracked
            | DatesNeverMoved
            | OlderEpochServed
            | BackupHoldUnconfirmed
            | FollowerNeverWakes
            | VotesCountedTwice => &[],
            RetryAtOtherReplica | UnansweredPushCounted => &[Partitions],
            _ if own.contains(&Shards) => &[Weather],
            DrainSkipped | AbandonedCountsAsDrained | RemovalNotAnnounced => &[Weather],
            _ => &[Partitions, Weather, Crashes],
        };
        let usual = RunOptions::only(seed, stores, &[own, faults].concat());
        let fault_s = match self {
            BackupHoldUnconfirmed => 15,
            _ if own.contains(&Shards) || self == OlderEpochServed => 8,
            _ => 20,
        };
        RunOptions { bug: Some(self), fault_s, ..usual }
    }
}
