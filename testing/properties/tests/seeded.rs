//! Checks each property on seeded random sequences of the words in its libFuzzer dictionary.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const INPUTS: usize = 3000;

/// A line of a dictionary: text in quotes, with `\xNN` escapes.
fn word(line: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(
        &line.trim_matches('"').replace('%', "%25").replace("\\x", "%"),
    )
    .collect()
}

fn check(property: fn(&[u8]) -> bool, dictionary: &str) {
    let (words, mut rng) = (Vec::from_iter(dictionary.lines().map(word)), StdRng::seed_from_u64(1));
    let mut accepted = 0;
    for _ in 0..INPUTS {
        let count = rng.random_range(1..10);
        let input =
            Vec::from_iter((0..count).map(|_| &words[rng.random_range(0..words.len())][..]))
                .concat();
        match std::panic::catch_unwind(|| property(&input)) {
            Ok(is_accepted) => accepted += usize::from(is_accepted),
            Err(_) => panic!("the input was \"{}\"", input.escape_ascii()),
        }
    }
    assert!(accepted > INPUTS / 50, "only {accepted} inputs were accepted");
}

#[test]
fn resp() {
    check(rdb_properties::resp, include_str!("../tokens/resp.dict"));
}

#[test]
fn lua_pattern() {
    check(rdb_properties::lua_pattern, include_str!("../tokens/lua_pattern.dict"));
}

#[test]
fn lua_codecs() {
    check(rdb_properties::lua_codecs, include_str!("../tokens/lua_codecs.dict"));
}

#[test]
fn element_keys() {
    check(rdb_properties::element_keys, include_str!("../tokens/element_keys.dict"));
}

#[test]
fn csv() {
    check(rdb_properties::csv, include_str!("../tokens/csv.dict"));
}

#[test]
fn sketch() {
    check(rdb_properties::sketch, include_str!("../tokens/sketch.dict"));
}

#[test]
fn dump() {
    check(rdb_properties::dump, include_str!("../tokens/dump.dict"));
}
