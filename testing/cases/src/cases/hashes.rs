//! Cases for hashes.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "hashes",
    kind: "hash",
    contents: &[(unordered_pairs, "HGETALL $key"), (exact, "HLEN $key")],
    words: &[],
    templates: &[
        (exact, EXACT),
        (unordered_pairs, &["HGETALL $key", "HRANDFIELD $key 100 WITHVALUES"]),
        (unordered, &["{HKEYS|HVALS} $key", "HRANDFIELD $key {100|9223372036854775807}"]),
        (|reply| reply.map(unordered_pairs), &["HSCAN $key 0 [MATCH $glob] [COUNT $int]"]),
        (unordered_page, &["HSCAN $key {0|0|x} [MATCH $glob] NOVALUES [NOSCORES|COUNT|TYPE hash]"]),
        (shape, &["HRANDFIELD $key [$count [WITHVALUES|WITHVALUES|x] [x]]"]),
    ],
};

const EXACT: &[&str] = &[
    "HSET $key $member $value",
    "HSET $key $member $value $member $value [$member $value]",
    "{HSET|HMSET} $key $member $value [$member $value] [$member]",
    "HSETNX $key $member $value",
    "{HGET|HEXISTS|HSTRLEN} $key $member",
    "HMGET $key $member [$member] [$member]",
    "HLEN $key",
    "HDEL $key $member [$member] [$member $member $member]",
    "HINCRBY $key $member $int",
    "HINCRBYFLOAT $key float $float",
    "HSET $key text {x|inf|1.5|3} ; HINCRBYFLOAT @1 text $float",
    "HRANDFIELD $key {-9223372036854775808|4611686018427387904 WITHVALUES}",
];
