//! Cases for sets.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "sets",
    kind: "set",
    contents: &[(unordered, "SMEMBERS $key"), (exact, "SCARD $key")],
    words: &[],
    templates: &[
        (exact, EXACT),
        (
            unordered,
            &[
                "SMEMBERS $key",
                "{SUNION|SINTER|SDIFF} $key [$key] [$key]",
                "{SPOP|SRANDMEMBER} $key {0|100|9223372036854775807|-9223372036854775808|x}",
            ],
        ),
        (unordered_page, &["SSCAN $key {0|0|x} [MATCH $glob] [COUNT $int] [[NOVALUES|MATCH]]"]),
        (
            shape,
            &["SRANDMEMBER $key [$count [[x]]]", "SPOP $key [$count [[x]]] ; SCARD @1 ; DEL @1"],
        ),
    ],
};

const EXACT: &[&str] = &[
    "SADD $key $member",
    "SADD $key $member $member [$member]",
    "SADD $key $member $member $member $member $member",
    "SREM $key $member [$member] [$member $member $member]",
    "SCARD $key",
    "SISMEMBER $key $member",
    "SMISMEMBER $key $member [$member]",
    "SMOVE $key $key $member",
    "{SUNIONSTORE|SINTERSTORE|SDIFFSTORE} $key $key [$key] [$key]",
    "SINTERCARD {1 $key|2 $key $key|$int $key} [LIMIT $count] [[LIMIT]]",
];
