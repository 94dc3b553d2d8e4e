//! Tests the token table.

use super::*;

fn hash(byte: u8) -> Bytes {
    vec![byte; 32].into()
}

fn apply(tables: &mut MetaState, now_ms: u64, change: Change) -> Result<(), String> {
    let command = ChangeAuth { now_ms, change: Some(change) };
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
