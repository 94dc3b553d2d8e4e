//! The model of a leader's linearizable read, which a round confirms or a lease allows.
//!
//! Replica 0 leads term 1, and replica 2 stands for term 2. The real [`Ballot`] and [`Lease`] decide. Time passes in halves
//! of a promise. Votes take a while to save, followers restart, and the leader is suspended, transfers, or gives the vote of
//! replica 1 to replica 3. A successor commits a write as soon as it is elected.

use super::{ModelState, Rule, caught, holds};
use rdb_proto::raft::Vote;
use rdb_raft::is_quorum;
use rdb_raft::lease::{Ballot, Lease, MAX_DRIFT_PERCENT, MAX_PROMISE};
use stateright::{Model, Property};
use std::collections::BTreeSet;
use std::time::Duration;

const LEADER: Vote = Vote { term: 1, node: 0, committed: true };
const CANDIDATE: Vote = Vote { term: 2, node: 2, committed: false };
const LAST_TICK: u32 = 3;

#[derive(Clone, Copy)]
struct Leases {
    without: Option<Rule>,
    /// Each run has one of these actions, which keeps it small.
    event: Action,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    ticks: u32,
    /// The ticks that the leader's clock has missed.
    missed: u32,
    ballots: [Ballot; 4],
    saved: [Vote; 4],
    lease: Lease,
    requests: u8,
    response: Option<Response>,
    has_had_event: bool,
    /// Whether a follower was sent a commit index that the leader has not recorded yet.
    has_announced: bool,
    /// Whether the read must see a write that the leader's recorded commit index lacks, and whether its index covers that.
    read: Option<(bool, bool)>,
    answered_by: Option<Action>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Response {
    from: usize,
    sent_at: Duration,
    promise: Duration,
    is_after_arrival: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Action {
    Tick,
    Ask(usize),
    Receive,
    BeginVote(usize),
    SaveVote(usize),
    Release(usize),
    Arrive,
    AnswerByRound,
    AnswerByLease,
    Restart,
    Suspend,
    Transfer,
    Exchange,
    Announce,
}

impl ModelState for State {
    fn trace_line(&self) -> String {
        format!("{self:?}")
    }
}

impl State {
    fn now(&self) -> Duration {
        MAX_PROMISE / 2 * self.ticks
    }

    /// The leader's clock is as slow as it may be.
    fn leaders_time(&self) -> Duration {
        MAX_PROMISE / 2 * (self.ticks - self.missed) * (100 - MAX_DRIFT_PERCENT) / 100
    }

    fn with_vote(&self, vote: Vote) -> BTreeSet<u64> {
        (0..4).filter(|it| self.saved[*it as usize] == vote).collect()
    }
}

impl Leases {
    fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn has_had(&self, state: &State, event: Action) -> bool {
        state.has_had_event && self.event == event
    }

    fn voters(is_exchanged: bool) -> [BTreeSet<u64>; 1] {
        [[0, if is_exchanged { 3 } else { 1 }, 2].into()]
    }

    fn has_successor(&self, state: &State) -> bool {
        let voters = Leases::voters(self.has_had(state, Action::Exchange));
        is_quorum(&state.with_vote(CANDIDATE), &voters)
    }
}

impl Model for Leases {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            ticks: 0,
            missed: 0,
            ballots: [LEADER; 4].map(Ballot::new),
            saved: [LEADER; 4],
            lease: Lease::default(),
            requests: 0,
            response: None,
            has_had_event: false,
            has_announced: false,
            read: None,
            answered_by: None,
        }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Tick, Ask(1), Ask(2), Receive, Arrive, AnswerByRound, AnswerByLease]);
        let replicas = 0..if self.event == Exchange { 4 } else { 3 };
        actions.extend(replicas.flat_map(|it| [BeginVote(it), SaveVote(it)]));
        actions.extend([Release(1), Release(2), self.event]);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let only_if = |holds: bool| holds.then_some(());
        let mut next = state.answered_by.is_none().then(|| state.clone())?;
        let (now, is_exchanged) = (state.now(), self.has_had(state, Action::Exchange));
        let leads = state.ballots[0].vote() == LEADER || !self.keeps(Rule::LeaderChecksOwnVote);
        if action == self.event {
            only_if(!std::mem::replace(&mut next.has_had_event, true))?;
        }
        match action {
            Action::Tick => next.ticks = Some(state.ticks + 1).filter(|it| *it <= LAST_TICK)?,
            Action::Ask(from) => {
                only_if(state.requests < 2 && state.response.is_none())?;
                let promise = next.ballots[from].confirm(LEADER, MAX_PROMISE, now)?;
                let (sent_at, is_after_arrival) = (state.leaders_time(), state.read.is_some());
                next.response = Some(Response { from, sent_at, promise, is_after_arrival });
                next.requests += 1;
            }
            Action::Receive => {
                let Response { from, sent_at, promise, .. } = next.response.take()?;
                let is_kept = self.keeps(Rule::LeaseFromRequest);
                let start = if is_kept { sent_at } else { state.leaders_time() };
                next.lease.record(LEADER.term, from as u64, start, promise);
            }
            Action::BeginVote(replica) => {
                only_if(state.ballots[replica].vote() == LEADER)?;
                only_if(replica == 2 || state.saved[2] == CANDIDATE)?;
                next.ballots[replica].begin(CANDIDATE);
            }
            Action::SaveVote(replica) => {
                let ballot = &mut next.ballots[replica];
                let is_free = ballot.blocked_until().is_none_or(|until| until <= now);
                only_if(ballot.vote() != state.saved[replica])?;
                only_if(is_free || !self.keeps(Rule::VoteAwaitsPromise))?;
                ballot.saved();
                next.saved[replica] = CANDIDATE;
            }
            Action::Release(replica) => {
                only_if(self.has_had(state, Action::Transfer))?;
                next.ballots[replica].release(LEADER.term);
            }
            Action::Arrive => {
                let is_covered = self.keeps(Rule::IndexCoversAnnounced);
                only_if(state.read.is_none())?;
                next.read = Some(match self.has_successor(state) {
                    true => (true, false),
                    false => (state.has_announced, is_covered),
                });
            }
            Action::AnswerByRound => {
                let (response, _) = state.response.zip(state.read)?;
                only_if(response.is_after_arrival || !self.keeps(Rule::ConfirmedAfterArrival))?;
                let both = [0, response.from as u64].into();
                only_if(leads && is_quorum(&both, &Leases::voters(is_exchanged)))?;
                next.answered_by = Some(action);
            }
            Action::AnswerByLease => {
                let voters = Leases::voters(is_exchanged && self.keeps(Rule::LeaseOfCurrentVoters));
                only_if(leads && state.read.is_some())?;
                only_if(state.lease.holds(LEADER, &voters, state.leaders_time()))?;
                next.answered_by = Some(action);
            }
            Action::Restart => {
                next.ballots[1] = Ballot::new(state.saved[1]);
                if self.keeps(Rule::RestartAssumesPromise) {
                    next.ballots[1].restart(1, now);
                }
            }
            Action::Suspend => {
                next.ticks = Some(state.ticks + 2).filter(|it| *it <= LAST_TICK)?;
                next.missed = if self.keeps(Rule::ClockRunsInSuspend) { 0 } else { 2 };
            }
            Action::Transfer if self.keeps(Rule::TransferEndsLease) => next.lease.end(LEADER.term),
            Action::Transfer => {}
            Action::Exchange => {
                let both = [false, true].map(Leases::voters).concat();
                only_if(is_quorum(&state.with_vote(LEADER), &both))?;
            }
            Action::Announce => next.has_announced = true,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("a read covers the earlier commits", |_, state| {
                state.answered_by.is_none() || state.read != Some((true, false))
            }),
            Property::<Self>::sometimes("a round answers", |_, state| {
                state.answered_by == Some(Action::AnswerByRound)
            }),
            Property::<Self>::sometimes("a lease answers while a vote waits", |_, state| {
                state.answered_by == Some(Action::AnswerByLease) && state.saved[2] == CANDIDATE
            }),
            Property::<Self>::sometimes("a successor follows a lease", |model, state| {
                state.lease != Lease::default() && model.has_successor(state)
            }),
            Property::<Self>::sometimes("a transfer need not wait", |model, state| {
                let is_at_once = state.ticks == 0 && state.requests == 2;
                model.event != Action::Transfer || (is_at_once && model.has_successor(state))
            }),
        ]
    }
}

#[test]
fn a_leaders_read_covers_the_commits_of_any_successor() {
    use Action::*;
    for event in [Restart, Suspend, Transfer, Exchange, Announce] {
        holds(Leases { without: None, event });
    }
}

#[test]
fn each_rule_of_a_leaders_read_is_necessary() {
    for (rule, event) in [
        (Rule::ConfirmedAfterArrival, Action::Announce),
        (Rule::LeaderChecksOwnVote, Action::Announce),
        (Rule::IndexCoversAnnounced, Action::Announce),
        (Rule::VoteAwaitsPromise, Action::Announce),
        (Rule::LeaseFromRequest, Action::Announce),
        (Rule::RestartAssumesPromise, Action::Restart),
        (Rule::ClockRunsInSuspend, Action::Suspend),
        (Rule::TransferEndsLease, Action::Transfer),
        (Rule::LeaseOfCurrentVoters, Action::Exchange),
    ] {
        caught(rule, Leases { without: Some(rule), event });
    }
}
