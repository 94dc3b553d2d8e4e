//! Tests initialisation, the namespace commands and the registration of stores.

use super::*;

fn bootstrap_config() -> raft::BootstrapConfig {
    raft::BootstrapConfig {
        cluster_id: "c".into(),
        members: vec![raft::Member { store_id: 1, store_uuid: "u1".into(), address: "a:1".into() }],
        regions: vec![],
        namespaces: vec![raft::DeclaredNamespace {
            name: "logs".into(),
            keyspace_events: 0,
            mode: 2,
            policies: None,
        }],
        default_mode: 1,
        ..Default::default()
    }
}

fn create(name: &str, from_default: bool) -> raft::CreateNamespaceCommand {
    raft::CreateNamespaceCommand { name: name.into(), from_default, ..Default::default() }
}

#[test]
fn initialising_twice_changes_nothing() {
    let mut state = MetaState::default();
    assert!(!state.init_cluster(&bootstrap_config()).is_empty());
    let before = state.clone();
    assert!(
        state
            .init_cluster(&raft::BootstrapConfig {
                cluster_id: "other".into(),
                ..bootstrap_config()
            })
            .is_empty()
    );
    assert_eq!(state, before);
    assert_eq!(
        state.namespace("default").map(|row| (row.id, row.mode, row.from_default)),
        Some((1, 1, true))
    );
    assert_eq!(
        state.namespace("logs").map(|row| (row.id, row.mode, row.from_default)),
        Some((2, 2, false))
    );
}

#[test]
fn auto_create_is_idempotent() {
    let mut state = MetaState::default();
    assert_eq!(state.create_namespace(&create("a", true)).unwrap_err().reason, Reason::NotReady);
    state.init_cluster(&bootstrap_config());
    let (first, rows) = state.create_namespace(&create("a", true)).unwrap();
    assert_eq!((first.id, rows.len()), (3, 2));
    let (again, rows) = state.create_namespace(&create("a", true)).unwrap();
    assert_eq!((again.id, rows.len()), (3, 0));
    let other = raft::CreateNamespaceCommand { mode: 2, ..create("a", false) };
    assert_eq!(state.create_namespace(&other).unwrap_err().reason, Reason::AlreadyExists);
    assert_eq!(
        state.create_namespace(&create("A", false)).unwrap_err().reason,
        Reason::InvalidArgument
    );
}

#[test]
fn an_update_replaces_the_policies_and_nothing_else() {
    let mut state = MetaState::default();
    state.init_cluster(&bootstrap_config());
    let update = |name: &str, ttl_ms| raft::UpdateNamespaceCommand {
        name: name.into(),
        policies: Some(raft::Policies { ttl_ms, ..Default::default() }),
        only: Vec::new(),
    };
    let before = state.namespace("logs").cloned().unwrap();
    let (row, rows) = state.update_namespace(&update("logs", 7)).unwrap();
    assert_eq!(rows.len(), 1);
    let policies = row.policies.clone().unwrap();
    assert_eq!(policies.ttl_ms, 7);
    let restored = raft::NamespaceRow { policies: None, ..row };
    assert_eq!(restored, before);
    assert_eq!(state.update_namespace(&update("logs", 7)).unwrap().1.len(), 0);
    assert_eq!(
        state.update_namespace(&update("none", 7)).unwrap_err().reason,
        Reason::NamespaceNotFound
    );
}

fn with_atomics(atomics: &str) -> Option<raft::Policies> {
    Some(raft::Policies { atomics: atomics.into(), ..Default::default() })
}

#[test]
fn an_update_changes_atomics_only_if_it_names_them() {
    let mut state = MetaState::default();
    state.init_cluster(&bootstrap_config());
    // `reject` is stored as the empty string, which is what an older store has.
    for (atomics, only, stored) in [
        ("local", None, "local"),
        ("", None, "local"),
        ("reject", Some("ttl_ms"), "local"),
        ("reject", None, ""),
        ("local", Some("ttl_ms"), ""),
        ("local", Some("atomics"), "local"),
        ("", Some("atomics"), ""),
    ] {
        let update = raft::UpdateNamespaceCommand {
            name: "logs".into(),
            policies: with_atomics(atomics),
            only: only.into_iter().map(String::from).collect(),
        };
        state.update_namespace(&update).unwrap();
        let policies = state.namespace("logs").unwrap().policies.clone();
        assert_eq!(policies, with_atomics(stored), "{atomics:?} with only {only:?}");
    }
}

#[test]
fn a_repeated_creation_compares_atomics_only_if_it_names_them() {
    let mut state = MetaState::default();
    state.init_cluster(&bootstrap_config());
    let mut make = |name: &str, atomics: &str| {
        let policies = with_atomics(atomics);
        let command = raft::CreateNamespaceCommand { policies, ..create(name, false) };
        let made = state.create_namespace(&command);
        made.map(|(row, _)| row.policies).map_err(|error| error.reason)
    };
    assert_eq!(make("a", "local"), Ok(with_atomics("local")));
    assert_eq!(make("a", ""), Ok(with_atomics("local")));
    assert_eq!(make("a", "reject"), Err(Reason::AlreadyExists));
    assert_eq!(make("b", "reject"), Ok(with_atomics("")));
    assert_eq!(make("b", "local"), Err(Reason::AlreadyExists));
}

#[test]
fn a_new_namespace_gets_its_declared_atomics() {
    let mut state = MetaState::default();
    state.init_cluster(&bootstrap_config());
    assert_eq!(state.rules_of_new("new").atomics, Atomics::Reject);
    for row in state.stores.values_mut() {
        let policies = with_atomics("local");
        row.declared = vec![raft::DeclaredNamespace {
            name: "new".into(),
            keyspace_events: 0,
            mode: 2,
            policies,
        }];
    }
    let declared = WriteRules { mode: Mode::Eventual, atomics: Atomics::Local };
    assert_eq!(state.rules_of_new("new"), declared);
}

#[test]
fn a_declaration_applies_only_if_all_members_agree() {
    let ttl = |ttl_ms| raft::Policies { ttl_ms, ..Default::default() };
    let declares = |mode, ttl_ms| raft::StoreRow {
        declared: vec![raft::DeclaredNamespace {
            name: "pay".into(),
            keyspace_events: 0,
            mode,
            policies: Some(ttl(ttl_ms)),
        }],
        ..Default::default()
    };
    let agreed_declaration = |rows: [raft::StoreRow; 2]| {
        let state = MetaState {
            stores: (1..).filter_map(StoreId::new).zip(rows).collect(),
            ..Default::default()
        };
        state.declared_by_all("pay")
    };
    let alike = agreed_declaration([declares(2, 5), declares(2, 5)]);
    assert_eq!(alike, Some((2, Some(ttl(5)))));
    assert_eq!(agreed_declaration([declares(2, 5), declares(2, 6)]), Some((2, None)));
    assert_eq!(agreed_declaration([declares(2, 5), declares(1, 5)]), None);
    assert_eq!(agreed_declaration([declares(2, 5), raft::StoreRow::default()]), None);
}

#[test]
fn a_protected_namespace_is_not_deleted_until_an_update_names_the_policy() {
    let mut state = MetaState::default();
    state.init_cluster(&bootstrap_config());
    for (protect, is_deleted) in [(Some(true), false), (None, false), (Some(false), true)] {
        let policies = Some(raft::Policies { protect, ..Default::default() });
        let update =
            raft::UpdateNamespaceCommand { name: "logs".into(), policies, only: Vec::new() };
        state.update_namespace(&update).unwrap();
        let deleted = state.delete_namespace(&raft::DeleteNamespaceCommand { name: "logs".into() });
        assert_eq!(deleted.is_ok(), is_deleted, "{protect:?}");
    }
}

#[test]
fn a_recreated_name_starts_with_a_higher_epoch() {
    let mut state = MetaState::default();
    state.init_cluster(&bootstrap_config());
    let delete = |name: &str| raft::DeleteNamespaceCommand { name: name.into() };
    let eventual = raft::CreateNamespaceCommand { mode: 2, ..create("logs", false) };
    let (deleted, rows) = state.delete_namespace(&delete("logs")).unwrap();
    assert_eq!((deleted.id, rows.len()), (2, 1));
    assert!(state.namespace("logs").is_none());
    for (command, reason) in [
        // A late write does not recreate the namespace, and neither does a create while regions hold the old one.
        (create("logs", true), Reason::NamespaceNotFound),
        (eventual.clone(), Reason::NotReady),
    ] {
        let error = state.create_namespace(&command).unwrap_err();
        assert_eq!(error.reason, reason);
    }
    let error = state.delete_namespace(&delete("logs")).unwrap_err();
    assert_eq!(error.reason, Reason::NamespaceNotFound);

    let settle = |namespace_id, last_epoch| raft::SettleDeletion { namespace_id, last_epoch };
    assert!(state.settle_deletion(&settle(1, 9)).is_err());
    assert_eq!(state.settle_deletion(&settle(2, 7)).unwrap().1.len(), 1);
    assert_eq!(state.settle_deletion(&settle(2, 9)).unwrap().1.len(), 0);
    let (again, _) = state.create_namespace(&eventual).unwrap();
    assert_eq!((again.id, again.first_epoch), (3, 8));
    assert_eq!(state.namespace("logs"), Some(&again));
    // A delayed `SettleDeletion` cannot affect the new namespace.
    assert!(state.settle_deletion(&settle(3, 9)).is_err());
}

#[test]
fn neither_the_default_namespace_nor_one_that_is_being_switched_is_deleted() {
    let mut state = MetaState::default();
    state.init_cluster(&bootstrap_config());
    let set = raft::SetTarget { name: "logs".into(), mode: 1, ..Default::default() };
    state.set_target(&set).unwrap();
    let before = state.clone();
    for (name, reason) in [("default", Reason::InvalidArgument), ("logs", Reason::SwitchInProgress)]
    {
        let delete = raft::DeleteNamespaceCommand { name: name.into() };
        let error = state.delete_namespace(&delete).unwrap_err();
        assert_eq!(error.reason, reason);
        assert_eq!(error.released_metadata()["outcome"], "not_applied");
    }
    assert_eq!(state, before);
}

#[test]
fn a_wiped_disk_under_an_old_id_is_refused() {
    let mut state = MetaState::default();
    state.init_cluster(&bootstrap_config());
    let register = |uuid: &str, id| raft::RegisterStore {
        member: Some(raft::Member { store_id: id, store_uuid: uuid.into(), address: "b:2".into() }),
        ..Default::default()
    };
    assert_eq!(state.register_store(&register("u2", 1)).unwrap_err().reason, Reason::Refused);
    assert_eq!(state.register_store(&register("u1", 9)).unwrap_err().reason, Reason::Refused);
    assert_eq!(state.register_store(&register("u1", 1)).unwrap().len(), 1);
    assert_eq!(state.register_store(&register("u1", 1)).unwrap().len(), 0);
}
