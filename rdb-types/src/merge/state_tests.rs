//! Tests the laws of [`MergeState::join`] and the stored form, on states that three stores can reach.

use super::{MergeState, Number, WriteId};
use crate::collection::Kind;
use crate::timestamp::EPOCH_UNIX_MS;
use crate::{Deadline, Epoch, Record, Shift, StoreId, Timestamp};
use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

#[derive(Clone, Copy, Debug)]
enum Step {
    Assign(Option<&'static str>, u64),
    Add(Kind),
    Remove,
    Increment(&'static str),
    Expire(u64),
    MoveDate(i64),
    ClearExpired,
    JoinFrom(usize),
}

const STEPS: &[Step] = &[
    Step::Assign(None, 0),
    Step::Assign(Some("100"), 0),
    Step::Assign(Some("text"), EPOCH_UNIX_MS + 20),
    Step::Add(Kind::Hash),
    Step::Add(Kind::Set),
    Step::Remove,
    Step::Increment("7"),
    Step::Increment("-3"),
    Step::Increment("0.1"),
    Step::Expire(0),
    Step::Expire(EPOCH_UNIX_MS + 12),
    Step::MoveDate(4),
    Step::MoveDate(9),
    Step::ClearExpired,
    Step::JoinFrom(0),
    Step::JoinFrom(1),
    Step::JoinFrom(2),
];

/// The states after each step. A step has a store, and that store's clock skew in milliseconds.
fn history(steps: Vec<(usize, u64, Step)>) -> Vec<MergeState> {
    let mut stores: [MergeState; 3] = Default::default();
    let mut history = Vec::new();
    for (sequence, (at, skew_ms, step)) in (1u64..).zip(steps) {
        let mut state = stores[at].clone();
        let store = StoreId::new(at as u64 + 1).unwrap();
        let clock = Timestamp::pack(EPOCH_UNIX_MS + sequence + skew_ms, 0, store);
        let write = WriteId { timestamp: clock.at_least_after(state.newest.timestamp), sequence };
        match step {
            Step::Assign(value, at_ms) => {
                state.assign(write, value.map(Bytes::from), Deadline::date(at_ms, Shift(0)));
            }
            Step::Add(kind) => state.add(write, kind),
            Step::Remove => state.note(write),
            Step::Increment(result) => {
                state.increment(write, Number::Text, result.into());
                state.add(write, Kind::String);
            }
            Step::Expire(at_ms) => state.set_expiry(write, Deadline::date(at_ms, Shift(0))),
            Step::MoveDate(lead_ms) => {
                if let Some(moved) = state.expiry().1.moved(Shift(lead_ms), 0) {
                    state.move_date(write, moved);
                }
            }
            Step::ClearExpired => {
                state.clear_expired(write.timestamp);
                state.note(write);
            }
            Step::JoinFrom(from) => state.join(&stores[from]),
        }
        history.push(state.clone());
        stores[at] = state;
    }
    history
}

/// Three states from one history of a key.
fn states() -> impl Strategy<Value = [MergeState; 3]> {
    let step = (0..3usize, 0..5u64, prop::sample::select(STEPS));
    (prop::collection::vec(step, 1..24), any::<[u8; 3]>()).prop_map(|(steps, picks)| {
        let history = history(steps);
        picks.map(|pick| history[usize::from(pick) % history.len()].clone())
    })
}

fn joined(left: &MergeState, right: &MergeState) -> MergeState {
    let mut state = left.clone();
    state.join(right);
    state
}

/// Everything that readers, digests and sweeps take from a state.
fn view(state: &MergeState) -> (Record, Timestamp, Timestamp) {
    let record = state.key_record(Epoch(1), 1, Bytes::new());
    (Record { merge_state: Bytes::new(), ..record }, state.hidden_through(), state.visible_above())
}

#[test]
fn a_moved_date_loses_to_an_older_write_that_it_has_not_seen() {
    let (date, moved) = (Step::Assign(Some("v"), EPOCH_UNIX_MS + 500), Step::MoveDate(7));
    for (concurrent, expected_ms) in [
        (Step::Remove, EPOCH_UNIX_MS + 507),
        (Step::Expire(0), 0),
        (Step::Assign(Some("new"), 0), 0),
        (Step::Expire(EPOCH_UNIX_MS + 90), EPOCH_UNIX_MS + 90),
    ] {
        let steps = [(0, date), (1, Step::JoinFrom(0)), (1, concurrent), (0, moved)];
        let states = history(steps.map(|(store, step)| (store, 0, step)).to_vec());
        for merged in [joined(&states[2], &states[3]), joined(&states[3], &states[2])] {
            assert_eq!(view(&merged).0.expires_at_ms, expected_ms, "{concurrent:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn join_is_commutative_associative_and_idempotent(states in states()) {
        let [a, b, c] = &states;
        let (ab, bc) = (joined(a, b), joined(b, c));
        prop_assert_eq!(view(&ab), view(&joined(b, a)));
        prop_assert_eq!(view(&joined(&ab, c)), view(&joined(a, &bc)));
        prop_assert_eq!(view(&joined(a, a)), view(a));
        prop_assert_eq!(view(&joined(&ab, b)), view(&ab));
    }

    #[test]
    fn a_stored_record_merges_like_its_state(states in states()) {
        let [a, b, _] = &states;
        let stored = MergeState::of(&a.key_record(Epoch(1), 1, Bytes::new()), Epoch(0)).unwrap();
        prop_assert_eq!(view(&joined(&stored, b)), view(&joined(a, b)));
    }

    #[test]
    fn the_stored_form_round_trips_and_corruption_never_panics(
        states in states(), position in any::<u16>(), byte in any::<u8>(),
    ) {
        let [a, b, _] = &states;
        let (state, value) = (joined(a, b), Bytes::from("100"));
        let encoded = state.encode(Some(&value));
        prop_assert_eq!(MergeState::decode(encoded.clone(), &value), Some(state));
        let position = usize::from(position) % encoded.len();
        prop_assert_eq!(MergeState::decode(encoded.slice(..position), &value), None);
        let mut corrupt = encoded.to_vec();
        corrupt[position] = byte;
        if let Some(state) = MergeState::decode(corrupt.into(), &value) {
            prop_assert!(view(&joined(&state, a)).0.timestamp >= a.newest.timestamp);
        }
    }
}
