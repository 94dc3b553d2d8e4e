//! Cases for the bit commands and `LCS`.

use super::*;

#[rustfmt::skip]
pub(super) const CASES: Cases = Cases {
    name: "bits",
    kind: "none",
    contents: &[],
    words: &[
        ("offset", &["0", "1", "7", "8", "13", "63", "100", "-1", "4294967296", "x"]),
        ("place", &["0", "0", "1", "7", "13", "100", "#0", "#1", "#3", "#-1", "4294967296"]),
        ("type", &["i1", "u1", "i5", "u5", "i8", "u8", "i16", "u32", "i63", "u63", "i64", "u64", "i0", "x"]),
        ("amount", &["0", "1", "-1", "15", "16", "127", "-128", "255", "256", "-1000000", MAX, "x"]),
        ("index", &["0", "1", "2", "7", "9", "17", "100", "-1", "-2", "-9", "-100", "-200", MAX, MIN, "x"]),
        ("bits", &["", "\0", "\u{ff}", "\u{ff}\u{ff}\u{f0}", "\0\0\u{1}", "foobar", "12"]),
        ("text", &["", "ohmytext", "mynewtext", "abcabcabc", "cbacba", "aaaa", "abab", "baba", "1234"]),
    ],
    templates: &[(exact, EXACT)],
};

const EXACT: &[&str] = &[
    "SET $key $bits",
    "SETBIT $key $offset {0|1|1|1|2|x}",
    "GETBIT $key {$offset|4294967295}",
    "BITCOUNT $key [$index [$index]]",
    "BITCOUNT $key $index $index {BIT|BIT|BYTE|x} [[[x]]]",
    "BITPOS $key {0|1|$int} [$index [$index]]",
    "BITPOS $key {0|1} $index $index {BIT|BIT|BYTE|x} [[[x]]]",
    "BITOP {AND|OR|XOR|NOT|x} $key $key [$key] [$key]",
    "BITFIELD $key [OVERFLOW {WRAP|SAT|FAIL}] {SET|INCRBY} $type $place $amount [GET $type $place]",
    "BITFIELD $key OVERFLOW {SAT|FAIL} INCRBY $type 0 $int [OVERFLOW WRAP] INCRBY $type 0 $int",
    "{BITFIELD|BITFIELD_RO} $key [GET $type $place] [SET u8 0 1|OVERFLOW [SAT|x]|GET u8|x]",
    "MSET a $text b $text ; LCS a b [IDX [MINMATCHLEN $count] [WITHMATCHLEN]]",
    "LCS $key $key [LEN] [IDX] [[MINMATCHLEN|x]]",
];
