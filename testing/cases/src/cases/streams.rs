//! Streams. Ids are explicit, because the two servers have different clocks.

use super::*;

const MAX_ID: &str = "18446744073709551615-18446744073709551615";

#[rustfmt::skip]
pub(super) const CASES: Cases = Cases {
    name: "streams",
    kind: "stream",
    contents: &[(info, "XINFO STREAM $key FULL COUNT 0"), (info, "XINFO STREAM $key")],
    words: &[
        // Errors quote the key, and Valkey ends it at a zero byte.
        ("key", &["a", "a", "b", "a:1"]),
        ("stream", &["a", "a", "a", "a", "a", "a", "a", "b"]),
        ("group", &["g", "g", "g", "g", "g", "h", ""]),
        ("consumer", &["c", "c", "d", "", "\0\u{ff}"]),
        ("id", &["0", "0-1", "1", "1-0", "1-1", "1-1", "1-2", "1-2", "1-3", "1-4", "1-5", "2", "2-1", "3-0"]),
        ("odd", &[
            "0-0", "0-*", "-", "+", "$", ">", "x", "", "1-", "-1", "1-1-1", "1--1", "+1-+1", " 1", "01-02", "1 ", "(1",
            "1-1-*", "-*", MAX_ID, "18446744073709551615", "18446744073709551615-*", "18446744073709551616",
            "1-18446744073709551615", "1-18446744073709551616",
        ]),
        ("bound", &[
            "-", "+", "0", "1", "1-1", "1-3", "2", "(0-0", "(1", "(1-1", "(2-0", "(-", "(+", "(", "x", "1-*", MAX_ID,
            "(18446744073709551615-18446744073709551615",
        ]),
        ("idle", &["0", "0", "0", "-1", "100000", MAX, "x"]),
    ],
    templates: &[
        (exact, &[
            "XADD $stream 1-* $member $value [$member $value]",
            "XADD $stream 1-* f v ; XADD @1 1-* f v ; XADD @1 {1-*|2-*} f v",
            "XADD $stream 1-* f v ; XADD @1 1-* f v ; XGROUP CREATE @1 g 0",
            "XADD $stream 1-* f v ; XGROUP CREATE @1 g 0 ; XREADGROUP GROUP g $consumer STREAMS @1 >",
            "XADD $stream [NOMKSTREAM] [MAXLEN [=] $count|MINID [=] $id] {$id|1-*|2-*} f v",
            "XADD $key [MAXLEN ~ 100|MINID ~ 0|MAXLEN $int] [LIMIT $int] {$odd|$id} f [v [f]]",
            "XLEN $key",
            "{XRANGE $stream - +|XREVRANGE $stream + -} [COUNT $int]",
            "{XRANGE|XREVRANGE} $stream $bound $bound [COUNT [$count]]",
            "XDEL $stream $id [$id $id] [{$id|$id|$odd}]",
            "XTRIM $stream {MAXLEN [=] $count|MINID [=] $id}",
            "XTRIM $key [MAXLEN $int|MINID $odd|MAXLEN ~|NOMKSTREAM] [MINID 1|LIMIT $count]",
            "XSETID $stream {$id|$id|$odd} [ENTRIESADDED $count] [MAXDELETEDID {$id|$odd}] [[[x]]]",
            "XREAD [COUNT $int] STREAMS $stream {$id|$odd|+|$}",
            "XREAD [COUNT 1] STREAMS $stream $key {$id|+} {$id|$odd}",
            "XREAD [NOACK|GROUP g c|x|COUNT] [STREAMS] $key $id [$id]",
            "!XREAD BLOCK $int STREAMS $stream {$id|$|+}",
            "XGROUP CREATE $stream $group {0|$|$id|$odd} [MKSTREAM] [ENTRIESREAD $count]",
            "XGROUP SETID $stream $group {0|$|$id|$odd} [ENTRIESREAD $count]",
            "XGROUP {CREATE|SETID} $key g 0 [MKSTREAM] [MKSTREAM|x] [ENTRIESREAD 0] [ENTRIESREAD [0]]",
            "XGROUP {DESTROY $stream $group|{CREATECONSUMER|DELCONSUMER} $stream $group $consumer}",
            "XGROUP {CREATECONSUMER|DELCONSUMER} $stream $group $consumer",
            "{XGROUP|XINFO} {x|CREATE|DESTROY|HELP x|GROUPS|CONSUMERS} [$key]",
            "XREADGROUP GROUP $group $consumer [COUNT $count] [[NOACK]] STREAMS $stream >",
            "XREADGROUP GROUP $group $consumer COUNT 1 STREAMS $stream >",
            "XREADGROUP GROUP $group $consumer [COUNT $count] STREAMS $stream {0|$id|$odd}",
            "XREADGROUP GROUP $group $consumer [COUNT 1] STREAMS $stream $key {>|0} {>|0|$odd}",
            "XREADGROUP {COUNT 1 NOACK|GROUP g c} [x] STREAMS $key > [>]",
            "!XREADGROUP GROUP $group $consumer BLOCK $int STREAMS $stream >",
            "XACK $stream $group $id [$id $id] [{$id|$id|$odd}]",
            "XPENDING $stream $group",
            "XCLAIM $stream $group $consumer $idle $id [$id $id] [FORCE] [JUSTID] [IDLE 200000|TIME 1000] [[LASTID $id]]",
            "XCLAIM $stream $group $consumer 0 {$id|$odd} [RETRYCOUNT $count] [{IDLE|TIME} {-5000|x}|LASTID $odd|IDLE]",
            "XAUTOCLAIM $stream $group $consumer $idle {0|$id|$bound} [COUNT {1|2|$int}] [JUSTID] [[[COUNT]]]",
            "XINFO GROUPS $stream",
        ]),
        (without_idle, &[
            "XPENDING $stream $group [IDLE $idle] - + $count [$consumer]",
            "XPENDING $key $group [IDLE 0] $bound $bound [$int [$consumer [x]]]",
        ]),
        (info, &[
            "XINFO STREAM $stream [FULL [COUNT $count]]",
            "XINFO STREAM $key [FULL|x] [COUNT|x] [1]",
            "XINFO CONSUMERS $stream $group",
        ]),
        (shape, &["XADD $key * f v ; DEL @1"]),
        // Valkey's approximate trim removes only whole nodes.
        (any_number, &["XTRIM $stream {MAXLEN|MINID} ~ 2 [LIMIT $count] ; XTRIM @1 @2 2"]),
        (first_line, &["{XGROUP|XINFO} HELP"]),
    ],
};

fn first_line(reply: Frame) -> Frame {
    reply.items().first().cloned().unwrap_or(reply)
}

/// Removes the idle times from the reply of `XPENDING`.
fn without_idle(reply: Frame) -> Frame {
    reply.map(|mut entry| {
        if let Frame::List(_, items) = &mut entry {
            items[2] = Frame::text(items[2].number() >= Some(100_000));
        }
        entry
    })
}

/// Removes the times and the sizes of the radix tree from the reply of `XINFO`.
fn info(reply: Frame) -> Frame {
    if matches!(reply, Frame::Line(b':', _)) && reply.number() > Some(1_000_000_000_000) {
        return Frame::text("a time");
    }
    let mut is_variable = false;
    reply.map(|item| {
        let name = item.bytes();
        let is_next = name.starts_with(b"radix-tree") || name == b"idle" || name == b"inactive";
        if std::mem::replace(&mut is_variable, is_next) { any_number(item) } else { info(item) }
    })
}
