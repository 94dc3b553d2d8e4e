//! What a command does to each of its keys, in the terms of `COMMAND GETKEYSANDFLAGS`.

use crate::command::Command;
use crate::table;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::LazyLock;

const READ: &str = "RO access";

/// The flags of the first key and of the others, for each command that does not just read its keys.
const FLAGS: &[(&str, &str, &str)] = &[
    ("OW insert", "OW insert", "msetnx setnx"),
    ("OW update", "OW update", "mset msetex psetex restore restore-asking setex"),
    (
        "OW update",
        "RO access",
        "bitop geosearchstore sdiffstore sinterstore sunionstore zdiffstore zinterstore \
         zrangestore zunionstore",
    ),
    ("RM delete", "RM delete", "del delifeq unlink"),
    (
        "RO",
        "RO",
        "exists hexists hlen hstrlen llen memory|usage object|encoding object|freq \
         object|idletime object|refcount scard sismember strlen touch type watch xlen zcard",
    ),
    ("RO access", "OW update", "copy georadius georadiusbymember sort"),
    ("RW access", "RW access", "hgetex pfcount"),
    ("RW access delete", "OW insert", "renamenx"),
    ("RW access delete", "OW update", "rename"),
    (
        "RW access delete",
        "RW access delete",
        "blmpop blpop brpop bzmpop bzpopmax bzpopmin getdel hgetdel lmpop lpop rpop spop zmpop \
         zpopmax zpopmin",
    ),
    ("RW access delete", "RW insert", "blmove brpoplpush lmove rpoplpush smove"),
    ("RW access insert", "RO access", "pfmerge"),
    (
        "RW access update",
        "RW access update",
        "bitfield decr decrby eval evalsha fcall getex getset hincrby hincrbyfloat incr incrby \
         incrbyfloat set setbit zincrby",
    ),
    (
        "RW delete",
        "RW delete",
        "hdel lrem ltrim srem xautoclaim xdel xgroup|delconsumer xgroup|destroy xtrim zrem \
         zremrangebylex zremrangebyrank zremrangebyscore",
    ),
    (
        "RW insert",
        "RW insert",
        "append hsetex hsetnx linsert lpush lpushx pfadd rpush rpushx sadd xgroup|create \
         xgroup|createconsumer",
    ),
    (
        "RW update",
        "RW update",
        "expire expireat geoadd hexpire hexpireat hmset hpersist hpexpire hpexpireat hset lset \
         persist pexpire pexpireat setrange xack xadd xclaim xgroup|setid xsetid zadd",
    ),
];

/// The keys that the arguments name, each with its flags. The number of arguments has been checked.
pub fn of(command: &Command, args: &[Bytes]) -> Vec<(Bytes, &'static str)> {
    type Name = (&'static str, &'static str);
    static BY_NAME: LazyLock<HashMap<Name, [&str; 2]>> = LazyLock::new(|| {
        let rows = FLAGS.iter().flat_map(|&(first, others, names)| {
            names
                .split(' ')
                .map(move |it| (it.split_once('|').unwrap_or((it, "")), [first, others]))
        });
        rows.collect()
    });
    let has = |from: usize, option: &str| {
        args.iter().skip(from).any(|it| it.eq_ignore_ascii_case(option.as_bytes()))
    };
    let name = (command.name, table::subcommand(command, args).unwrap_or_default());
    let flags = match command.name {
        "set" if !has(3, "get") => ["OW update"; 2],
        "bitfield" if !has(2, "set") && !has(2, "incrby") => [READ; 2],
        _ => BY_NAME.get(&name).copied().unwrap_or([READ; 2]),
    };
    let keys = command.keys_of(args).into_owned().into_iter().enumerate();
    keys.map(|(at, key)| (key, flags[at.min(1)])).collect()
}

/// Whether the command returns or copies the key's data.
pub(super) fn reads(flags: &str) -> bool {
    flags.contains("access")
}

/// Whether it changes that data.
pub(super) fn writes(flags: &str) -> bool {
    ["insert", "update", "delete"].iter().any(|it| flags.contains(it))
}
