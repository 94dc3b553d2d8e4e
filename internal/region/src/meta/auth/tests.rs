//! Tests the token table.

use super::*;

fn hash(byte: u8) -> Bytes {
    vec![byte; 32].into()
}

fn apply(tables: &mut MetaState, now_ms: u64, change: Change) -> Result<(), String> {
    let command = ChangeAuth { now_ms, revision: None, change: Some(change) };
    tables.change_auth(&command).map(drop).map_err(|error| error.message)
}

fn app() -> TokenRow {
    TokenRow {
        name: "app".to_owned(),
        grants: vec!["read:shop".to_owned()],
        hash: hash(2),
        ttl_ms: 1000,
        expires_at_ms: 1000,
        ..TokenRow::default()
    }
}

fn enabled() -> MetaState {
    let mut tables = MetaState { cluster: Some(Default::default()), ..MetaState::default() };
    apply(&mut tables, 0, Change::RootFile(hash(1))).unwrap();
    apply(&mut tables, 0, Change::Create(app())).unwrap();
    tables
}

fn rotate(name: &str, byte: u8, overlap_ms: u64) -> Change {
    Change::Rotate(Rotate { name: name.to_owned(), hash: hash(byte), overlap_ms })
}

fn is_valid(tables: &MetaState, byte: u8, now_ms: u64) -> bool {
    tables.auth.with_hash(&hash(byte), now_ms).is_some_and(|token| !token.has_expired(now_ms))
}

#[test]
fn a_rotation_renews_the_token_but_never_extends_the_old_secret() {
    for (overlap_ms, old_until_ms) in [(100, 600), (9000, 1000)] {
        let mut tables = enabled();
        // The repeat must not push the old secret out.
        for _ in 0..2 {
            apply(&mut tables, 500, rotate("app", 3, overlap_ms)).unwrap();
        }
        assert!(is_valid(&tables, 2, old_until_ms - 1) && !is_valid(&tables, 2, old_until_ms));
        assert!(is_valid(&tables, 3, 1499) && !is_valid(&tables, 3, 1500));
    }
}

#[test]
fn a_revoked_secret_returns_neither_from_a_backup_nor_with_its_name() {
    let mut tables = enabled();
    apply(&mut tables, 0, rotate("app", 3, 500)).unwrap();
    apply(&mut tables, 0, Change::Revoke("app".to_owned())).unwrap();
    assert!(apply(&mut tables, 0, Change::Restore(app())).unwrap_err().contains("was revoked"));
    apply(&mut tables, 0, Change::Create(TokenRow { hash: hash(4), ..app() })).unwrap();
    assert_eq!([2, 3, 4].map(|byte| is_valid(&tables, byte, 0)), [false, false, true]);
}

#[test]
fn the_root_token_changes_only_by_rotation_or_a_new_file() {
    let mut tables = enabled();
    let expiring = TokenRow {
        name: "brief".to_owned(),
        grants: vec!["root".to_owned()],
        hash: hash(9),
        ..app()
    };
    apply(&mut tables, 0, Change::Create(expiring)).unwrap();
    assert!(
        apply(&mut tables, 0, Change::Revoke(ROOT.to_owned())).unwrap_err().contains("last one")
    );
    apply(&mut tables, 0, rotate(ROOT, 5, 0)).unwrap();
    apply(&mut tables, 0, Change::Enable(hash(6))).unwrap();
    apply(&mut tables, 0, Change::RootFile(hash(1))).unwrap();
    assert_eq!([1, 5, 6].map(|byte| is_valid(&tables, byte, 0)), [false, true, false]);
    assert!(
        apply(&mut tables, 0, Change::RootFile(hash(2))).unwrap_err().contains("another token")
    );
    apply(&mut tables, 0, Change::RootFile(hash(7))).unwrap();
    assert_eq!([5, 7].map(|byte| is_valid(&tables, byte, 0)), [false, true]);
}

fn default_with(password: Option<&str>) -> TokenRow {
    let mut row = default_user();
    let user = row.user.as_mut().unwrap();
    user.passwords.extend(password.map(str::to_owned));
    user.takes_any_password = password.is_none();
    row
}

fn set_users(tables: &MetaState, rows: Vec<TokenRow>) -> Change {
    let revision = tables.auth.row.revision;
    Change::SetUsers(rdb_proto::raft::SetUsers { revision, rows, ..Default::default() })
}

#[test]
fn the_default_user_turns_auth_on_and_off_unless_a_root_token_did() {
    let mut tables = MetaState { cluster: Some(Default::default()), ..MetaState::default() };
    let [first, late] = ["a", "b"].map(|it| set_users(&tables, vec![default_with(Some(it))]));
    apply(&mut tables, 0, first.clone()).unwrap();
    assert_eq!(apply(&mut tables, 0, first), Ok(()));
    assert!(apply(&mut tables, 0, late).unwrap_err().contains("came first"));
    assert!(tables.auth.row.enabled && tables.auth.anonymous().is_none());

    let open = set_users(&tables, vec![default_with(None)]);
    apply(&mut tables, 0, open).unwrap();
    assert!(!tables.auth.row.enabled && tables.auth.named(DEFAULT_USER).is_none());
    apply(&mut tables, 0, Change::Enable(hash(1))).unwrap();
    let open = set_users(&tables, vec![default_with(None)]);
    assert!(apply(&mut tables, 0, open).unwrap_err().contains("cannot be turned off"));
}

#[test]
fn a_password_needs_tls_where_it_is_applied_if_another_store_has_joined() {
    let mut tables = MetaState { cluster: Some(Default::default()), ..MetaState::default() };
    let change = set_users(&tables, vec![default_with(Some("a"))]);
    tables.stores =
        [1, 2].map(|id| (rdb_types::StoreId::new(id).unwrap(), Default::default())).into();
    assert!(apply(&mut tables, 0, change).unwrap_err().contains("need TLS"));
    assert!(!tables.auth.row.enabled);
}
