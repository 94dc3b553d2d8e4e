//! Cases for lists.

use super::*;

#[rustfmt::skip]
pub(super) const CASES: Cases = Cases {
    name: "lists",
    kind: "list",
    contents: &[(exact, "LRANGE $key 0 -1"), (exact, "LLEN $key")],
    words: &[
        ("fill", &["for i = 1, 100 do redis.pcall('RPUSH', KEYS[1], i % 9 == 0 and 'a' or i) end"]),
        ("item", &["a", "a", "a", "b", "b", "c", "", "7", "\0\u{ff}"]),
        ("end", &["LEFT", "RIGHT", "left", "right", "LEFT", "RIGHT", "MIN"]),
        ("index", &["0", "0", "1", "2", "3", "6", "-1", "-1", "-2", "-4", "70", "-70", MAX, MIN, "x"]),
        ("timeout", &["0", "0", "1", "0.01", "1e2", "-0.0001", "-1", "1e100", "inf", "nan", "x", ""]),
    ],
    templates: &[(exact, EXACT)],
};

const EXACT: &[&str] = &[
    "{LPUSH|RPUSH} $key $item [$value]",
    "{LPUSH|RPUSH} $key $item $item $item $item",
    "{LPUSH|RPUSH} $key $item $item $item $member $member $item $item",
    // Long enough for rows to be discarded.
    "EVAL $fill 1 $key",
    "{LPUSHX|RPUSHX} $key $item [$item]",
    "{LPOP|RPOP} $key [{$count|$index} [[[x]]]]",
    "LLEN $key",
    "LINDEX $key $index",
    "LRANGE $key {$index $index|0 -1}",
    // Valkey can take the lowest integer for a valid index here.
    "LSET $key {$count|-2|70|-70} $value",
    "LINSERT $key {BEFORE|AFTER|before|after|x} $item $member",
    "LREM $key $index $item ; LRANGE @1 0 -1",
    "LTRIM $key $index $index",
    "LPOS $key $item [RANK $index] [COUNT $count] [MAXLEN $count] [[[RANK|x 1]]]",
    "LMOVE $key $key $end $end",
    "RPOPLPUSH $key $key",
    "LMPOP {1 $key|2 $key $key|$int $key} $end [COUNT $count] [[[COUNT|COUNT 1]]]",
    "!{BLPOP|BRPOP} $key [$key] $timeout",
    "!BLMOVE $key $key $end $end $timeout",
    "!BRPOPLPUSH $key $key $timeout",
    "!BLMPOP $timeout {1 $key|2 $key $key|$int $key} $end [COUNT $count] [[[x]]]",
    "RPUSH $key $item ; {BLPOP @1|BRPOP $key @1|BLMOVE @1 $key $end $end|BRPOPLPUSH @1 $key} 0",
];
