//! Tests the rules. The tests of the built server compare them with Valkey's.

use super::*;
use crate::table;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

fn check(rules: &str, call: &str) -> Result<(), Denial> {
    let args = Vec::from_iter(call.split(' ').map(|it| Bytes::from(it.to_owned())));
    Rules::of(rules).check(table::find(&args).unwrap(), &args)
}

#[test]
fn every_command_and_subcommand_has_categories() {
    for command in table::all() {
        assert!(categories::is_known(command.name), "{}", command.name);
        for name in table::subcommands(command) {
            assert!(categories::is_known(&format!("{}|{name}", command.name)), "{name}");
        }
    }
}

#[test]
fn rules_are_read_back_as_they_are_displayed() {
    let words = "~a* %R~b %W~b %R~* %W~* allkeys resetkeys &c* allchannels resetchannels +@all -@all +@read -@slow \
        +get -get +config -config|set +select|0 -select -debug";
    let (words, mut rng) = (Vec::from_iter(words.split(' ')), StdRng::seed_from_u64(1));
    for _ in 0..2000 {
        let mut rules = Rules::default();
        (0..8).for_each(|_| _ = rules.add(words.choose(&mut rng).unwrap()));
        assert_eq!(Rules::of(&rules.to_string()).to_string(), rules.to_string());
    }
    assert_eq!(Rules::of("allkeys allchannels allcommands").to_string(), "~* &* +@all");
}

#[test]
fn a_rule_that_cannot_be_enforced_is_rejected_and_an_unreadable_one_allows_nothing() {
    for rule in
        ["(+get ~a)", "db=1", "resetdbs", "-select|0", "-config|sett", "+@none", "%~a", "~a b", "é"]
    {
        assert!(Rules::default().add(rule).is_err(), "{rule}");
    }
    assert!(check("~* +@all later", "GET k").is_err());
}

#[test]
fn keys_that_a_command_finds_as_it_runs_need_all_keys() {
    assert_eq!(check("~a* +@all", "SORT a BY nosort GET #"), Ok(()));
    assert_eq!(check("~a* +@all", "SORT a BY a*"), Err(Denial::SortOption("BY")));
    assert_eq!(check("~a* +@all", "SORT_RO a GET a*"), Err(Denial::SortOption("GET")));
    assert_eq!(check("%R~* +@all", "SORT a GET b*"), Ok(()));
    assert_eq!(check("%R~* +@all", "SORT a STORE b"), Err(Denial::Key("b".into())));
}
