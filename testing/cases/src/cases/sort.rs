//! Cases for `SORT`. They leave out the orders that Redis does not define: that of a set, and that of equal texts.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "sort",
    kind: "list",
    contents: &[],
    words: &[
        ("source", &["ids", "set", "ranks", "w1"]),
        ("id", &["1", "2", "3", "10", "20"]),
        ("pattern", &["w*", "w*", "h*->f", "h*->", "h*", "w*->f"]),
    ],
    templates: &[(exact, EXACT)],
};

const EXACT: &[&str] = &[
    "{RPUSH ids $id|SADD set $id|ZADD ranks $count} $id",
    "{RPUSH ids|SADD set|ZADD ranks 7 2 6} {$id|$id|x}",
    "{SET {w1|w2|w10}|HSET {h1|h3} f} {$float|$value}",
    "{SORT|SORT_RO} $source [ALPHA|BY $pattern] [DESC|ASC] [LIMIT $count $count] [GET $pattern] [GET {#|x}]",
    "SORT {ids|ranks} BY nosort [DESC] [LIMIT $count $count] [GET]",
    "{SORT|SORT|SORT_RO} $source [GET $pattern] STORE $key",
];
