//! Cases for the commands that work on keys of any type.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "keys",
    kind: "none",
    contents: &[],
    words: &[],
    templates: &[
        (exact, EXACT),
        (unordered, &["KEYS $glob"]),
        (unordered_page, &["SCAN 0 COUNT 1000 MATCH $glob"]),
        (|reply| rounded(reply, 10_000), &["TTL $key"]),
        (|reply| rounded(reply, 10_000_000), &["PTTL $key"]),
        (deadline, &["PEXPIRETIME $key"]),
        (deadline_in_seconds, &["EXPIRETIME $key"]),
    ],
};

const EXACT: &[&str] = &[
    "SET $key $value",
    "SET $key $value",
    "{DEL|UNLINK} $key [$key]",
    "{EXISTS|TOUCH} $key [$key] [$key]",
    "TYPE $key",
    "{RENAME|RENAMENX} $key $key",
    "EXPIRE $key $seconds [NX] [XX]",
    "PEXPIRE $key $ms",
    "EXPIREAT $key $time [GT] [LT] [XX]",
    "PEXPIREAT $key $mstime [NX] [BAD]",
    "PERSIST $key",
    "SCAN [x] [0] [COUNT] [0] TYPE",
    "{DBSIZE|DBSIZE|DBSIZE|FLUSHDB [ASYNC] [BAD]}",
    "{PING [$value] [$value]|ECHO $value}",
];

fn rounded(reply: Frame, unit: i64) -> Frame {
    match reply.number() {
        Some(left @ 0..) => Frame::text(left.saturating_add(unit / 2) / unit),
        _ => reply,
    }
}

fn deadline_in_seconds(reply: Frame) -> Frame {
    if reply.number() < Some(4_000_000_000) { any_number(reply) } else { reply }
}
