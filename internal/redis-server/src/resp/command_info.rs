//! `COMMAND`, by which Cluster clients find the keys of a command and the nodes to send it to.

use super::failure::{Outcome, err};
use crate::jobs::is_blocking;
use bytes::Bytes;
use rdb_redis::acl::categories::{self, Categories};
use rdb_redis::acl::key_flags;
use rdb_redis::args::word;
use rdb_redis::command::{Command, Handler};
use rdb_redis::glob::Glob;
use rdb_redis::reply::{Reply, help, syntax_error, unknown_subcommand};
use rdb_redis::{pubsub, table};
use std::collections::BTreeSet;

/// The most names in one `COMMAND INFO`. A description is hundreds of times larger than a name.
const MAX_DESCRIBED: usize = 1024;

/// The group in `COMMAND DOCS` for each category. The first that a command has decides.
const GROUPS: [(&str, &str); 14] = [
    ("keyspace", "generic"),
    ("string", "string"),
    ("hash", "hash"),
    ("list", "list"),
    ("set", "set"),
    ("sortedset", "sorted-set"),
    ("bitmap", "bitmap"),
    ("hyperloglog", "hyperloglog"),
    ("geo", "geo"),
    ("stream", "stream"),
    ("pubsub", "pubsub"),
    ("transaction", "transactions"),
    ("scripting", "scripting"),
    ("connection", "connection"),
];

const HELP: &[&str] = &[
    "COUNT | DOCS [<name> ...] | INFO [<name> ...]",
    "    Count the commands, or describe them.",
    "GETKEYS <command> [<arg> ...] | GETKEYSANDFLAGS <command> [<arg> ...]",
    "    Find the keys of a call.",
    "LIST [FILTERBY (MODULE <name>|ACLCAT <category>|PATTERN <pattern>)]",
    "    Name the commands.",
];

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
        (Some("list"), [option, kind, value]) if word(option) == "filterby" => {
            filtered(kind, value)
        }
        (Some("list"), _) => Ok(syntax_error()?),
        (Some("docs"), names) if names.len() > MAX_DESCRIBED => {
            err(format_args!("COMMAND DOCS takes at most {MAX_DESCRIBED} names"))
        }
        (Some("docs"), []) => Ok(Reply::Map(table::all().map(document).collect())),
        (Some("docs"), names) => Ok(Reply::Map(
            names.iter().filter_map(|name| table::named(name)).map(document).collect(),
        )),
        (Some("getkeysandflags"), call @ [_, ..]) => {
            let describe = |(key, flags): (Bytes, &str)| {
                let flags = flags.split(' ').map(|it| Reply::Status(it.to_owned()));
                Reply::Array(vec![Reply::Bulk(key), Reply::Set(flags.collect())])
            };
            match key_flags::of(table::find(call)?, call) {
                keys if keys.is_empty() => err("The command has no key arguments"),
                keys => Ok(Reply::Array(keys.into_iter().map(describe).collect())),
            }
        }
        (Some("help"), []) => Ok(help("COMMAND", HELP)),
        (Some("getkeys"), call @ [_, ..]) => {
            Ok(Reply::bulks(table::find(call)?.keys_of(call).iter().cloned()))
        }
        _ => Ok(unknown_subcommand(args)?),
    }
}

fn filtered(kind: &[u8], value: &Bytes) -> Outcome {
    let (category, pattern) = match &*word(kind) {
        "module" => return Ok(Reply::Array(Vec::new())),
        "aclcat" => (word(value), Glob::new(&"*".into())?),
        "pattern" => ("all".to_owned(), Glob::new(&value.to_ascii_lowercase().into())?),
        _ => syntax_error()?,
    };
    let parents =
        table::all().filter(|it| category == "all" && table::subcommands(it).next().is_some());
    let names =
        categories::commands(&category).into_iter().flatten().chain(parents.map(|it| it.name));
    let names = BTreeSet::from_iter(names.filter(|it| pattern.matches(it.as_bytes())));
    Ok(Reply::bulks(names.into_iter().map(Bytes::from)))
}

/// A command's entry in `COMMAND DOCS`, from what the table knows. The manual has the rest.
fn document(command: &Command) -> (Reply, Reply) {
    let entry = |name: String, subcommand: &str, subcommands: Vec<(Reply, Reply)>| {
        let categories = Vec::from_iter(Categories::of(command.name, subcommand).names());
        let group = GROUPS.iter().find(|it| categories.contains(&it.0)).map_or("server", |it| it.1);
        let summary = Reply::text(format!("ACL categories: {}.", categories.join(", ")));
        let fields = [("summary", summary), ("group", Reply::text(group))].into_iter();
        let subcommands =
            (!subcommands.is_empty()).then(|| ("subcommands", Reply::Map(subcommands)));
        (Reply::text(name), Reply::named(fields.chain(subcommands)))
    };
    let of_subcommand = |name| entry(format!("{}|{name}", command.name), name, Vec::new());
    entry(command.name.to_owned(), "", table::subcommands(command).map(of_subcommand).collect())
}

fn describe(command: &Command) -> Reply {
    let has_key = command.keys[0] != 0 || command.find_keys.is_some();
    let subcommands = table::subcommands(command).map(|name| {
        let (arity, keys) = if has_key && !matches!(name, "help" | "stats") {
            (-3, [2, 2, 1])
        } else {
            (-2, [0; 3])
        };
        let subcommand = Command { arity, keys, find_keys: None, ..*command };
        row(&format!("{}|{name}", command.name), &subcommand, Vec::new())
    });
    row(command.name, command, subcommands.collect())
}

fn row(name: &str, command: &Command, subcommands: Vec<Reply>) -> Reply {
    let head = [Reply::text(name), Reply::Integer(command.arity), Reply::Array(flags(command))];
    let tips = tips(name).split_terminator(' ').map(Reply::text).collect();
    let subcommand = name.split_once('|').unwrap_or_default().1;
    let categories = match subcommands.is_empty() {
        true => Categories::of(command.name, subcommand)
            .names()
            .map(|it| Reply::Status(format!("@{it}")))
            .collect(),
        false => vec![Reply::Status("@slow".to_owned())],
    };
    let lists = [categories, tips, key_specs(command), subcommands].map(Reply::Array);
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
