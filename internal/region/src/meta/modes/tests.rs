//! Tests each rule of [`super`] as a command and the resulting row.

use super::*;
use rdb_proto::raft::{
    BootstrapConfig, DeclaredNamespace, Member, ModeVote, RegisterStore, SetTarget, SettleTarget,
};

const STRONG: i32 = 1;
const EVENTUAL: i32 = 2;

/// Three registered stores and the strong namespace `logs`.
fn three_stores() -> MetaState {
    let mut state = MetaState::default();
    state.init_cluster(&BootstrapConfig {
        cluster_id: "c".into(),
        members: (1..=3).map(member).collect(),
        namespaces: vec![declares(STRONG)],
        default_mode: STRONG,
        ..Default::default()
    });
    for store in 1..=3 {
        register(&mut state, store, Some(STRONG));
    }
    state
}

fn member(store_id: u32) -> Member {
    Member { store_id, store_uuid: format!("u{store_id}"), address: format!("a:{store_id}") }
}

fn declares(mode: i32) -> DeclaredNamespace {
    DeclaredNamespace { name: "logs".into(), keyspace_events: 0, mode, policies: None }
}

fn register(state: &mut MetaState, store: u32, mode: Option<i32>) -> NamespaceRow {
    let command = RegisterStore {
        member: Some(member(store)),
        declared: mode.map(declares).into_iter().collect(),
        ..Default::default()
    };
    state.register_store(&command).unwrap();
    row(state)
}

fn row(state: &MetaState) -> NamespaceRow {
    state.namespace("logs").cloned().unwrap()
}

fn request_mode(mode: i32, accept_missing: &[u32]) -> SetTarget {
    SetTarget { name: "logs".into(), mode, accept_missing: accept_missing.to_vec(), cancel: false }
}

fn cancel() -> SetTarget {
    SetTarget { cancel: true, ..request_mode(0, &[]) }
}

fn settle(state: &MetaState, attempt: u64, why: &str) -> SettleTarget {
    SettleTarget {
        namespace_id: row(state).id,
        attempt,
        why: why.into(),
        waiting_for: if why.is_empty() { vec![] } else { vec![3] },
    }
}

/// Mode, target, attempt, settled attempt.
fn switch_state(row: &NamespaceRow) -> (i32, i32, u64, u64) {
    (row.mode, row.target, row.attempt, row.settled_attempt)
}

#[test]
fn a_new_namespace_is_settled_in_its_mode() {
    let state = three_stores();
    assert_eq!(switch_state(&row(&state)), (STRONG, STRONG, 0, 0));
    let mut state = state;
    let create =
        raft::CreateNamespaceCommand { name: "cart".into(), mode: EVENTUAL, ..Default::default() };
    let (made, _) = state.create_namespace(&create).unwrap();
    assert_eq!(switch_state(&made), (EVENTUAL, EVENTUAL, 0, 0));
}

#[test]
fn a_requested_switch_completes() {
    let mut state = three_stores();
    let (requested, rows) = state.set_target(&request_mode(EVENTUAL, &[])).unwrap();
    assert_eq!(switch_state(&requested), (STRONG, EVENTUAL, 1, 0));
    assert_eq!((rows.len(), row(&state)), (1, requested));
    let command = settle(&state, 1, "");
    let (done, rows) = state.settle_target(&command).unwrap();
    assert_eq!(switch_state(&done), (EVENTUAL, EVENTUAL, 1, 1));
    assert_eq!(rows.len(), 1);
    let end = done.last_switch.clone().unwrap();
    assert_eq!((end.attempt, end.from, end.to, end.done), (1, STRONG, EVENTUAL, true));
    // Repeated and late commands change nothing.
    assert!(state.settle_target(&command).unwrap().1.is_empty());
    let late = settle(&state, 1, "too late");
    assert!(state.settle_target(&late).unwrap().1.is_empty());
    assert_eq!(row(&state), done);
}

#[test]
fn requesting_the_current_mode_changes_nothing() {
    let mut state = three_stores();
    let before = row(&state);
    for command in [request_mode(STRONG, &[]), request_mode(STRONG, &[3]), cancel()] {
        let (after, rows) = state.set_target(&command).unwrap();
        assert_eq!((after, rows.len()), (before.clone(), 0), "{command:?}");
    }
}

#[test]
fn unknown_modes_and_namespaces_are_rejected() {
    let mut state = three_stores();
    for mode in [0, 3] {
        let error = state.set_target(&request_mode(mode, &[])).unwrap_err();
        assert_eq!(error.reason, Reason::InvalidArgument);
        assert_eq!(error.metadata["field"], "mode");
    }
    let nobody = SetTarget { name: "nobody".into(), ..request_mode(EVENTUAL, &[]) };
    let error = state.set_target(&nobody).unwrap_err();
    assert_eq!(error.reason, Reason::NamespaceNotFound);
    let nobody = SettleTarget { namespace_id: 99, ..settle(&state, 1, "") };
    let error = state.settle_target(&nobody).unwrap_err();
    assert_eq!(error.reason, Reason::NamespaceNotFound);
}

#[test]
fn the_same_request_joins_and_the_opposite_one_is_refused() {
    let mut state = three_stores();
    let (requested, _) = state.set_target(&request_mode(EVENTUAL, &[])).unwrap();
    let (again, rows) = state.set_target(&request_mode(EVENTUAL, &[])).unwrap();
    assert_eq!((again, rows.len()), (requested.clone(), 0));
    let error = state.set_target(&request_mode(STRONG, &[])).unwrap_err();
    assert_eq!(error.reason, Reason::SwitchInProgress);
    let from_to = (&error.metadata["from"], &error.metadata["to"]);
    assert_eq!(from_to, (&"strong".to_owned(), &"eventual".to_owned()));
    assert_eq!(error.released_metadata()["outcome"], "not_applied");
    assert!(error.message.contains("--cancel"), "{error}");
    assert_eq!(row(&state), requested);
}

/// An eventual `logs`.
fn eventual() -> MetaState {
    let mut state = three_stores();
    state.set_target(&request_mode(EVENTUAL, &[])).unwrap();
    let command = settle(&state, 1, "");
    state.settle_target(&command).unwrap();
    state
}

#[test]
fn a_larger_set_of_missing_stores_is_a_new_attempt_and_a_smaller_one_joins() {
    let mut state = eventual();
    let (requested, _) = state.set_target(&request_mode(STRONG, &[])).unwrap();
    assert_eq!(switch_state(&requested), (EVENTUAL, STRONG, 2, 1));
    let (without, _) = state.set_target(&request_mode(STRONG, &[3, 3])).unwrap();
    assert_eq!(switch_state(&without), (EVENTUAL, STRONG, 3, 1));
    assert_eq!(without.accept_missing, [3]);
    for missing in [&[][..], &[3]] {
        let (again, rows) = state.set_target(&request_mode(STRONG, missing)).unwrap();
        assert_eq!((again, rows.len()), (without.clone(), 0));
    }
    // Combined with the stores already missing, this would leave no majority.
    let error = state.set_target(&request_mode(STRONG, &[2])).unwrap_err();
    assert_eq!(error.reason, Reason::InvalidArgument);
    // Settling an outdated attempt does nothing.
    let command = settle(&state, 2, "");
    assert!(state.settle_target(&command).unwrap().1.is_empty());
    let command = settle(&state, 3, "");
    let (done, _) = state.settle_target(&command).unwrap();
    assert_eq!(switch_state(&done), (STRONG, STRONG, 3, 3));
    assert!(done.accept_missing.is_empty());
}

#[test]
fn accept_missing_needs_members_a_majority_and_a_strong_target() {
    let mut state = eventual();
    let before = row(&state);
    for (mode, missing) in
        [(STRONG, &[9][..]), (STRONG, &[0]), (STRONG, &[5000]), (STRONG, &[1, 2]), (EVENTUAL, &[3])]
    {
        let error = state.set_target(&request_mode(mode, missing)).unwrap_err();
        assert_eq!(error.reason, Reason::InvalidArgument, "{missing:?}");
        assert_eq!(error.metadata["field"], "accept_missing");
        assert_eq!(error.released_metadata()["outcome"], "not_applied");
    }
    assert_eq!(row(&state), before);
    assert!(state.set_target(&request_mode(STRONG, &[2])).is_ok());
}

#[test]
fn a_cancelled_switch_is_undone_by_an_attempt_of_its_own() {
    let mut state = eventual();
    state.set_target(&request_mode(STRONG, &[3])).unwrap();
    let (rolling_back, _) = state.set_target(&cancel()).unwrap();
    assert_eq!(switch_state(&rolling_back), (EVENTUAL, EVENTUAL, 3, 1));
    assert!(rolling_back.accept_missing.is_empty());
    let end = rolling_back.last_switch.clone().unwrap();
    assert_eq!((end.attempt, end.done, end.why.as_str()), (2, false, CANCELLED));
    // During the rollback, only requests for its target are accepted.
    for command in [cancel(), request_mode(EVENTUAL, &[])] {
        let (again, rows) = state.set_target(&command).unwrap();
        assert_eq!((again, rows.len()), (rolling_back.clone(), 0));
    }
    let error = state.set_target(&request_mode(STRONG, &[])).unwrap_err();
    assert_eq!(error.reason, Reason::SwitchInProgress);
    assert!(error.message.contains("being undone"), "{error}");
    assert_eq!(error.metadata["to"], "strong");
    let command = settle(&state, 3, "");
    let (completed, _) = state.settle_target(&command).unwrap();
    assert_eq!(switch_state(&completed), (EVENTUAL, EVENTUAL, 3, 3));
    assert_eq!(completed.last_switch, rolling_back.last_switch);
    // The switch can now be requested again, as a new attempt.
    let (requested, _) = state.set_target(&request_mode(STRONG, &[])).unwrap();
    assert_eq!(switch_state(&requested), (EVENTUAL, STRONG, 4, 3));
}

#[test]
fn an_abort_rolls_back_and_the_rollback_cannot_be_aborted() {
    let mut state = eventual();
    state.set_target(&request_mode(STRONG, &[])).unwrap();
    let command = settle(&state, 2, "store 3 does not answer");
    let (rolling_back, _) = state.settle_target(&command).unwrap();
    assert_eq!(switch_state(&rolling_back), (EVENTUAL, EVENTUAL, 3, 1));
    let end = rolling_back.last_switch.clone().unwrap();
    assert_eq!((end.attempt, end.from, end.to), (2, EVENTUAL, STRONG));
    assert_eq!((end.done, end.waiting_for), (false, vec![3]));
    assert_eq!(end.why, "store 3 does not answer");
    for command in [settle(&state, 2, "again"), settle(&state, 3, "this, too")] {
        assert!(state.settle_target(&command).unwrap().1.is_empty());
    }
    assert_eq!(row(&state), rolling_back);
}

#[test]
fn a_rollback_to_strong_may_leave_out_a_store() {
    let mut state = three_stores();
    state.set_target(&request_mode(EVENTUAL, &[])).unwrap();
    state.set_target(&cancel()).unwrap();
    let (without, _) = state.set_target(&request_mode(STRONG, &[3])).unwrap();
    assert_eq!(switch_state(&without), (STRONG, STRONG, 3, 0));
    assert!(is_rolling_back(&without));
}

fn vote(store_id: u32) -> ModeVote {
    ModeVote { store_id, mode: EVENTUAL }
}

#[test]
fn a_first_declaration_is_not_a_vote() {
    let mut state = MetaState::default();
    state.init_cluster(&BootstrapConfig {
        members: (1..=3).map(member).collect(),
        namespaces: vec![declares(STRONG)],
        default_mode: STRONG,
        ..Default::default()
    });
    for store in 1..=3 {
        let after = register(&mut state, store, Some(EVENTUAL));
        assert_eq!(switch_state(&after), (STRONG, STRONG, 0, 0));
        assert!(after.votes.is_empty());
    }
    // Repeating a declaration, as every start does, is not a vote either.
    assert!(register(&mut state, 1, Some(EVENTUAL)).votes.is_empty());
}

#[test]
fn the_last_vote_starts_the_switch() {
    let mut state = three_stores();
    assert_eq!(register(&mut state, 1, Some(EVENTUAL)).votes, [vote(1)]);
    // A repeated declaration does not vote twice.
    assert_eq!(register(&mut state, 1, Some(EVENTUAL)).votes, [vote(1)]);
    let two = register(&mut state, 3, Some(EVENTUAL));
    assert_eq!(two.votes, [vote(1), vote(3)]);
    assert!(!is_switching(&two));
    let all = register(&mut state, 2, Some(EVENTUAL));
    assert_eq!(switch_state(&all), (STRONG, EVENTUAL, 1, 0));
    assert!(all.votes.is_empty());
}

#[test]
fn a_removed_or_agreeing_declaration_withdraws_the_vote() {
    let mut state = three_stores();
    register(&mut state, 1, None);
    assert_eq!(register(&mut state, 1, Some(EVENTUAL)).votes, [vote(1)]);
    assert!(register(&mut state, 1, None).votes.is_empty());
    assert_eq!(register(&mut state, 1, Some(EVENTUAL)).votes, [vote(1)]);
    assert!(register(&mut state, 1, Some(STRONG)).votes.is_empty());
    // The other two votes are therefore not unanimous.
    register(&mut state, 2, Some(EVENTUAL));
    let after = register(&mut state, 3, Some(EVENTUAL));
    assert_eq!(after.votes, [vote(2), vote(3)]);
    assert!(!is_switching(&after));
}

#[test]
fn a_switch_clears_the_votes_and_accepts_none_while_it_runs() {
    let mut state = three_stores();
    register(&mut state, 1, Some(EVENTUAL));
    register(&mut state, 2, Some(EVENTUAL));
    let (requested, _) = state.set_target(&request_mode(EVENTUAL, &[])).unwrap();
    assert!(requested.votes.is_empty());
    // The last configuration to be edited agrees with the switch.
    assert_eq!(register(&mut state, 3, Some(EVENTUAL)), requested);
    // A disagreeing one changes nothing either, so a late change is never counted on its own.
    assert_eq!(register(&mut state, 2, Some(STRONG)), requested);
    let command = settle(&state, 1, "");
    let (done, _) = state.settle_target(&command).unwrap();
    assert!(done.votes.is_empty());
    assert_eq!(done.mode, EVENTUAL);
}

#[test]
fn a_store_alone_switches_with_its_own_vote() {
    let mut state = MetaState::default();
    state.init_cluster(&BootstrapConfig {
        members: vec![member(1)],
        namespaces: vec![declares(STRONG)],
        default_mode: STRONG,
        ..Default::default()
    });
    register(&mut state, 1, Some(STRONG));
    let after = register(&mut state, 1, Some(EVENTUAL));
    assert_eq!(switch_state(&after), (STRONG, EVENTUAL, 1, 0));
}

/// Reading the written rows back reproduces the in-memory state.
#[test]
fn written_rows_match_the_state() {
    let mut state = three_stores();
    let mut read = state.clone();
    let commands = [request_mode(EVENTUAL, &[]), cancel()];
    for command in &commands {
        let (_, rows) = state.set_target(command).unwrap();
        for (key, value) in rows {
            read.read_row(&key, value).unwrap();
        }
        assert_eq!(read, state);
    }
    let (_, rows) = state.settle_target(&settle(&state.clone(), 2, "")).unwrap();
    for (key, value) in rows {
        read.read_row(&key, value).unwrap();
    }
    let register = RegisterStore {
        member: Some(member(1)),
        declared: vec![declares(EVENTUAL)],
        ..Default::default()
    };
    for (key, value) in state.register_store(&register).unwrap() {
        read.read_row(&key, value).unwrap();
    }
    assert_eq!(row(&state).votes, [vote(1)]);
    assert_eq!(read, state);
}
