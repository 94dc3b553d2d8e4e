//! Tests what commands need, and the form of their changes in an eventual namespace.

use super::{Changes, Needs};
use crate::db::Db;
use crate::memory::Memory;
use crate::reply::Reply;
use crate::table;
use bytes::Bytes;
use rdb_types::collection::{Header, Kind, MEMBER_AT};

fn words(command: &str) -> Vec<Bytes> {
    command.split(' ').map(|word| word.to_owned().into()).collect()
}

fn eventual(commands: &str) -> Memory {
    let mut memory = Memory::eventual();
    for command in commands.split_terminator(',') {
        memory.execute(&words(command));
    }
    memory
}

/// Runs each command as a transaction of its own.
fn run(memory: &Memory, changes: &mut Changes, commands: &str) {
    for args in commands.split(',').map(words) {
        let db = &mut Db::new(memory, memory, memory, changes);
        let reply = table::find(&args).unwrap().run(db, &args).unwrap();
        assert!(!matches!(reply, Reply::Error(_)), "{commands}: {reply:?}");
    }
}

/// Describes the write of the key `k`. A member is put (`=`), incremented (`+`) or removed (`-`).
fn describe(mut changes: Changes) -> String {
    changes.prepare_to_merge();
    let key = &b"k"[..];
    let edit = changes.edits.get(key).copied().unwrap_or_default();
    let rows = changes.rows.remove(key).unwrap_or_default();
    let flags = [
        (rows.is_new, "new"),
        (rows.is_emptied, "emptied"),
        (edit.increments, "increments"),
        (edit.sets_expiry, "expiry"),
    ];
    let mut members = Vec::new();
    for (subkey, value) in rows.writes.iter().filter(|(it, _)| Kind::of_member(it).is_some()) {
        let sign = match value {
            None => '-',
            Some(_) if rows.incremented.contains_key(subkey) => '+',
            Some(_) => '=',
        };
        members.push(format!("{}{sign}", subkey[MEMBER_AT..].escape_ascii()));
    }
    members.sort();
    let kind = changes.writes[key].as_ref().map_or("delete", |value| value.kind.as_str());
    let flags = flags.into_iter().filter(|it| it.0).map(|it| it.1.to_owned());
    Vec::from_iter([kind.to_owned()].into_iter().chain(flags).chain(members)).join(" ")
}

const EDITS: &[(&str, &str, &str)] = &[
    ("", "INCR k,INCRBYFLOAT k 0.5", "string increments"),
    ("SET k 1", "INCR k,EXPIRE k 9", "string increments expiry"),
    ("SET k 1 EX 9", "PERSIST k", "string expiry"),
    ("SET k 1", "GETEX k EX 9", "string expiry"),
    ("SET k 1", "SET k 2,INCR k,EXPIRE k 9", "string"),
    ("SET k 1", "DEL k,INCR k", "string"),
    ("SET k 1", "INCR k,APPEND k 0", "string"),
    ("SET k 1,SADD s a", "INCR k,SUNIONSTORE k s", "set new a="),
    ("", "HINCRBY k a 1,HINCRBYFLOAT k a 1,HSET k b 1,HINCRBY k b 1", "hash new emptied a+ b="),
    ("HSET k a 1 b 1", "HINCRBY k a 1,HSET k a 1,HDEL k b,HINCRBY k b 1", "hash a= b="),
    ("HSET k a 1", "EXPIRE k 9,HSET k a 1,HDEL k b", "hash expiry a= b-"),
    ("HSET k a 1", "DEL k,HSET k b 1", "hash new b="),
    ("HSET k a 1", "HDEL k a,HSET k b 1", "hash new emptied a- b="),
    ("HSET k a 1", "HDEL k a,SADD k b", "set new b="),
    ("HSET k a 1", "HDEL k a,SREM k b", "delete emptied a-"),
    ("HSET k a 1", "HDEL k a,SADD k b,SREM k b", "delete"),
    ("HSET k a 1", "DEL k,HDEL k b", "delete"),
    ("SADD k a", "SADD k a", "set a="),
    ("", "SREM k a", "delete emptied a-"),
    ("", "SREM k a,SADD k b", "set new emptied a- b="),
    ("", "SADD k a,SREM k a", "delete emptied a-"),
    ("", "ZREM k a,ZREM k b", "delete emptied a- b-"),
    ("ZADD k 1 a 2 b", "ZADD k 1 a,ZINCRBY k 1 b,ZREM k c", "zset a= b+ c-"),
    ("ZADD k 1 a 2 b", "ZREMRANGEBYRANK k 0 -1", "delete emptied a- b-"),
    ("ZADD k 1 a", "ZREMRANGEBYSCORE k 0 5,ZADD k INCR 6 b", "zset new emptied a- b+"),
    ("RPUSH k a", "EXPIRE k 9", "list expiry"),
];

#[test]
fn edits_keep_what_other_stores_must_merge() {
    for (stored, commands, expected) in EDITS {
        let mut changes = Changes::default();
        run(&eventual(stored), &mut changes, commands);
        assert_eq!(describe(changes), *expected, "{commands} after {stored}");
    }
}

#[test]
fn a_rolled_back_transaction_leaves_the_edits_as_they_were() {
    for (stored, commands, expected) in EDITS {
        let (memory, mut changes) = (eventual(stored), Changes::default());
        run(&memory, &mut changes, commands);
        let writes = "HSET k a 5,HINCRBY k z 1,ZADD k 5 b,ZINCRBY k 1 z,INCR k,EXPIRE k 5,DEL k";
        for args in writes.split(',').map(words) {
            let db = &mut Db::new(&memory, &memory, &memory, &mut changes);
            table::find(&args).unwrap().run(db, &args).unwrap();
            changes.roll_back();
        }
        assert_eq!(describe(changes), *expected, "{commands} after {stored}");
    }
}

#[test]
fn each_command_records_its_level() {
    let memory = eventual("HSET h a 1,RPUSH l a");
    for (needs, commands) in [
        (Needs::Strong, "RPUSH k a,SPOP k,ZPOPMIN k,XADD k * a b,RENAME l k,COPY l k"),
        (Needs::Atomics, "SET k 1 NX,HSETNX h a 1,ZADD k GT 1 a,SMOVE k j a,RENAME h k,APPEND k a"),
        (Needs::Atomics, "EXPIRE h 9 NX,SUNIONSTORE k j,EVAL return 0"),
        (Needs::Increments, "INCR k,INCRBYFLOAT k 1,HINCRBY h a 1,ZINCRBY k 1 a,ZADD k INCR 1 a"),
        (Needs::Merging, "HSET h a 1,HDEL h b,SADD k a,ZADD k CH 1 a,ZREM k a,EXPIRE l 9"),
        (Needs::Nothing, "HGET h a,SET h 1,DEL l,EXPIRE k 9"),
    ] {
        let mut changes = Changes::default();
        for command in commands.split(',') {
            run(&memory, &mut changes, command);
            changes.roll_back();
            assert_eq!(changes.needs, needs, "{command}");
        }
        assert_eq!(Needs::from_number(needs as u32), needs);
    }
}

#[test]
fn a_sorted_set_without_bounds_finds_them() {
    let (mut memory, mut changes) = (Memory::default(), Changes::default());
    run(&memory, &mut changes, "ZADD k 1 a 2 b 3 c");
    let header = changes.writes.values_mut().flatten().next().unwrap();
    header.bytes = Header { count: 3, ..Header::default() }.encode();
    memory.commit(changes);
    assert_eq!(memory.execute(&words("ZRANGE k 0 -1 REV")), Reply::bulks(words("c b a")));
    assert_eq!(memory.execute(&words("ZREM k a")), Reply::Integer(1));
    assert_eq!(memory.execute(&words("ZRANGEBYSCORE k -inf inf")), Reply::bulks(words("b c")));
}
