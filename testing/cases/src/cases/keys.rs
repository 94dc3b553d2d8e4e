//! Cases for the commands that work on keys of any type.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "keys",
    kind: "none",
    contents: &[],
    words: &[("type", &["string", "hash", "list", "SET", "zset", "stream", "x"]), ("empty", &[""])],
    templates: &[
        (exact, EXACT),
        (unordered, &["KEYS $glob"]),
        (unordered_page, &["SCAN 0 COUNT 1000 [MATCH $glob] [TYPE $type]"]),
        (shape, &["RANDOMKEY"]),
        (any_number, &["OBJECT {IDLETIME|REFCOUNT} $key", "MEMORY USAGE $key [SAMPLES $count]"]),
        (|reply| any_number(error_code(reply)), &["OBJECT {FREQ $key|ENCODING|x $key}"]),
        (|reply| rounded(reply, 10_000), &["TTL {$key|$key|$empty}"]),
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
    "{RENAME|RENAMENX} $key $key",
    "COPY $key $key [REPLACE] [[[DB [x]|x]]]",
    "COPY $key $key REPLACE",
    "{HSET $key $member $value|SADD $key $member $member|XADD $key 1-* $member $value}",
    "{RPUSH $key $value $value|ZADD $key $count $member|LTRIM $key 1 -1|XTRIM $key MAXLEN 1}",
    // An encoding in Valkey also depends on the value's history.
    "DEL $key ; {SET @1 text|HSET @1 a $value|SADD @1 $member|XADD @1 1 a b} ; OBJECT ENCODING @1",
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
