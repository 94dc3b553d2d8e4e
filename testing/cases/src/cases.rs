//! The case files, and the word classes that they share.

mod bits;
mod fields;
mod geo;
mod hashes;
mod keys;
mod lists;
mod pubsub;
mod scripts;
mod serialized;
mod sets;
mod sketches;
mod sort;
mod sorted_sets;
mod streams;
mod strings;

use super::frame::*;

/// Every file.
pub const FILES: &[Cases] = &[
    strings::CASES,
    bits::CASES,
    keys::CASES,
    pubsub::CASES,
    scripts::CASES,
    hashes::CASES,
    sets::CASES,
    lists::CASES,
    sorted_sets::CASES,
    streams::CASES,
    sketches::CASES,
    geo::CASES,
    sort::CASES,
    fields::CASES,
    serialized::CASES,
];

/// Classes of words, by name.
pub type Words = &'static [(&'static str, &'static [&'static str])];

/// The templates for one group of commands.
pub struct Cases {
    /// The name in `CASES=`.
    pub name: &'static str,
    /// The reply of `TYPE` for the keys that `contents` reads.
    pub kind: &'static str,
    /// Commands that read all of `$key`. They have no other classes and no groups.
    pub contents: &'static [(Normalize, &'static str)],
    /// Its own classes.
    pub words: Words,
    /// Grouped by what may differ in their replies.
    pub templates: &'static [(Normalize, &'static [&'static str])],
}

const MAX: &str = "9223372036854775807";
const MIN: &str = "-9223372036854775808";

#[rustfmt::skip]
pub(super) const WORDS: Words = &[
    ("key", &["a", "a", "a", "b", "b", "a:1", "\0\u{ff}\r\n", "*"]),
    ("value", &[
        "", "x", "hello world", "\0\u{ff}\r\n", "0", "7", "-1", "007", "+1", " 1", "-0", "1.5", MAX, MIN,
        "9223372036854775808",
    ]),
    ("member", &["a", "b", "c", "d", "ab", "", "1", "2", "-7", "\0\u{ff}"]),
    ("int", &["0", "1", "-1", "2", "5", "-3", "-100", "100", MAX, MIN, "1.0", "x", ""]),
    ("count", &["0", "1", "1", "2", "3", "100", "-1", "-3", "x"]),
    // These are exact in binary, so that the servers' precisions agree.
    ("float", &["0", "1", "-1", "0.5", "-2.25", "1e2", "5.0e3", ".5", "9007199254740993", "inf", "nan", "x", ""]),
    ("glob", &["*", "a*", "?", "a:[12]", "[^a]*", "[c-a]", "\\*", "a:[", "*:*1", "", "**?*"]),
    // No key expires during a test.
    ("seconds", &["100000", "0", "-1", MAX, "x"]),
    ("ms", &["100000000", "0", "-5", MAX]),
    ("time", &["4000000000", "4100000000", "1", "0", "-1", MAX]),
    ("mstime", &["4000000000000", "4000000000499", "4000000000500", "1", "0"]),
];
