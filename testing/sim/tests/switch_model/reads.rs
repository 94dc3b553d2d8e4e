//! The model of a follower's linearizable read, in which its own vote helps to confirm the leader.
//!
//! Replicas raise their terms, and a candidate with a quorum of votes becomes the leader. A leader commits a write while a
//! quorum is in its term. The follower reads its vote, and the leader that it names answers at any later time.

use super::{ModelState, Rule, caught, holds};
use rdb_raft::is_quorum;
use stateright::{Model, Property};
use std::collections::BTreeSet;

const LAST_TERM: u8 = 3;
/// The replica that reads. It never leads.
const READER: usize = 0;

#[derive(Clone, Copy)]
struct ReadModel {
    /// With fewer voters than replicas, the reader is a learner.
    replicas: usize,
    voters: usize,
    without: Option<Rule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    /// Each replica's term, and the candidate that it voted for or follows.
    votes: Vec<(u8, usize)>,
    /// The terms that have had a leader, with that leader.
    leaders: BTreeSet<(u8, usize)>,
    /// The highest term that has committed a write. A leader has the writes up to its own term.
    committed: u8,
    /// The value of `committed` when the read arrived.
    needed: Option<u8>,
    /// The vote in the reader's request.
    sent: Option<(u8, usize)>,
    answered_in: Option<u8>,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Campaign(usize),
    Follow(usize, usize),
    Win(usize),
    Commit(usize),
    Arrive,
    Send,
    Answer(usize),
}

impl ModelState for State {
    fn trace_line(&self) -> String {
        format!("{self:?}")
    }
}

impl ReadModel {
    fn is_quorum(&self, replicas: impl IntoIterator<Item = usize>) -> bool {
        let voters = (self.replicas - self.voters..self.replicas).map(|it| it as u64).collect();
        is_quorum(&replicas.into_iter().map(|it| it as u64).collect(), &[voters])
    }
}

impl Model for ReadModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let (votes, leaders) = (vec![(1, 1); self.replicas], [(1, 1)].into());
        vec![State { votes, leaders, committed: 1, needed: None, sent: None, answered_in: None }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let is_off = |rule| self.without == Some(rule);
        // Two candidates are enough to depose a leader and to bring it back.
        for leader in [1, 2] {
            let vote = state.votes[leader];
            actions.extend((vote.0 < LAST_TERM).then_some(Action::Campaign(leader)));
            if vote.1 != leader {
                continue;
            }
            let behind = (0..self.replicas).filter(|it| state.votes[*it].0 < vote.0);
            actions.extend(behind.map(|replica| Action::Follow(replica, leader)));
            let leads = state.leaders.contains(&vote);
            if self.is_quorum((0..self.replicas).filter(|it| state.votes[*it] == vote)) {
                actions.push(if leads { Action::Commit(leader) } else { Action::Win(leader) });
            }
            if let Some(sent) = state.sent.filter(|_| leads && state.needed.is_some())
                && (sent == vote || is_off(Rule::ReaderHasLeadersVote))
                && (self.is_quorum([READER, leader]) || is_off(Rule::ReaderCompletesQuorum))
            {
                actions.push(Action::Answer(leader));
            }
        }
        actions.extend(state.needed.is_none().then_some(Action::Arrive));
        if state.sent.is_none() && (state.needed.is_some() || is_off(Rule::VoteReadAfterArrival)) {
            actions.push(Action::Send);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.answered_in.is_none().then(|| state.clone())?;
        match action {
            Action::Campaign(replica) => {
                next.votes[replica] = (state.votes[replica].0 + 1, replica)
            }
            Action::Follow(replica, leader) => next.votes[replica] = state.votes[leader],
            Action::Win(leader) => _ = next.leaders.insert(state.votes[leader]),
            Action::Commit(leader) => next.committed = state.committed.max(state.votes[leader].0),
            Action::Arrive => next.needed = Some(state.committed),
            Action::Send => next.sent = Some(state.votes[READER]),
            Action::Answer(leader) => next.answered_in = Some(state.votes[leader].0),
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a read covers the earlier commits", |_, state| {
                state.answered_in.is_none() || state.answered_in >= state.needed
            }),
            Property::<Self>::sometimes(
                "a later leader answers, if two are a quorum",
                |model, state| {
                    !model.is_quorum([READER, 1]) || state.answered_in == Some(LAST_TERM)
                },
            ),
        ]
    }
}

const THREE: ReadModel = ReadModel { replicas: 3, voters: 3, without: None };
const OTHERS: [ReadModel; 2] =
    [ReadModel { replicas: 4, ..THREE }, ReadModel { replicas: 5, voters: 5, ..THREE }];

#[test]
fn a_followers_vote_confirms_the_leader_only_if_the_two_are_a_quorum() {
    holds(THREE);
    OTHERS.into_iter().for_each(holds);
}

#[test]
fn each_rule_of_a_followers_read_is_necessary() {
    for rule in [Rule::ReaderHasLeadersVote, Rule::VoteReadAfterArrival] {
        caught(rule, ReadModel { without: Some(rule), ..THREE });
    }
    let rule = Rule::ReaderCompletesQuorum;
    caught(rule, ReadModel { without: Some(rule), ..OTHERS[1] });
}
