//! A shard with two replicas closes for a merge while clients write and its mode switches. [`merging`] decides.
//!
//! Every write is a delete, so the shard always looks empty. Closing must still keep the write's request id.

use super::rules::{Rule, Rules};
use super::{ModelState, caught, holds};
use rdb_proto::convert::vector_to_wire;
use rdb_proto::raft::{CloseShard, RegionDescriptor, Shard};
use rdb_region::sharding::merging;
use rdb_region::state::{Fence, NamespaceState, RegionState};
use rdb_types::{Epoch, Mode, NamespaceId, StoreId, VersionVector};
use stateright::{Model, Property};

const ID: NamespaceId = NamespaceId(7);
const MAX_ENTRIES: u64 = 6;
const MAX_WRITES: u8 = 3;

/// A log index, an epoch, and the number of eventual writes of each replica.
type Position = (u64, u64, [u64; 2]);

#[derive(Clone, Debug, Default, PartialEq, Hash)]
struct State {
    position: Position,
    is_eventual: bool,
    /// The eventual writes that only their own replica has.
    unsent: [u64; 2],
    writes: u8,
    has_recent_write: bool,
    /// The commands in flight, which may arrive late or twice.
    reported: Vec<Position>,
    closing: Option<Position>,
    is_closed: bool,
}

impl ModelState for State {
    fn trace_line(&self) -> String {
        format!("{self:?}")
    }
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Write(usize),
    Replicate(usize),
    /// The request ids expire, and all replicas report the same state.
    Report,
    Close(Position),
    SetEventual,
    Seal {
        is_complete: bool,
        reopens: bool,
    },
}

fn vector(writes: [u64; 2]) -> VersionVector {
    (1..).filter_map(StoreId::new).zip(writes).collect()
}

fn command((applied_index, epoch, writes): Position) -> CloseShard {
    let vector = vector_to_wire(&vector(writes));
    CloseShard { namespace_id: ID.0, applied_index, epoch, vector, ..CloseShard::default() }
}

impl State {
    /// Applies a log entry to the real state. Returns whether a request to close is then pending.
    fn apply(&mut self, shard: NamespaceState, entry: impl FnOnce(&mut RegionState)) -> bool {
        self.position.0 += 1;
        let mut region = RegionState::empty(RegionDescriptor { id: 3, ..Default::default() });
        region.applied = Some(rdb_raft::log_id(1, self.position.0));
        let range = Some(Shard { start: "m".into(), ..Shard::default() });
        region
            .namespaces
            .insert(ID, NamespaceState { epoch: Epoch(self.position.1), shard: range, ..shard });
        entry(&mut region);
        self.is_closed = region.namespaces[&ID].closed.is_some();
        region.namespaces[&ID].closing.is_some()
    }
}

struct Closing(Rules);

impl Model for Closing {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        [false, true].map(|is_eventual| State { is_eventual, ..State::default() }).into()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.is_closed || state.position.0 >= MAX_ENTRIES {
            return;
        }
        actions.extend((0..2).filter(|_| state.writes < MAX_WRITES).map(Action::Write));
        actions.extend((0..2).filter(|it| state.unsent[*it] > 0).map(Action::Replicate));
        actions
            .extend((state.unsent == [0, 0] && state.reported.len() < 2).then_some(Action::Report));
        actions.extend(state.reported.iter().copied().map(Action::Close));
        let seals =
            |is_complete| [false, true].map(|reopens| Action::Seal { is_complete, reopens });
        match state.is_eventual {
            true => actions.extend([false, true].into_iter().flat_map(seals)),
            false => actions.push(Action::SetEventual),
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let (mut next, Closing(rules)) = (state.clone(), self);
        let shard =
            NamespaceState::new(if state.is_eventual { Mode::Eventual } else { Mode::Strong });
        match action {
            Action::Write(replica) => {
                (next.writes, next.has_recent_write) = (state.writes + 1, true);
                *if state.is_eventual {
                    &mut next.unsent[replica]
                } else {
                    &mut next.position.0
                } += 1;
            }
            Action::Replicate(from) => {
                next.position.2[from] += std::mem::take(&mut next.unsent[from])
            }
            Action::Report => {
                next.has_recent_write = false;
                next.reported.push(state.position);
            }
            Action::Close(mut reported) => {
                if !rules.keep(Rule::CloseFollowsReport) {
                    reported.0 = state.position.0;
                }
                if next.apply(shard, |it| merging::request_close(it, &command(reported))) {
                    next.closing = Some(reported);
                }
            }
            Action::SetEventual => {
                (next.position.0, next.position.1) = (state.position.0 + 1, state.position.1 + 1);
                next.is_eventual = true;
            }
            Action::Seal { is_complete, reopens } => {
                for from in 0..=usize::from(is_complete) {
                    next.position.2[from] += std::mem::take(&mut next.unsent[from]);
                }
                (next.position.1, next.is_eventual) = (state.position.1 + 2, reopens);
                let (epoch, fence) = (Epoch(next.position.1), next.position.2);
                let forged = |it: Position| {
                    if rules.keep(Rule::CloseAtReportedVector) { it } else { (it.0, it.1, fence) }
                };
                let sealed = NamespaceState {
                    fences: vec![Fence { epoch, vector: vector(fence) }],
                    complete_since: (is_complete || !rules.keep(Rule::CloseNeedsAllReplicas))
                        .then_some(epoch),
                    closing: next.closing.take().map(|it| command(forged(it)).into()),
                    ..shard
                };
                next.apply(sealed, |it| merging::close_in_seal(it, ID));
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no write is dropped", |_, it: &State| {
                !it.is_closed || (!it.has_recent_write && it.unsent == [0, 0])
            }),
            Property::sometimes("a strong shard closes", |_, it: &State| {
                it.is_closed && it.position.1 == 0 && it.writes > 0
            }),
            Property::sometimes("an eventual shard closes", |_, it: &State| {
                it.is_closed && it.is_eventual && it.writes > 0
            }),
        ]
    }
}

#[test]
fn a_shard_closes_only_without_recent_writes() {
    holds(Closing(Rules::default()));
    for rule in [Rule::CloseFollowsReport, Rule::CloseAtReportedVector, Rule::CloseNeedsAllReplicas]
    {
        caught(rule, Closing(Rules::without(rule)));
    }
}
