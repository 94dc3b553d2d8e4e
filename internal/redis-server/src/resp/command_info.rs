//! `COMMAND`, by which Cluster clients find the keys of a command and the nodes to send it to.

use super::failure::{Outcome, err};
use crate::jobs::is_blocking;
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::command::{Command, Handler};
use rdb_redis::reply::{Reply, unknown_subcommand};
use rdb_redis::{pubsub, table};

/// The most names in one `COMMAND INFO`. A description is hundreds of times larger than a name.
const MAX_DESCRIBED: usize = 1024;

fn flags(command: &Command) -> Vec<Reply> {
    let has_data = matches!(command.handler, Handler::Data(_) | Handler::Whole(_));
    let has_keys = has_data && !pubsub::has(command);
    let flags = [
        ("write", has_keys && command.writes),
        ("readonly", has_keys && !command.writes),
        ("blocking", is_blocking(command)),
        ("pubsub", pubsub::has(command)),
        (
            "noscript",
            command.is_script()
                || command.is_fcall()
                || matches!(command.handler, Handler::Session | Handler::Control),
        ),
        ("movablekeys", command.find_keys.is_some()),
    ];
    flags.into_iter().filter(|flag| flag.1).map(|flag| Reply::Status(flag.0.to_owned())).collect()
}

pub(super) fn run(args: &[Bytes]) -> Outcome {
    match (args.get(1).map(|it| word(it)).as_deref(), args.get(2..).unwrap_or_default()) {
        (None | Some("info"), []) => Ok(Reply::Array(table::all().map(describe).collect())),
        (Some("info"), names) if names.len() > MAX_DESCRIBED => {
            err(format_args!("COMMAND INFO takes at most {MAX_DESCRIBED} names"))
        }
        (Some("info"), names) => Ok(Reply::Array(
            names.iter().map(|name| table::named(name).map_or(Reply::Nil, describe)).collect(),
        )),
        (Some("count"), []) => Ok(table::all().count().into()),
        (Some("list"), []) => Ok(Reply::bulks(table::all().map(|command| command.name.into()))),
        (Some("getkeys"), call @ [_, ..]) => {
            Ok(Reply::bulks(table::find(call)?.keys_of(call).iter().cloned()))
        }
        // Without `COMMAND DOCS`, redis-cli uses its built-in help.
        _ => Ok(unknown_subcommand(args)?),
    }
}

fn describe(command: &Command) -> Reply {
    let has_key = command.keys[0] != 0 || command.find_keys.is_some();
    let subcommands = table::subcommands(command).map(|name| {
        let (arity, keys) = if has_key && name != "help" { (-3, [2, 2, 1]) } else { (-2, [0; 3]) };
        let subcommand = Command { arity, keys, find_keys: None, ..*command };
        row(&format!("{}|{name}", command.name), &subcommand, Vec::new())
    });
    row(command.name, command, subcommands.collect())
}

fn row(name: &str, command: &Command, subcommands: Vec<Reply>) -> Reply {
    let head = [Reply::text(name), Reply::Integer(command.arity), Reply::Array(flags(command))];
    let tips = tips(name).split_terminator(' ').map(Reply::text).collect();
    // The first list has the ACL categories.
    let lists = [Vec::new(), tips, key_specs(command), subcommands].map(Reply::Array);
    Reply::Array(head.into_iter().chain(command.keys.map(Reply::Integer)).chain(lists).collect())
}

/// Where a Cluster client sends a command that has no single slot, and how it combines the replies.
fn tips(name: &str) -> &'static str {
    match name {
        "dbsize" => "request_policy:all_shards response_policy:agg_sum",
        "keys" => "request_policy:all_shards",
        "flushall" | "flushdb" | "function|delete" | "function|flush" | "function|load"
        | "ping" | "script|flush" | "script|load" => {
            "request_policy:all_shards response_policy:all_succeeded"
        }
        "script|exists" => "request_policy:all_shards response_policy:agg_logical_and",
        "wait" | "waitaof" => "request_policy:all_shards response_policy:agg_min",
        "info" | "randomkey" => "request_policy:all_shards response_policy:special",
        "scan" => "request_policy:special response_policy:special",
        "mget" => "request_policy:multi_shard",
        "mset" => "request_policy:multi_shard response_policy:all_succeeded",
        "del" | "exists" | "touch" | "unlink" => {
            "request_policy:multi_shard response_policy:agg_sum"
        }
        _ => "",
    }
}

fn key_specs(command: &Command) -> Vec<Reply> {
    let typed = |kind, spec| Reply::named([("type", Reply::text(kind)), ("spec", spec)]);
    let numbers = |kind, fields: &[(&'static str, i64)]| {
        typed(kind, Reply::named(fields.iter().map(|it| (it.0, Reply::Integer(it.1)))))
    };
    let index = |at| numbers("index", &[("index", at)]);
    let range = |last, step, limit| {
        numbers("range", &[("lastkey", last), ("keystep", step), ("limit", limit)])
    };
    let step = command.step_of_found_keys().into();
    let counted = |at| {
        (index(at), numbers("keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", step)]))
    };
    let streams = |from| {
        let keyword = [("keyword", Reply::text("STREAMS")), ("startfrom", Reply::Integer(from))];
        (typed("keyword", Reply::named(keyword)), range(-1, 1, 2))
    };
    let [first, last, step] = command.keys;
    let fixed = (first > 0)
        .then(|| (index(first), range(if last < 0 { last } else { last - first }, step, 0)));
    let further = command.find_keys.and_then(|_| match command.name {
        "memory" | "object" => None,
        "sort" | "georadius" | "georadiusbymember" => {
            Some([(); 2].map(|()| typed("unknown", Reply::Map(Vec::new()))).into())
        }
        "xread" => Some(streams(1)),
        "xreadgroup" => Some(streams(4)),
        // A destination, a script or a timeout precedes the count.
        _ if first > 0 || command.is_script() || command.is_fcall() || is_blocking(command) => {
            Some(counted(2))
        }
        _ => Some(counted(1)),
    });
    let access =
        Reply::Array(vec![Reply::Status(if command.writes { "RW" } else { "RO" }.to_owned())]);
    let spec = |(begin, find)| {
        Reply::named([("flags", access.clone()), ("begin_search", begin), ("find_keys", find)])
    };
    fixed.into_iter().chain(further).map(spec).collect()
}
