//! The model of batches of Redis jobs that are evaluated before their predecessors have committed.
//!
//! Each batch reads all rows of one collection and adds its own, and so does a write from elsewhere. A snapshot may be
//! stale, commits reach the log in any order or never, and the leader learns their outcomes at any later time.

use super::{ModelState, Rule, caught, holds};
use stateright::{Model, Property};

const BATCHES: usize = 4;
/// The row of the write from elsewhere.
const FOREIGN: u8 = 1 << BATCHES;

#[derive(Clone, Copy)]
struct Ahead {
    /// Whether each batch instead follows the last on one connection, and reads nothing.
    is_linked: bool,
    without: Option<Rule>,
}

/// The condition of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Base {
    Nothing,
    Version(usize),
    Predecessor(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Batch {
    read: u8,
    base: Base,
    is_applied: bool,
    /// Set if it has succeeded.
    version: Option<usize>,
    /// Whether the leader still offers its writes to later batches.
    is_pending: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// The rows of each version, as bits.
    log: Vec<u8>,
    batches: Vec<Batch>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    Evaluate {
        snapshot: usize,
    },
    Apply(usize),
    /// The leader gets the outcome, or times out.
    Finish(usize),
    WriteElsewhere,
}

impl ModelState for State {
    fn trace_line(&self) -> String {
        format!("{self:?}")
    }
}

impl State {
    fn rows(&self) -> u8 {
        self.log[self.log.len() - 1]
    }
}

impl Ahead {
    fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// The rows of a pending batch and its pending predecessors, if the snapshot has all earlier ones.
    fn pending_rows(&self, state: &State, at: usize, snapshot: usize) -> Option<u8> {
        let earlier = match state.batches[at].base {
            Base::Predecessor(it) if state.batches[it].is_pending => {
                self.pending_rows(state, it, snapshot)?
            }
            _ if !self.keeps(Rule::SnapshotCoversBase) => 0,
            Base::Predecessor(it) => (state.batches[it].version? <= snapshot).then_some(0)?,
            Base::Version(version) => (version <= snapshot).then_some(0)?,
            Base::Nothing => 0,
        };
        Some(earlier | 1 << at)
    }

    fn evaluate(&self, state: &State, snapshot: usize) -> Option<(u8, Base)> {
        if self.is_linked {
            let base = match state.batches.last() {
                Some(it) if it.is_pending => Base::Predecessor(state.batches.len() - 1),
                Some(it) if it.version.is_none() && self.keeps(Rule::LinkAwaitsRecord) => {
                    return None;
                }
                _ => Base::Nothing,
            };
            return Some((0, base));
        }
        let newest = state.batches.iter().rposition(|it| it.is_pending);
        Some(match newest.and_then(|at| Some((at, self.pending_rows(state, at, snapshot)?))) {
            Some((at, rows)) => (state.log[snapshot] | rows, Base::Predecessor(at)),
            None => (state.log[snapshot], Base::Version(snapshot)),
        })
    }

    fn may_commit(&self, state: &State, base: Base) -> bool {
        let current = state.log.len() - 1;
        match base {
            Base::Nothing => true,
            Base::Version(version) => version == current,
            Base::Predecessor(at) => match state.batches[at].version {
                None => !self.keeps(Rule::PredecessorHasSucceeded),
                Some(version) => {
                    version == current || self.is_linked || !self.keeps(Rule::KeyHasItsVersion)
                }
            },
        }
    }
}

impl Model for Ahead {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { log: vec![0], batches: Vec::new() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.batches.len() < BATCHES {
            actions.extend((0..state.log.len()).map(|snapshot| Action::Evaluate { snapshot }));
        }
        for (at, batch) in state.batches.iter().enumerate() {
            actions.extend((!batch.is_applied).then_some(Action::Apply(at)));
            actions.extend(batch.is_pending.then_some(Action::Finish(at)));
        }
        actions.extend((state.rows() & FOREIGN == 0).then_some(Action::WriteElsewhere));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Evaluate { snapshot } => {
                let (read, base) = self.evaluate(state, snapshot)?;
                let (is_applied, version, is_pending) = (false, None, true);
                next.batches.push(Batch { read, base, is_applied, version, is_pending });
            }
            Action::Apply(at) => {
                next.batches[at].is_applied = true;
                if self.may_commit(state, state.batches[at].base) {
                    next.batches[at].version = Some(state.log.len());
                    next.log.push(state.rows() | 1 << at);
                }
            }
            Action::Finish(at) => next.batches[at].is_pending = false,
            Action::WriteElsewhere => next.log.push(state.rows() | FOREIGN),
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a commit has read the state before it", |model, state| {
                let is_right = |it: &Batch| it.version.is_none_or(|v| it.read == state.log[v - 1]);
                model.is_linked || state.batches.iter().all(is_right)
            }),
            Property::<Self>::always("a connection's jobs apply in order", |model, state| {
                let is_ordered = |pair: &[Batch]| {
                    pair[1].version.is_none_or(|later| pair[0].version.is_some_and(|it| it < later))
                };
                !model.is_linked || state.batches.windows(2).all(is_ordered)
            }),
            Property::<Self>::sometimes("all batches commit while pending", |_, state| {
                let in_flight = state.batches.iter().filter(|it| it.is_pending);
                in_flight.filter(|it| it.version.is_some()).count() == BATCHES
            }),
        ]
    }
}

#[test]
fn a_batch_that_runs_ahead_commits_only_on_what_it_has_read() {
    holds(Ahead { is_linked: false, without: None });
    holds(Ahead { is_linked: true, without: None });
}

#[test]
fn each_rule_of_running_ahead_is_necessary() {
    for (rule, is_linked) in [
        (Rule::PredecessorHasSucceeded, false),
        (Rule::PredecessorHasSucceeded, true),
        (Rule::KeyHasItsVersion, false),
        (Rule::SnapshotCoversBase, false),
        (Rule::LinkAwaitsRecord, true),
    ] {
        caught(rule, Ahead { is_linked, without: Some(rule) });
    }
}
