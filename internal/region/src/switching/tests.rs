//! Tests the valid and invalid steps of a mode switch.

use super::*;
use rdb_proto::raft::{AbortSeal, BeginSeal, Seal, SetEventual};
use rdb_types::{Reason, VersionVector};

fn store(id: u64) -> StoreId {
    StoreId::new(id).unwrap()
}

fn members() -> Members {
    let three: BTreeSet<StoreId> = [1, 2, 3].map(store).into();
    Members { voters: three.clone(), all: three }
}

fn vector(parts: &[(u64, u64)]) -> VersionVector {
    parts.iter().map(|(id, last)| (store(*id), *last)).collect()
}

fn step(attempt: u64, expected_epoch: u64, step: Step) -> SwitchStep {
    SwitchStep { namespace_id: 7, attempt, expected_epoch, step: Some(step) }
}

fn begin(missing: &[u32]) -> Step {
    Step::BeginSeal(BeginSeal { accept_missing: missing.to_vec() })
}

fn seal(participants: &[u32]) -> Step {
    Step::Seal(Seal {
        reopen: false,
        fence: convert::vector_to_wire(&vector(&[(1, 5), (2, 3)])),
        digest: Digest(9).to_bytes().to_vec().into(),
        expiry_cutoff_ms: 70,
        last_timestamp: 1,
        participants: participants.to_vec(),
    })
}

fn abort(why: &str) -> Step {
    Step::AbortSeal(AbortSeal { why: why.into() })
}

fn open() -> Step {
    Step::SetEventual(SetEventual {})
}

/// Applies the steps in order and describes the outcome of each.
fn run_steps(state: &mut NamespaceState, steps: Vec<SwitchStep>) -> Vec<String> {
    let mut changes = Vec::new();
    for step in steps {
        let before = state.clone();
        let change = match take(state, &members(), &step) {
            Ok(change) => format!("{change:?}"),
            Err(error) => {
                assert_eq!(error.reason, Reason::StaleEpoch);
                assert_eq!(*state, before, "what does not count changes nothing");
                "-".to_owned()
            }
        };
        let sealing = if state.sealing.is_some() { "sealing" } else { state.mode.as_str() };
        changes.push(format!("{change} {sealing}({}) attempt {}", state.epoch, state.attempt));
    }
    changes
}

#[test]
fn switch_to_eventual_and_back_with_an_abort() {
    let mut state = NamespaceState::new(Mode::Strong);
    let changes = run_steps(
        &mut state,
        vec![
            step(1, 1, open()),
            step(2, 2, begin(&[])),
            step(2, 3, abort("store 3 does not answer")),
            step(2, 4, begin(&[])),
            step(2, 5, seal(&[1, 2, 3])),
            step(3, 6, open()),
        ],
    );
    assert_eq!(
        changes,
        [
            "Opened eventual(2) attempt 1",
            "Begun sealing(3) attempt 2",
            "Aborted eventual(4) attempt 2",
            "Begun sealing(5) attempt 2",
            "Sealed strong(6) attempt 2",
            "Opened eventual(7) attempt 3",
        ]
    );
    let fence = vector(&[(1, 5), (2, 3)]);
    assert_eq!(state.fences, [Fence { epoch: Epoch(6), vector: fence }]);
    assert_eq!((state.digest, state.expired_through_ms), (Digest(9), 70));
    assert_eq!(state.last_abort, "");
}

#[test]
fn delayed_steps_have_no_effect() {
    let mut state = NamespaceState::new(Mode::Eventual);
    let changes = run_steps(
        &mut state,
        vec![
            step(1, 1, begin(&[])),
            // A second leader proposes the same step.
            step(1, 1, begin(&[])),
            step(1, 2, abort("why")),
            // A seal for the aborted epoch, then a `BeginSeal` of a superseded attempt.
            step(1, 2, seal(&[1, 2, 3])),
            step(2, 3, abort("")),
            step(1, 3, begin(&[])),
            // These steps are invalid in this state.
            step(2, 3, open()),
            step(2, 3, seal(&[1, 2, 3])),
        ],
    );
    assert_eq!(
        changes,
        [
            "Begun sealing(2) attempt 1",
            "- sealing(2) attempt 1",
            "Aborted eventual(3) attempt 1",
            "- eventual(3) attempt 1",
            "AttemptRecorded eventual(3) attempt 2",
            "- eventual(3) attempt 2",
            "- eventual(3) attempt 2",
            "- eventual(3) attempt 2",
        ]
    );
    assert_eq!(state.last_abort, "why");
}

#[test]
fn participants_are_a_quorum_and_the_same_to_the_end() {
    let mut state = NamespaceState::new(Mode::Eventual);
    let changes = run_steps(
        &mut state,
        vec![
            step(1, 1, begin(&[2, 3])),
            step(1, 1, begin(&[3])),
            step(1, 2, seal(&[1, 2, 3])),
            step(1, 2, seal(&[1, 2])),
        ],
    );
    assert_eq!(
        changes,
        [
            "- eventual(1) attempt 0",
            "Begun sealing(2) attempt 1",
            "- sealing(2) attempt 1",
            "Sealed strong(3) attempt 1",
        ]
    );
}

#[test]
fn replica_becomes_strong_only_with_exactly_the_sealed_data() {
    let mut state = NamespaceState::new(Mode::Eventual);
    run_steps(&mut state, vec![step(1, 1, begin(&[3]))]);
    let Step::Seal(seal) = seal(&[1, 2]) else { unreachable!() };
    let local_state = EventualState {
        vector: vector(&[(1, 5), (2, 3)]),
        digest: Digest(9),
        ..EventualState::default()
    };
    assert_eq!(check_can_seal(&state, store(1), &seal, &local_state), Ok(()));
    assert!(check_can_seal(&state, store(3), &seal, &local_state).is_err(), "no participant");
    for wrong in [
        EventualState { vector: vector(&[(1, 5)]), ..local_state.clone() },
        EventualState { vector: vector(&[(1, 5), (2, 4)]), ..local_state.clone() },
        EventualState { digest: Digest(8), ..local_state.clone() },
        EventualState { partial: vector(&[(2, 9)]), digest: Digest(8), ..local_state.clone() },
    ] {
        assert!(check_can_seal(&state, store(1), &seal, &wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn periods_are_identified_by_the_last_seal() {
    let mut later = NamespaceState::new(Mode::Eventual);
    let first = later.clone();
    run_steps(&mut later, vec![step(1, 1, begin(&[]))]);
    assert!(same_period(&first, &later), "while it is sealed, too");
    assert_eq!(fence_after(&first, &later), None);
    run_steps(&mut later, vec![step(1, 2, seal(&[1, 2, 3]))]);
    assert!(!same_period(&first, &later));
    assert_eq!(fence_after(&first, &later).unwrap().epoch, Epoch(3));
    let strong = later.clone();
    run_steps(&mut later, vec![step(2, 3, open())]);
    assert!(!same_period(&first, &later) && !same_period(&strong, &later));
    let second = later.clone();
    assert_eq!(fence_after(&first, &later).unwrap().epoch, Epoch(3));
    for _ in 0..2 * FENCES_KEPT {
        let (attempt, epoch) = (later.attempt + 1, later.epoch.0);
        run_steps(
            &mut later,
            vec![
                step(attempt, epoch, begin(&[])),
                step(attempt, epoch + 1, seal(&[1, 2, 3])),
                step(attempt + 1, epoch + 2, open()),
            ],
        );
    }
    assert_eq!(later.fences.len(), FENCES_KEPT);
    assert!(fence_after(&second, &later).unwrap().epoch > Epoch(3));
}

#[test]
fn a_replica_has_missed_a_switch_until_it_applies_the_last_step() {
    use Mode::{Eventual, Strong};
    for (settled_attempt, mode, replica, has_missed) in [
        (0, Eventual, None, false),
        (1, Strong, None, true),
        (1, Strong, Some((0, Eventual)), true),
        (1, Strong, Some((1, Eventual)), true),
        (1, Strong, Some((1, Strong)), false),
        // The replica is ahead of the row.
        (1, Strong, Some((2, Eventual)), false),
        // The namespace was switched back, and the replica is in the earlier eventual period.
        (2, Eventual, Some((0, Eventual)), true),
    ] {
        let mode = convert::mode_to_wire(mode);
        let row = NamespaceRow { settled_attempt, mode, ..NamespaceRow::default() };
        let state =
            replica.map(|(attempt, it)| NamespaceState { attempt, ..NamespaceState::new(it) });
        assert_eq!(has_missed_switch(&row, state.as_ref()), has_missed, "{row:?}, {replica:?}");
    }
}
