//! Golden scripts of a region leader's mode switch. `<` marks an event and `>` the resulting action.

use super::*;
use rdb_region::switching;
use rdb_types::Epoch;
use std::fmt::Write;

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

fn vector(parts: &[(u64, u64)]) -> VersionVector {
    parts.iter().map(|(id, last)| (store(*id), *last)).collect()
}

fn held(parts: &[(u64, u64)], digest: u128) -> Result<ReplicaReport, String> {
    Ok(ReplicaReport { vector: vector(parts), digest: Digest(digest), ..ReplicaReport::default() })
}

/// A region of three replicas, its log, and its leader.
struct Region {
    state: NamespaceState,
    desired: DesiredMode,
    members: Members,
    machine: SwitchMachine,
    polls: Vec<(StoreId, u64)>,
    transcript: String,
}

impl Region {
    fn new(mode: Mode, target: Mode) -> Region {
        let three: BTreeSet<StoreId> = [1, 2, 3].map(store).into();
        Region {
            state: NamespaceState::new(mode),
            desired: DesiredMode { target, attempt: 1, accept_missing: BTreeSet::new() },
            members: Members { voters: three.clone(), all: three },
            machine: SwitchMachine::default(),
            polls: Vec::new(),
            transcript: String::new(),
        }
    }

    fn run(
        &mut self,
        event: &str,
        action: impl FnOnce(&mut SwitchMachine, Facts<'_>) -> Vec<Effect>,
    ) {
        writeln!(self.transcript, "< {event}").unwrap();
        let facts = Facts {
            namespace: NamespaceId(7),
            state: &self.state,
            desired: &self.desired,
            members: &self.members,
        };
        let effects = action(&mut self.machine, facts);
        let mut asks = BTreeSet::new();
        for effect in effects {
            match effect {
                Effect::Ask { to, ask, round } => {
                    self.polls.push((to, round));
                    let fence = rdb_proto::convert::vector(&ask.fence).unwrap();
                    asks.insert(if ask.promise {
                        format!("promise {fence} in epoch {}", ask.epoch)
                    } else {
                        format!("what do you hold in epoch {}", ask.epoch)
                    });
                }
                Effect::Propose(step) => self.propose(step),
            }
        }
        for ask in asks {
            writeln!(self.transcript, "> ask all: {ask}").unwrap();
        }
    }

    /// Commits a step immediately.
    fn propose(&mut self, step: SwitchStep) {
        let name = match step.step.as_ref().unwrap() {
            Step::SetEventual(_) => "SetEventual".to_owned(),
            Step::BeginSeal(begin) => format!("BeginSeal without {:?}", begin.accept_missing),
            Step::Seal(seal) => format!("Seal by {:?}", seal.participants),
            Step::AbortSeal(abort) => format!("AbortSeal {:?}", abort.why),
        };
        switching::take(&mut self.state, &self.members, &step).unwrap();
        self.machine.proposed();
        let state = &self.state;
        writeln!(
            self.transcript,
            "> {name}: {}{} in epoch {}",
            if state.sealing.is_some() { "sealing " } else { "" },
            state.mode,
            state.epoch
        )
        .unwrap();
    }

    fn advance(&mut self) {
        self.run("look", |machine, facts| machine.advance(facts));
    }

    fn on_seal_timeout(&mut self) {
        self.run("seal timeout", |machine, facts| machine.on_seal_timeout(facts));
    }

    fn answer(&mut self, from: u64, answer: Result<ReplicaReport, String>) {
        let at = self.polls.iter().rposition(|(to, _)| *to == store(from));
        let (_, round) = self.polls[at.unwrap()];
        self.answer_in_round(from, round, answer);
    }

    /// Delivers a response, in the current epoch unless it names another.
    fn answer_in_round(&mut self, from: u64, round: u64, answer: Result<ReplicaReport, String>) {
        let answer = answer.map(|held| match held.epoch {
            Epoch(0) => ReplicaReport { epoch: self.state.epoch, ..held },
            _ => held,
        });
        let event = match &answer {
            Ok(held) => format!("{from} holds {}", held.vector),
            Err(why) => format!("{from}: {why}"),
        };
        self.run(&event, |machine, facts| machine.on_response(facts, store(from), round, answer));
    }

    fn transcript(&self) -> Vec<&str> {
        self.transcript.lines().collect()
    }
}

#[test]
fn strong_to_eventual_is_one_step() {
    let mut region = Region::new(Mode::Strong, Mode::Eventual);
    region.advance();
    region.advance();
    assert_eq!(region.transcript(), ["< look", "> SetEventual: eventual in epoch 2", "< look"]);
}

#[test]
fn eventual_to_strong_drains_reports_promises_and_seals() {
    let mut region = Region::new(Mode::Eventual, Mode::Strong);
    region.advance();
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 9), (2, id)], 0));
    }
    region.advance();
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 10), (2, id + 1)], 0));
    }
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 10), (2, 4)], 5));
    }
    region.advance();
    assert_eq!(
        region.transcript(),
        [
            "< look",
            "> ask all: what do you hold in epoch 1",
            "< 1 holds {1: 9, 2: 1}",
            "< 2 holds {1: 9, 2: 2}",
            "< 3 holds {1: 9, 2: 3}",
            "> BeginSeal without []: sealing eventual in epoch 2",
            "< look",
            "> ask all: what do you hold in epoch 2",
            "< 1 holds {1: 10, 2: 2}",
            "< 2 holds {1: 10, 2: 3}",
            "< 3 holds {1: 10, 2: 4}",
            "> ask all: promise {1: 10, 2: 4} in epoch 2",
            "< 1 holds {1: 10, 2: 4}",
            "< 2 holds {1: 10, 2: 4}",
            "< 3 holds {1: 10, 2: 4}",
            "> Seal by [1, 2, 3]: strong in epoch 3",
            "< look",
        ]
    );
}

#[test]
fn writes_go_on_while_a_replica_is_missing_or_far_behind() {
    let mut region = Region::new(Mode::Eventual, Mode::Strong);
    region.advance();
    region.answer(1, held(&[(1, 9000)], 0));
    region.answer(2, held(&[(1, 9000)], 0));
    region.answer(3, Err("no answer within 500 ms".into()));
    region.advance();
    region.answer(1, held(&[(1, 9000)], 0));
    region.answer(2, held(&[(1, 9000)], 0));
    region.answer(3, held(&[(1, 10)], 0));
    assert!(region.state.sealing.is_none());
    let facts = Facts {
        namespace: NamespaceId(7),
        state: &region.state,
        desired: &region.desired,
        members: &region.members,
    };
    let progress = region.machine.progress(facts);
    assert_eq!(progress.step, "draining");
    assert_eq!(progress.why, "store 3: 8990 writes are missing there");
    assert_eq!((progress.remaining_writes, progress.waiting_for), (8990, vec![3]));
}

#[test]
fn fewer_writes_may_be_missing_where_they_are_large() {
    for (entry_bytes, begins) in [(100, true), (500_000, false)] {
        let mut region = Region::new(Mode::Eventual, Mode::Strong);
        region.advance();
        let large = ReplicaReport { entry_bytes, ..held(&[(1, 100)], 0).unwrap() };
        region.answer(1, Ok(large));
        region.answer(2, held(&[(1, 100)], 0));
        region.answer(3, held(&[(1, 60)], 0));
        assert_eq!(region.state.sealing.is_some(), begins);
    }
}

#[test]
fn a_store_that_may_be_missing_takes_part_if_it_can() {
    for (answer, without) in [(held(&[(1, 9)], 0), "[]"), (Err("no answer".into()), "[3]")] {
        let mut region = Region::new(Mode::Eventual, Mode::Strong);
        region.desired.accept_missing = [store(3)].into();
        region.advance();
        region.answer(1, held(&[(1, 9)], 0));
        region.answer(2, held(&[(1, 9)], 0));
        region.answer(3, answer);
        let last = region.transcript().pop().unwrap().to_owned();
        assert_eq!(last, format!("> BeginSeal without {without}: sealing eventual in epoch 2"));
    }
}

/// Regression: writes paused for a second repeatedly, because a participant lacked writes that were no longer in any
/// origin log.
#[test]
fn store_that_needs_anti_entropy_does_not_join_a_seal() {
    for (accepted, last) in [
        (false, "< 3 holds {1: 5}"),
        (true, "> BeginSeal without [3]: sealing eventual in epoch 2"),
    ] {
        let mut region = Region::new(Mode::Eventual, Mode::Strong);
        if accepted {
            region.desired.accept_missing = [store(3)].into();
        }
        region.advance();
        let truncated_through = |through| {
            let held = held(&[(1, 9)], 0).unwrap();
            Ok(ReplicaReport { truncated: vector(&[(1, through)]), ..held })
        };
        region.answer(1, truncated_through(7));
        region.answer(2, truncated_through(6));
        region.answer(3, held(&[(1, 5)], 0));
        assert_eq!(region.transcript().pop().unwrap(), last);
    }
}

#[test]
fn a_store_whose_missing_writes_one_log_still_has_takes_part() {
    let mut region = Region::new(Mode::Eventual, Mode::Strong);
    region.advance();
    let truncated_through = |through| {
        let held = held(&[(1, 9)], 0).unwrap();
        Ok(ReplicaReport { truncated: vector(&[(1, through)]), ..held })
    };
    region.answer(1, truncated_through(7));
    region.answer(2, truncated_through(5));
    region.answer(3, held(&[(1, 5)], 0));
    region.advance();
    region.answer(1, truncated_through(7));
    region.answer(2, truncated_through(5));
    let (to, ask) = {
        let facts = Facts {
            namespace: NamespaceId(7),
            state: &region.state,
            desired: &region.desired,
            members: &region.members,
        };
        let (_, round) = *region.polls.last().unwrap();
        let answer = ReplicaReport { epoch: region.state.epoch, ..held(&[(1, 5)], 0).unwrap() };
        let mut effects = region.machine.on_response(facts, store(3), round, Ok(answer));
        match effects.pop() {
            Some(Effect::Ask { to, ask, .. }) => (to, ask),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(to, store(3));
    assert_eq!(
        ask.holders,
        [OriginHolder { origin: 1, store_id: 2 }],
        "whose log goes back far enough"
    );
}

#[test]
fn optional_store_that_failed_is_left_out_of_the_next_seal() {
    let mut region = sealing();
    region.desired.accept_missing = [store(3)].into();
    region.answer(1, held(&[(1, 9)], 0));
    region.answer(2, held(&[(1, 9)], 0));
    region.on_seal_timeout();
    region.advance();
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 9)], 0));
    }
    assert_eq!(
        region.transcript().pop().unwrap(),
        "> BeginSeal without [3]: sealing eventual in epoch 4"
    );
}

#[test]
fn optional_store_whose_writes_nobody_can_fetch_is_left_out_of_the_next_seal() {
    let ahead = || held(&[(1, 9), (3, 1)], 0);
    let report = |region: &mut Region| {
        region.answer(1, held(&[(1, 9)], 0));
        region.answer(2, held(&[(1, 9)], 0));
        region.answer(3, ahead());
    };
    for (is_optional, has_fetched, participants) in
        [(true, false, 2), (true, true, 3), (false, false, 3)]
    {
        let mut region = sealing();
        region.desired.accept_missing.extend(is_optional.then(|| store(3)));
        report(&mut region);
        region.answer(1, Err("clock skew".into()));
        region.answer(2, if has_fetched { ahead() } else { Err("clock skew".into()) });
        region.answer(3, ahead());
        region.on_seal_timeout();
        region.advance();
        report(&mut region);
        assert_eq!(region.state.sealing.unwrap().participants.len(), participants);
    }
}

#[test]
fn optional_store_whose_backlog_does_not_shrink_is_left_out() {
    for (is_optional, per_round, participants) in
        [(true, 0, Some(2)), (true, 1, None), (false, 0, None)]
    {
        let mut region = Region::new(Mode::Eventual, Mode::Strong);
        region.desired.accept_missing.extend(is_optional.then(|| store(3)));
        for round in 0..u64::from(STALLED_ROUNDS) + 2 {
            assert!(region.state.sealing.is_none());
            region.advance();
            region.answer(1, held(&[(3, 1 + round * per_round)], 0));
            region.answer(2, held(&[(3, 1)], 0));
            region.answer(3, held(&[(3, 9000)], 0));
        }
        assert_eq!(region.state.sealing.map(|it| it.participants.len()), participants);
    }
}

/// A region that is being sealed, whose participants have been asked.
fn sealing() -> Region {
    let mut region = Region::new(Mode::Eventual, Mode::Strong);
    region.advance();
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 9)], 0));
    }
    region.advance();
    region.transcript.clear();
    region
}

#[test]
fn a_participant_that_dies_ends_the_seal_and_is_named() {
    let mut region = sealing();
    region.answer(1, held(&[(1, 9)], 0));
    region.on_seal_timeout();
    assert_eq!(
        region.transcript(),
        [
            "< 1 holds {1: 9}",
            "< seal timeout",
            "> AbortSeal \"store 2: it does not answer; store 3: it does not answer\": eventual in epoch 3",
        ]
    );
}

#[test]
fn answers_that_come_late_do_not_count() {
    let mut region = sealing();
    let (_, old) = region.polls[0];
    for id in [1, 2, 3] {
        region.answer_in_round(id, old, held(&[(1, 9)], 0));
    }
    assert!(region.transcript().iter().all(|line| line.starts_with('<')), "of an earlier round");
    region.state.epoch = Epoch(9);
    region.state.sealing = None;
    region.answer(1, held(&[(1, 9)], 0));
    assert_eq!(
        region.transcript().pop().unwrap(),
        "> ask all: what do you hold in epoch 9",
        "the log went on: it begins anew"
    );
}

/// Regression: a store lost and regained leadership, which restarted its round numbers. Responses from before the seal
/// were taken for current ones twice, so a write acknowledged in between was left out of the fence.
#[test]
fn answers_of_an_earlier_epoch_do_not_count_whatever_round_they_name() {
    let mut region = sealing();
    region.machine = SwitchMachine::default();
    region.advance();
    region.transcript.clear();
    let before_the_seal = || {
        let held = held(&[(1, 9)], 0).unwrap();
        Ok(ReplicaReport { epoch: Epoch(1), ..held })
    };
    region.answer(1, held(&[(1, 9)], 0));
    region.answer(2, before_the_seal());
    region.answer(3, held(&[(1, 9)], 0));
    region.answer(2, held(&[(1, 9), (2, 1)], 0));
    assert_eq!(
        region.transcript(),
        [
            "< 1 holds {1: 9}",
            "< 2 holds {1: 9}",
            "< 3 holds {1: 9}",
            "< 2 holds {1: 9, 2: 1}",
            "> ask all: promise {1: 9, 2: 1} in epoch 2",
        ]
    );
}

#[test]
fn replicas_that_differ_are_not_sealed() {
    let mut region = sealing();
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 9)], 0));
    }
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 9)], u128::from(id / 3)));
    }
    assert!(
        region
            .transcript()
            .pop()
            .unwrap()
            .starts_with("> AbortSeal \"stores 1, 2, 3 have seen the same")
    );
}

#[test]
fn a_replica_that_holds_more_than_the_fence_is_not_sealed() {
    let mut region = sealing();
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 9)], 0));
    }
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 8 + id)], 0));
    }
    assert!(region.transcript().pop().unwrap().starts_with("> AbortSeal"));
}

#[test]
fn new_leader_resumes_from_the_committed_state() {
    let mut region = sealing();
    for id in [1, 2, 3] {
        region.answer(id, held(&[(1, 9)], 0));
    }
    region.machine = SwitchMachine::default();
    region.transcript.clear();
    region.advance();
    assert_eq!(region.transcript(), ["< look", "> ask all: what do you hold in epoch 2"]);
}

#[test]
fn cancel_aborts_the_seal_and_is_recorded_in_every_region() {
    let mut region = sealing();
    region.desired =
        DesiredMode { target: Mode::Eventual, attempt: 2, accept_missing: BTreeSet::new() };
    region.advance();
    region.advance();
    assert_eq!(
        region.transcript(),
        [
            "< look",
            "> AbortSeal \"the switch was cancelled or superseded\": eventual in epoch 3",
            "< look",
        ]
    );
    assert_eq!(region.state.attempt, 2);
    // A region that was not sealing also records the attempt, so that an older one cannot return.
    let mut region = Region::new(Mode::Eventual, Mode::Eventual);
    region.advance();
    assert_eq!(region.transcript().pop().unwrap(), "> AbortSeal \"\": eventual in epoch 1");
    assert_eq!(region.state.attempt, 1);
}

#[test]
fn outdated_attempt_is_ignored() {
    let mut region = Region::new(Mode::Eventual, Mode::Strong);
    region.state.attempt = 5;
    region.advance();
    assert_eq!(region.transcript(), ["< look"]);
}

#[test]
fn sequence_numbers_that_a_crash_skipped_are_not_missing_writes() {
    let mut region = Region::new(Mode::Eventual, Mode::Strong);
    region.advance();
    let mut restarted = held(&[(1, 65_540)], 0).unwrap();
    restarted.skipped.add(store(1), 11, 65_537);
    region.answer(1, Ok(restarted));
    region.answer(2, held(&[(1, 65_540)], 0));
    region.answer(3, held(&[(1, 10)], 0));
    assert_eq!(region.machine.remaining_writes, 3);
    assert!(region.state.sealing.is_some());
}

#[test]
fn only_the_seal_of_a_split_can_wait_for_steady_contact() {
    let can_wait = |target, is_due, retired: &[u64]| {
        let Region { mut state, desired, members, .. } = Region::new(Mode::Eventual, target);
        state.fence_due = Some(BTreeSet::new());
        state.pending_split = Some(rdb_proto::raft::PendingSplit { is_due, ..Default::default() });
        Facts { namespace: NamespaceId(7), state: &state, desired: &desired, members: &members }
            .drains_only_for_split(&retired.iter().copied().map(store).collect())
    };
    assert!(can_wait(Mode::Eventual, true, &[]));
    assert!(can_wait(Mode::Eventual, true, &[4]), "that store has left");
    assert!(!can_wait(Mode::Eventual, true, &[3]));
    assert!(!can_wait(Mode::Eventual, false, &[]));
    assert!(!can_wait(Mode::Strong, true, &[]));
}
