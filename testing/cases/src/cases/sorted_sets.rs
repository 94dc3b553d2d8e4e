//! Cases for sorted sets.

use super::*;

#[rustfmt::skip]
pub(super) const CASES: Cases = Cases {
    name: "sorted_sets",
    kind: "zset",
    contents: &[(exact, "ZRANGE $key 0 -1 WITHSCORES"), (exact, "ZCARD $key")],
    words: &[
        ("score", &["0", "1", "1", "2", "3", "-1", "1.5", "0.1", "-2.25", "inf", "-inf"]),
        ("odd", &[
            "-0", "+inf", "Infinity", "1e17", "1e308", "5e-324", "1.5e-7", "9007199254740993", "1e999", "1e-999",
            "0e9", "+1", "1.", ".5", "1e", " 1", "1 ", "nan", "x", "", MAX,
        ]),
        ("min", &["-inf", "-inf", "(-inf", "0", "(0", "-0", "1", "(1", "-2.25", "inf", "", "(", "nan", "x"]),
        ("max", &["+inf", "inf", "(inf", "0", "(0", "1", "(1", "2", "(3", "50", "-inf", "[1"]),
        ("lex", &["-", "-", "+", "+", "[a", "(a", "[ab", "(b", "[c", "(d", "[", "(", "[\0\u{ff}", "a", "", "+a"]),
        ("index", &["0", "0", "1", "2", "3", "-1", "-1", "-2", "-4", "70", "-70", MAX, MIN, "x"]),
        ("weight", &["1", "2", "-1", "0", "0.5", "inf", "-inf", "x"]),
        ("end", &["MIN", "MAX", "min", "max", "LEFT"]),
        ("timeout", &["0", "0", "1", "0.01", "-1", "1e100", "x"]),
        ("fill", &["for i = 1, 90 do redis.pcall('ZADD', KEYS[1], i % 60, i) end"]),
    ],
    templates: &[
        (exact, EXACT),
        (unordered_page, &["ZSCAN $key {0|0|x} [MATCH $glob] [COUNT $int] [[NOSCORES|NOVALUES|MATCH]]"]),
        (unordered, &["ZRANDMEMBER $key {0|1000|9223372036854775807|-9223372036854775808|x}"]),
        (unordered_pairs, &["ZRANDMEMBER $key {0|1000|9223372036854775807} {WITHSCORES|x}"]),
        (shape, &["ZRANDMEMBER $key [{1|2|-1|-3} [WITHSCORES [[x]]]]"]),
    ],
};

const EXACT: &[&str] = &[
    "ZADD $key $score $member [$odd $member]",
    "ZADD $key $score $member $score $member $score $member",
    "ZADD $key $score $member $score $member $score $member $score $member",
    "DEL $key ; ZADD @1 1 $member 1 $member 1 $member 1 $member 1 $member",
    // Valkey's offset in a range of members has no meaning unless the scores are equal.
    "DEL $key ; ZADD @1 0 a 0 ab 0 c 0 $member ; {ZRANGE|ZRANGESTORE $key} @1 $lex $lex BYLEX [REV] LIMIT $count $count",
    "ZADD $key [NX|XX] [GT|LT] [CH] [[INCR]] [[[NX|GT]]] $score $member [$score $member] [[[1]]]",
    "ZADD $key [NX|XX] [GT|LT] INCR $score $member",
    "[[EVAL $fill 1 $key ;]] ZCARD $key",
    "ZINCRBY $key {$score|$score|$odd|NX} $member",
    "SADD $key $member $member $member",
    "ZREM $key $member [$member] [$member $member]",
    "ZSCORE $key $member",
    "ZMSCORE $key $member [$member]",
    "{ZRANK|ZREVRANK} $key {$member|$member|50} [WITHSCORE] [[[x]]]",
    "ZCOUNT $key $min $max",
    "ZLEXCOUNT $key $lex $lex",
    "{ZRANGE|ZREVRANGE} $key $index $index [[REV]] [WITHSCORES] [[[LIMIT $count $count|BYSCORE|x]]]",
    "ZRANGE $key {$min $max BYSCORE|$max $min BYSCORE REV} [LIMIT $index $index] [WITHSCORES]",
    "ZRANGE $key $lex $lex BYLEX [REV] [LIMIT 0 $count] [[[WITHSCORES|BYSCORE|LIMIT 1]]]",
    "{ZRANGEBYSCORE $key $min $max|ZREVRANGEBYSCORE $key $max $min} [WITHSCORES] [LIMIT $count $count] [[[REV]]]",
    "{ZRANGEBYLEX|ZREVRANGEBYLEX} $key $lex $lex [LIMIT 0 $count] [[[WITHSCORES]]]",
    "ZRANGESTORE $key $key {$index $index|$min $max BYSCORE|$lex $lex BYLEX} [[REV]] [[LIMIT 0 $count]] [[[WITHSCORES]]]",
    "ZREMRANGEBYRANK $key $index $index",
    "ZREMRANGEBYSCORE $key $min $max",
    "ZREMRANGEBYLEX $key $lex $lex",
    "{ZPOPMIN|ZPOPMAX} $key [$count [[[x]]]]",
    "ZMPOP {1 $key|2 $key $key|$int $key} $end [COUNT $count] [[[COUNT|COUNT 1]]]",
    "!{BZPOPMIN|BZPOPMAX} $key [$key] $timeout",
    "!BZMPOP $timeout {1 $key|2 $key $key|$int $key} $end [COUNT $count] [[[x]]]",
    "{ZUNION|ZINTER} {2 $key $key [WEIGHTS $weight $weight]|3 $key $key $key|$int $key [WEIGHTS]} [AGGREGATE {SUM|MIN|MAX|x}] [WITHSCORES|WITHSCORES|LIMIT 1]",
    "{ZUNIONSTORE|ZINTERSTORE} $key {2 $key $key [WEIGHTS $weight $weight]|3 $key $key $key|$int $key} [AGGREGATE {SUM|MIN|MAX}] [[[WITHSCORES]]]",
    "{ZDIFF|ZDIFFSTORE $key} {1 $key|2 $key $key|3 $key $key $key|$int $key} [WITHSCORES] [[[AGGREGATE MIN]]]",
    "ZINTERCARD {1 $key|2 $key $key|$int $key} [LIMIT $count] [[[LIMIT|WITHSCORES|WEIGHTS 1]]]",
];
