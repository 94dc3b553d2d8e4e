//! Tests how rules and declarations become tokens.

use super::*;
use crate::config::AuthConfig;
use rdb_proto::raft::change_auth::Change;
use rdb_proto::raft::{ChangeAuth, SetUsers};
use rdb_region::meta::MetaState;

const EDITOR: Editor = Editor {
    now_ms: 1,
    new_salt: &|| passwords::salt(rand::random()),
    slow_hash: &|salt, sha| hash(&[salt.as_bytes(), sha].concat()),
};

fn edit(old: Option<TokenRow>, rules: &str) -> Result<TokenRow, String> {
    EDITOR.edit("app", old, &Vec::from_iter(rules.split(' ').map(|it| Bytes::from(it.to_owned()))))
}

#[test]
fn other_protocols_get_only_what_every_command_could_do() {
    let token =
        |grant: &str| Some(TokenRow { grants: vec![grant.to_owned()], ..TokenRow::default() });
    for (old, rules, implied) in [
        (None, "on ~* +@all", "root"),
        (None, "off ~* +@all", ""),
        (None, "on ~* +@all -config|set", "write:*"),
        (None, "on ~app:* +@all -@dangerous", "write:*/app:"),
        (None, "on ~* +@all -del", "read:*"),
        (None, "on ~* +@all -hget", ""),
        (None, "on ~* +@read", "read:app"),
        (None, "on ~* +@read +select|2 +select|3 +select|x +select|*", "read:app read:cart read:x"),
        (token("write:shop"), "-select", ""),
        (token("write:shop"), "-select +select|shop", "write:shop"),
        (None, "on ~a* %R~b* %W~c* ~d ~e?* +@all", "write:*/a read:*/b"),
        (token("write:shop/ab"), "resetkeys ~a* ~abc* ~b*", "write:shop/ab write:shop/abc"),
        (token("read:shop"), "+@all", "read:shop"),
        (token("monitor"), "-get", ""),
    ] {
        let user = edit(old, rules).unwrap().user.unwrap();
        let databases = BTreeMap::from([(0, "app".to_owned()), (2, "cart".to_owned())]);
        assert_eq!(implied_grants(&user, &databases).join(" "), implied, "{rules}");
    }
}

#[test]
fn a_password_is_the_same_in_each_of_its_forms_and_no_error_shows_it() {
    let row = edit(None, ">secret").unwrap();
    let stored = row.user.clone().unwrap().passwords.concat();
    let sha = hex::encode(hash(b"secret"));
    assert!(
        !stored.contains(&sha)
            && stored != edit(None, ">secret").unwrap().user.unwrap().passwords[0]
    );
    for same in ["resetpass >secret".to_owned(), format!("#{sha}"), format!("reset #{stored}")] {
        assert_eq!(edit(Some(row.clone()), &same), Ok(row.clone()), "{same}");
    }
    for removal in ["<secret".to_owned(), format!("!{sha}"), format!("!{stored}")] {
        assert!(edit(Some(row.clone()), &removal).unwrap().user.unwrap().passwords.is_empty());
    }
    assert!(!edit(Some(row), "<hunter2").unwrap_err().contains("hunter2"));
    let token = TokenRow { hash: vec![1; 32].into(), ..TokenRow::default() };
    assert!(edit(Some(token), "resetpass").unwrap().hash.is_empty());
}

/// Applies a store's declarations, and returns the names of the rows that it sent.
fn declare(tables: &mut MetaState, store: u32, password: &str, users: &[&str]) -> String {
    let (requirepass, users) =
        (Some(password.to_owned().into()), users.iter().map(|it| it.to_string().into()));
    let declared = Declarations::load(&AuthConfig {
        requirepass,
        users: users.collect(),
        ..AuthConfig::default()
    })
    .unwrap();
    let change = declared.change(&tables.auth, (store, Apply::Changed), &EDITOR).unwrap();
    if change.declared.is_none() {
        return "unchanged".to_owned();
    }
    let names = Vec::from_iter(
        change.rows.iter().map(|it| format!("{}{}", if it.revoked { "-" } else { "" }, it.name)),
    );
    let change = SetUsers { revision: tables.auth.row.revision, has_tls: true, ..change };
    tables
        .change_auth(&ChangeAuth {
            now_ms: 1,
            revision: None,
            change: Some(Change::SetUsers(change)),
        })
        .unwrap();
    names.join(" ")
}

#[test]
fn a_store_applies_its_declarations_when_they_change_and_a_new_store_only_adds_users() {
    let tables = &mut MetaState::default();
    tables.cluster = Some(Default::default());
    assert_eq!(declare(tables, 1, "a", &["one on"]), "default one");
    assert_eq!(declare(tables, 1, "a", &["one on"]), "unchanged");
    assert_eq!(declare(tables, 1, "b", &["two on"]), "default two -one");
    assert_eq!(declare(tables, 2, "a", &["one on", "two off", "three on"]), "three");
    assert_eq!(declare(tables, 1, "a", &["two on"]), "default");
    assert_eq!(declare(tables, 1, "a", &["two on", "four >x"]), "four");
    assert_eq!(declare(tables, 1, "a", &["two on", "four >y"]), "four");
    assert_eq!(declare(tables, 1, "a", &["default on >b ~* +@all"]), "default -four -two");
    assert_eq!(declare(tables, 1, "c", &["default on >b ~* +@all"]), "");
    assert!(tables.auth.row.enabled);
}

#[test]
fn an_error_in_an_acl_file_names_its_line() {
    let read = |text: &str| Declarations::default().add_file(text.as_bytes()).map_err(|it| it.0);
    assert_eq!(read("# users\r\n\r\n user a on >b ~* +@all\r\nuser\tc"), Ok(()));
    for wrong in ["a on", "user", "user a", "user b +nope", "user b (+get ~a)", "usera"] {
        assert_eq!(read(&format!("user a\n{wrong}")), Err(2), "{wrong}");
    }
}
