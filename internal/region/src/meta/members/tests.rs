//! Tests the store table's state changes.

use super::*;
use rdb_proto::raft::change_member::{Activate, Remove, SetRole};

fn member(id: u32, uuid: &str, address: &str) -> raft::Member {
    raft::Member { store_id: id, store_uuid: uuid.to_owned(), address: address.to_owned() }
}

fn add(member: raft::Member, replace: u32) -> Change {
    let mut request = raft::JoinRequest { replace, ..Default::default() };
    request.store.get_or_insert_default().member = Some(member);
    Change::Add(Add {
        request: Some(request),
        replaced: (replace > 0)
            .then(|| Leave { accept_missing: vec![replace], ..Leave::default() }),
    })
}

/// Applies a change and returns the store's state. An error leaves the tables unchanged.
fn apply(tables: &mut MetaState, id: u32, change: Change) -> Result<MemberState, String> {
    let mut after = tables.clone();
    let command = raft::ChangeMember { store_id: id, change: Some(change) };
    after.change_member(&command).map_err(|error| error.message)?;
    *tables = after;
    Ok(tables.member(store_id(id).unwrap()).unwrap().state())
}

fn two_stores() -> MetaState {
    let mut tables = MetaState { cluster: Some(Default::default()), ..MetaState::default() };
    for (id, name) in [(1, "one"), (2, "two")] {
        apply(&mut tables, id, add(member(id, name, name), 0)).unwrap();
        apply(&mut tables, id, Change::Activate(Activate {})).unwrap();
    }
    tables
}

#[test]
fn a_delayed_command_never_moves_a_state_back() {
    let steps = [
        (add(member(3, "three", "three"), 0), MemberState::Joining),
        (Change::Activate(Activate {}), MemberState::Up),
        (Change::Leave(Leave::default()), MemberState::Leaving),
        (Change::Remove(Remove::default()), MemberState::Removed),
    ];
    let mut tables = two_stores();
    for (at, (change, state)) in steps.iter().enumerate() {
        assert_eq!(apply(&mut tables, 3, change.clone()), Ok(*state));
        for (earlier, _) in &steps[..=at] {
            match apply(&mut tables, 3, earlier.clone()) {
                Ok(after) => assert_eq!(after, *state),
                Err(why) => assert!(
                    *state == MemberState::Removed && why.contains("has been used"),
                    "{why}"
                ),
            }
        }
    }
}

#[test]
fn an_id_or_address_is_taken_over_only_by_a_replacement_with_a_new_id() {
    let mut tables = two_stores();
    let same_id = apply(&mut tables, 2, add(member(2, "new", "new"), 0));
    assert!(same_id.unwrap_err().contains("--store-id 3, with --replace 2"));
    let same_address = apply(&mut tables, 3, add(member(3, "new", "two"), 0));
    assert!(same_address.unwrap_err().contains("the address of store 2"));
    assert_eq!(apply(&mut tables, 3, add(member(3, "new", "two"), 2)), Ok(MemberState::Joining));
    assert_eq!(tables.voters(), [store_id(1).unwrap()].into());
}

#[test]
fn concurrent_changes_cannot_remove_the_last_voter() {
    let (leave, demote) =
        (Change::Leave(Leave::default()), Change::SetRole(SetRole { non_voting: true }));
    for first in [&leave, &demote] {
        for second in [&leave, &demote] {
            let mut tables = two_stores();
            apply(&mut tables, 1, first.clone()).unwrap();
            assert!(apply(&mut tables, 2, second.clone()).unwrap_err().contains("last voter"));
        }
    }
}

#[test]
fn a_store_that_would_ignore_acl_rules_cannot_join_a_cluster_with_users() {
    let mut tables = two_stores();
    let user = raft::TokenRow { name: "app".to_owned(), ..crate::meta::auth::default_user() };
    let change = raft::SetUsers { rows: vec![user], ..Default::default() };
    let change = Some(raft::change_auth::Change::SetUsers(change));
    tables.change_auth(&raft::ChangeAuth { now_ms: 0, revision: None, change }).unwrap();
    for id in [0, 3] {
        let error = apply(&mut tables, id, add(member(id, "new", "new"), 0)).unwrap_err();
        assert!(error.contains("upgrade the new store first"), "{error}");
    }
    let Change::Add(mut new) = add(member(3, "new", "new"), 0) else { unreachable!() };
    new.request.as_mut().unwrap().store.as_mut().unwrap().wire_minor = 9;
    assert_eq!(apply(&mut tables, 3, Change::Add(new)), Ok(MemberState::Joining));
}
