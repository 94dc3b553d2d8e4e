//! Cases for the deadlines of a hash's fields.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "fields",
    kind: "hash",
    contents: &[(|reply| reply.map(deadline), "HPEXPIRETIME $key FIELDS 3 a b c")],
    words: &[("member", &["a", "a", "b", "c", ""])],
    templates: &[
        (exact, EXACT),
        (
            any_number,
            &["{HTTL|HPTTL|HEXPIRETIME|HPEXPIRETIME} $key FIELDS {2|2|2|$count} $member $member"],
        ),
    ],
};

const EXACT: &[&str] = &[
    "HSET $key $member $int $member $value",
    "{HDEL $key $member|HINCRBY $key $member 1|HLEN $key|RENAME $key $key|COPY $key $key REPLACE}",
    "{HEXPIRE $key $seconds|HPEXPIRE $key $ms} [NX|XX] FIELDS {2|2|2|$count} $member $member",
    "{HEXPIREAT $key $time|HPEXPIREAT $key $mstime} [NX|XX|GT|LT] [[GT|LT|x]] FIELDS 2 $member $member",
    "{HPERSIST|HGETDEL} $key FIELDS {2|2|2|$count} $member $member",
    "HGETEX $key [EX $seconds|PXAT $mstime|PERSIST] [[PERSIST|x]] {FIELDS|FIELDS|FIELDS|x} {2|2|2|$count} $member $member",
    "HSETEX $key {PX $ms|EXAT $time|PXAT $mstime} FIELDS 2 $member $int $member $value",
    "HSETEX $key [[NX|XX]] [FNX|FXX] [KEEPTTL|EXAT $time] [[[FNX|EX 9000|x]]] FIELDS {1|1|1|$count} $member $value",
];
