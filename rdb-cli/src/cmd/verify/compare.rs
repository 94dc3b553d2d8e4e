//! Compares the digests of replicas that have applied the same writes. Performs no I/O.
//!
//! An eventual replica reports its digest, version vector and expiry time atomically, so digests
//! are comparable when the other two match. A strong replica reads its digest and applied index
//! separately, so they are compared only if nothing changed between two polls. Under continuous
//! writes neither holds, and checkpoints are compared instead.
//!
//! Invariant: the result is `Equal` only if every replica was reached and the comparison covers
//! every write that any of them had at the first poll.

use rdb_proto::raft::{RegionStatus, ReplicaStatus};
use rdb_proto::{convert, raft};
use rdb_types::Mode;
use std::collections::BTreeMap;

/// The result of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// All replicas hold the same data.
    Equal,
    /// Two replicas have applied the same writes but have different digests.
    Different,
    /// The replicas could not be compared.
    Inconclusive,
}

/// The result for one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Equal,
    Different,
    Behind,
    /// It still holds hidden elements that the others may have removed.
    Sweeping,
    /// The only reachable replica, so there is nothing to compare it with.
    Alone,
    Unreachable,
}

impl State {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            State::Equal => "equal",
            State::Different => "DIFFERENT",
            State::Behind => "not at the same cut",
            State::Sweeping => "removing hidden elements",
            State::Alone => "not compared",
            State::Unreachable => "unreachable",
        }
    }
}

/// The comparison of all regions of a namespace at one poll.
#[derive(Clone, Debug)]
pub(crate) struct Comparison {
    pub(crate) outcome: Outcome,
    pub(crate) regions: Vec<Region>,
}

impl Comparison {
    /// `before` is the previous poll's comparison.
    pub(crate) fn of(regions: Vec<RegionStatus>, before: Option<&Comparison>) -> Comparison {
        let before = |id| {
            let mut regions = before.into_iter().flat_map(|comparison| &comparison.regions);
            regions.find(|region| region.id == id)
        };
        let regions: Vec<Region> = regions
            .into_iter()
            .map(|status| {
                let id = status.region_id;
                Region::of(status, before(id))
            })
            .collect();
        let all = || regions.iter().map(|region| region.outcome);
        let outcome = if all().any(|outcome| outcome == Outcome::Different) {
            Outcome::Different
        } else if all().all(|outcome| outcome == Outcome::Equal) {
            Outcome::Equal
        } else {
            Outcome::Inconclusive
        };
        Comparison { outcome, regions }
    }
}

/// One region's replicas.
#[derive(Clone, Debug)]
pub(crate) struct Region {
    pub(crate) id: u64,
    pub(crate) mode: i32,
    pub(crate) replicas: Vec<ReplicaStatus>,
    outcome: Outcome,
    /// Whether nothing changed since the previous poll.
    still: bool,
    /// Each replica's first status in its current epoch while it was reachable.
    first: Vec<ReplicaStatus>,
}

/// The position at which two replicas must be for their digests to be comparable.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Applied<'r> {
    epoch: u64,
    index: u64,
    vector: BTreeMap<u32, u64>,
    expired_through_ms: u64,
    has_digest: bool,
    /// Set during a sync or a sweep. It holds the store id, so it never equals another replica's.
    partial: Option<&'r u32>,
}

impl Region {
    fn of(status: RegionStatus, before: Option<&Region>) -> Region {
        let before = before.filter(|before| before.mode == status.mode);
        let first = status.replicas.iter().map(|now| {
            let mut known = before.into_iter().flat_map(|before| &before.first);
            let known = known
                .find(|it| it.reachable && (it.store_id, it.epoch) == (now.store_id, now.epoch));
            known.unwrap_or(now).clone()
        });
        let mut region = Region {
            id: status.region_id,
            mode: status.mode,
            first: first.collect(),
            replicas: status.replicas,
            outcome: Outcome::Inconclusive,
            still: false,
        };
        region.still = before.is_some_and(|before| same(before, &region));
        region.outcome = region.compare();
        match region.outcome {
            Outcome::Inconclusive => region.at_checkpoint().unwrap_or(region),
            Outcome::Equal | Outcome::Different => region,
        }
    }

    /// Compares the replicas' checkpoints instead of their current state. `None` if that is inconclusive too.
    fn at_checkpoint(&self) -> Option<Region> {
        let then = |replica| at_checkpoint(replica, &self.first, self.is_eventual());
        let mut region = Region {
            replicas: self.replicas.iter().map(then).collect::<Option<_>>()?,
            still: true,
            ..self.clone()
        };
        region.outcome = region.compare();
        (region.outcome != Outcome::Inconclusive).then_some(region)
    }

    fn is_eventual(&self) -> bool {
        convert::mode(self.mode) == Some(Mode::Eventual)
    }

    fn applied<'r>(&self, replica: &'r ReplicaStatus) -> Applied<'r> {
        Applied {
            epoch: replica.epoch,
            index: match self.is_eventual() {
                true => 0,
                false => replica.applied_index,
            },
            vector: replica.vector.iter().map(|(k, v)| (*k, *v)).collect(),
            expired_through_ms: replica.expired_through_ms,
            has_digest: !replica.digest.is_empty(),
            partial: replica.partial.then_some(&replica.store_id),
        }
    }

    /// Counts the reachable replicas by applied position, then by digest.
    fn groups(&self) -> BTreeMap<Applied<'_>, BTreeMap<&[u8], usize>> {
        let mut groups: BTreeMap<_, BTreeMap<&[u8], usize>> = BTreeMap::new();
        for replica in self.replicas.iter().filter(|replica| replica.reachable) {
            let digests = groups.entry(self.applied(replica)).or_default();
            *digests.entry(&replica.digest[..]).or_default() += 1;
        }
        groups
    }

    fn compare(&self) -> Outcome {
        if !self.is_point_in_time() {
            return Outcome::Inconclusive;
        }
        let groups = self.groups();
        if groups.values().any(|digests| digests.len() > 1) {
            return Outcome::Different;
        }
        let reached = self.replicas.iter().all(|replica| replica.reachable);
        let known = groups.keys().all(|applied| applied.has_digest && applied.partial.is_none());
        if reached && known && groups.len() == 1 { Outcome::Equal } else { Outcome::Inconclusive }
    }

    fn is_point_in_time(&self) -> bool {
        self.is_eventual() || self.still
    }

    /// Whether a replica's digest is from a single point in time and covers all of its data.
    fn comparable(&self, replica: &ReplicaStatus) -> bool {
        let known = !replica.digest.is_empty() && !replica.partial;
        known && self.is_point_in_time()
    }

    pub(crate) fn state_of(&self, replica: &ReplicaStatus) -> State {
        if !replica.reachable {
            return State::Unreachable;
        }
        if replica.unswept_rows > 0 {
            return State::Sweeping;
        }
        let groups = self.groups();
        let digests = groups.get(&self.applied(replica));
        match digests {
            Some(digests) if digests.len() > 1 && self.outcome == Outcome::Different => {
                State::Different
            }
            // Among the reachable replicas. `outcome` accounts for the others.
            Some(digests) if digests.len() == 1 && self.comparable(replica) => {
                match (digests.values().sum(), groups.len()) {
                    (2.., _) => State::Equal,
                    (_, 1) if self.replicas.len() > 1 => State::Alone,
                    (_, 1) => State::Equal,
                    _ => State::Behind,
                }
            }
            _ => State::Behind,
        }
    }

    /// Formats a replica's applied index or version vector.
    pub(crate) fn position_of(&self, replica: &ReplicaStatus) -> String {
        if !replica.reachable {
            return String::new();
        }
        if !self.is_eventual() {
            return format!("index {}", replica.applied_index);
        }
        let vector: BTreeMap<_, _> = replica.vector.iter().collect();
        let parts: Vec<String> =
            vector.into_iter().map(|(origin, sequence)| format!("{origin}:{sequence}")).collect();
        format!("{{{}}}", parts.join(" "))
    }
}

/// Whether nothing changed between two polls.
fn same(before: &Region, now: &Region) -> bool {
    let of = |replica: &raft::ReplicaStatus| {
        (replica.store_id, replica.applied_index, replica.digest.clone())
    };
    before.replicas.iter().map(of).eq(now.replicas.iter().map(of))
}

/// A replica's status at its checkpoint, if that includes every write applied by any replica in `first`.
fn at_checkpoint(
    replica: &ReplicaStatus,
    first: &[ReplicaStatus],
    is_eventual: bool,
) -> Option<ReplicaStatus> {
    if !replica.reachable {
        return Some(replica.clone());
    }
    let checkpoint = replica.checkpoint.as_ref()?;
    let parts = checkpoint.vector.iter();
    let then = ReplicaStatus {
        vector: parts.map(|part| (part.origin, part.sequence)).collect(),
        applied_index: checkpoint.applied_index,
        expired_through_ms: checkpoint.at_ms,
        digest: checkpoint.digest.clone(),
        keys: checkpoint.keys,
        ..replica.clone()
    };
    let covers = |first: &ReplicaStatus| match is_eventual {
        true => first.vector.iter().all(|(origin, last)| then.vector.get(origin) >= Some(last)),
        false => then.applied_index >= first.applied_index,
    };
    first.iter().all(covers).then_some(then)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(store_id: u32, sequence: u64, digest: u8) -> ReplicaStatus {
        ReplicaStatus {
            store_id,
            reachable: true,
            vector: [(1, sequence)].into(),
            applied_index: sequence,
            digest: vec![digest; 16].into(),
            ..Default::default()
        }
    }

    fn outcome(mode: Mode, replicas: &[ReplicaStatus], twice: bool) -> Comparison {
        let status = || {
            vec![RegionStatus {
                region_id: 2,
                mode: convert::mode_to_wire(mode),
                replicas: replicas.to_vec(),
                ..Default::default()
            }]
        };
        let first = Comparison::of(status(), None);
        if twice { Comparison::of(status(), Some(&first)) } else { first }
    }

    #[test]
    fn equality_needs_equal_vectors_and_digests() {
        let equal = [replica(1, 5, 7), replica(2, 5, 7)];
        let comparison = outcome(Mode::Eventual, &equal, false);
        assert_eq!(comparison.outcome, Outcome::Equal);
        assert_eq!(comparison.regions[0].state_of(&equal[0]), State::Equal);
        assert_eq!(comparison.regions[0].position_of(&equal[0]), "{1:5}");

        let behind = [replica(1, 5, 7), replica(2, 4, 6)];
        let away = ReplicaStatus { reachable: false, ..replica(2, 5, 7) };
        let expired = ReplicaStatus { expired_through_ms: 1, ..replica(2, 5, 6) };
        let partial = ReplicaStatus { partial: true, ..replica(2, 5, 6) };
        let unheard = ReplicaStatus { digest: Default::default(), ..replica(2, 5, 7) };
        for other in [behind[1].clone(), away, expired, partial, unheard] {
            let comparison = outcome(Mode::Eventual, &[replica(1, 5, 7), other.clone()], false);
            assert_eq!(comparison.outcome, Outcome::Inconclusive, "{other:?}");
        }
    }

    #[test]
    fn a_sweeping_replica_is_not_compared() {
        let sweeping = ReplicaStatus { partial: true, unswept_rows: 9, ..replica(3, 5, 8) };
        let replicas = [replica(1, 5, 7), replica(2, 5, 7), sweeping];
        let comparison = outcome(Mode::Eventual, &replicas, true);
        assert_eq!(comparison.outcome, Outcome::Inconclusive);
        let states = replicas.map(|it| comparison.regions[0].state_of(&it));
        assert_eq!(states, [State::Equal, State::Equal, State::Sweeping]);
    }

    #[test]
    fn reachable_replicas_are_compared_when_one_is_unreachable() {
        let away = ReplicaStatus { reachable: false, ..replica(3, 0, 0) };
        for mode in [Mode::Strong, Mode::Eventual] {
            let states = |replicas: &[ReplicaStatus]| {
                let comparison = outcome(mode, replicas, true);
                assert_eq!(comparison.outcome, Outcome::Inconclusive, "{mode}");
                let region = &comparison.regions[0];
                replicas.iter().map(|replica| region.state_of(replica)).collect::<Vec<_>>()
            };
            assert_eq!(
                states(&[replica(1, 5, 7), replica(2, 5, 7), away.clone()]),
                [State::Equal, State::Equal, State::Unreachable]
            );
            assert_eq!(
                states(&[replica(1, 5, 7), replica(2, 4, 6), away.clone()]),
                [State::Behind, State::Behind, State::Unreachable]
            );
            let alone = ReplicaStatus { reachable: false, ..replica(2, 5, 7) };
            assert_eq!(
                states(&[replica(1, 5, 7), alone, away.clone()]),
                [State::Alone, State::Unreachable, State::Unreachable]
            );
        }
    }

    #[test]
    fn equal_vectors_with_different_digests_are_a_defect() {
        let replicas = [replica(1, 5, 7), replica(2, 5, 8), replica(3, 4, 7)];
        let comparison = outcome(Mode::Eventual, &replicas, false);
        assert_eq!(comparison.outcome, Outcome::Different);
        let states: Vec<State> =
            replicas.iter().map(|it| comparison.regions[0].state_of(it)).collect();
        assert_eq!(states, [State::Different, State::Different, State::Behind]);
    }

    #[test]
    fn checkpoints_covering_the_first_poll_are_compared_under_writes() {
        for mode in [Mode::Strong, Mode::Eventual] {
            let first = outcome(mode, &[replica(1, 9, 1), replica(2, 5, 2)], false);
            let later = |checkpoints: [(u64, u8); 2]| {
                let now = [replica(1, 29, 3), replica(2, 25, 4)].into_iter();
                let replicas =
                    now.zip(checkpoints).map(|(now, (sequence, digest))| ReplicaStatus {
                        checkpoint: Some(raft::Checkpoint {
                            vector: vec![raft::VectorPart { origin: 1, sequence }],
                            applied_index: sequence,
                            digest: vec![digest; 16].into(),
                            ..Default::default()
                        }),
                        ..now
                    });
                let region = RegionStatus {
                    region_id: 2,
                    mode: convert::mode_to_wire(mode),
                    replicas: replicas.collect(),
                    ..Default::default()
                };
                Comparison::of(vec![region], Some(&first)).outcome
            };
            assert_eq!(later([(9, 7), (9, 7)]), Outcome::Equal, "{mode}");
            assert_eq!(later([(9, 7), (9, 8)]), Outcome::Different, "{mode}");
            assert_eq!(later([(9, 7), (10, 8)]), Outcome::Inconclusive, "{mode}");
            assert_eq!(later([(8, 7), (8, 7)]), Outcome::Inconclusive, "{mode}: too old");
        }
    }

    #[test]
    fn a_strong_namespace_is_compared_once_nothing_moves() {
        let equal = [replica(1, 5, 7), replica(2, 5, 7)];
        assert_eq!(outcome(Mode::Strong, &equal, false).outcome, Outcome::Inconclusive);
        assert_eq!(outcome(Mode::Strong, &equal, true).outcome, Outcome::Equal);
        let different = [replica(1, 5, 7), replica(2, 5, 8)];
        assert_eq!(outcome(Mode::Strong, &different, false).outcome, Outcome::Inconclusive);
        assert_eq!(outcome(Mode::Strong, &different, true).outcome, Outcome::Different);
    }
}
