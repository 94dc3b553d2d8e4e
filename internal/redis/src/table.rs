//! The command table.

use crate::args::word;
use crate::command::{
    ALL, Command, Handler, NONE, ONE, PAIRS, TWO, counted_keys, not_from_script, other, read, write,
};
use crate::commands::{
    bits, expiry, hashes, keys, keyspace, lcs, lists, server, sets, sketches, sort, sorted_sets,
    streams, strings,
};
use crate::db::Db;
use crate::reply::{Outcome, Reply, err, quoted, wrong_arity};
use crate::script;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::LazyLock;

/// The commands of each module. The first holds those that need no module of their own.
static TABLES: &[&[Command]] = &[
    GENERAL,
    bits::COMMANDS,
    hashes::COMMANDS,
    hashes::expiry::COMMANDS,
    lcs::COMMANDS,
    lists::COMMANDS,
    keys::object::COMMANDS,
    keys::random::COMMANDS,
    keys::serialized::COMMANDS,
    crate::pubsub::COMMANDS,
    sets::COMMANDS,
    sketches::COMMANDS,
    sort::COMMANDS,
    sorted_sets::COMMANDS,
    sorted_sets::geo::COMMANDS,
    streams::COMMANDS,
];

static GENERAL: &[Command] = &[
    read("get", 2, ONE, strings::get),
    read("mget", -2, ALL, strings::mget),
    read("strlen", 2, ONE, strings::strlen),
    read("getrange", 4, ONE, strings::getrange),
    read("substr", 4, ONE, strings::getrange),
    write("set", -3, ONE, strings::set),
    write("setex", 4, ONE, strings::set),
    write("psetex", 4, ONE, strings::set),
    write("getset", 3, ONE, strings::set),
    write("setnx", 3, ONE, strings::msetnx),
    write("mset", -3, PAIRS, strings::mset),
    write("msetnx", -3, PAIRS, strings::msetnx),
    write("msetex", -4, NONE, strings::msetex).with_keys(strings::counted_pairs),
    write("delifeq", 3, ONE, strings::delifeq),
    write("getdel", 2, ONE, strings::getdel),
    write("getex", -2, ONE, strings::getex),
    write("incr", 2, ONE, strings::incr),
    write("decr", 2, ONE, strings::incr),
    write("incrby", 3, ONE, strings::incr),
    write("decrby", 3, ONE, strings::incr),
    write("incrbyfloat", 3, ONE, strings::incrbyfloat),
    write("append", 3, ONE, strings::append),
    write("setrange", 4, ONE, strings::setrange),
    write("del", -2, ALL, keys::del),
    write("unlink", -2, ALL, keys::del),
    read("exists", -2, ALL, keys::exists),
    read("touch", -2, ALL, keys::exists),
    read("type", 2, ONE, keys::key_type),
    write("rename", 3, TWO, keys::rename),
    write("renamenx", 3, TWO, keys::renamenx),
    write("copy", -3, TWO, keys::copy),
    write("expire", -3, ONE, expiry::expire),
    write("pexpire", -3, ONE, expiry::expire),
    write("expireat", -3, ONE, expiry::expire),
    write("pexpireat", -3, ONE, expiry::expire),
    write("persist", 2, ONE, expiry::persist),
    read("ttl", 2, ONE, expiry::ttl),
    read("pttl", 2, ONE, expiry::ttl),
    read("expiretime", 2, ONE, expiry::ttl),
    read("pexpiretime", 2, ONE, expiry::ttl),
    other("scan", -2, Handler::Whole(keyspace::scan)),
    other("keys", 2, Handler::Whole(keyspace::keys)),
    other("dbsize", 1, Handler::Whole(keyspace::dbsize)),
    Command { writes: true, ..other("flushdb", -1, Handler::Whole(keyspace::flushdb)) },
    write("eval", -3, NONE, eval).with_keys(counted_keys::<2>),
    write("evalsha", -3, NONE, eval).with_keys(counted_keys::<2>),
    read("eval_ro", -3, NONE, eval).with_keys(counted_keys::<2>),
    read("evalsha_ro", -3, NONE, eval).with_keys(counted_keys::<2>),
    Command { writes: true, ..other("flushall", -1, Handler::Session) },
    other("wait", 3, Handler::Session),
    other("waitaof", 4, Handler::Session),
    // The server turns these into scripts.
    write("fcall", -3, NONE, |_, _| not_from_script()).with_keys(counted_keys::<2>),
    read("fcall_ro", -3, NONE, |_, _| not_from_script()).with_keys(counted_keys::<2>),
    other("function", -2, Handler::Session),
    other("script", -2, Handler::Session),
    other("multi", 1, Handler::Control),
    other("exec", 1, Handler::Control),
    other("discard", 1, Handler::Control),
    Command { keys: ALL, ..other("watch", -2, Handler::Control) },
    other("unwatch", 1, Handler::Plain(|_, _| Ok(Reply::ok()))),
    other("readonly", 1, Handler::Plain(|_, _| Ok(Reply::ok()))),
    other("readwrite", 1, Handler::Session),
    other("asking", 1, Handler::Session),
    other("cluster", -2, Handler::Session),
    other("sentinel", -2, Handler::Session),
    other("role", 1, Handler::Session),
    other("quit", -1, Handler::Control),
    other("reset", 1, Handler::Control),
    other("select", 2, Handler::Session),
    other("hello", -1, Handler::Session),
    other("auth", -2, Handler::Session),
    other("acl", -2, Handler::Session),
    other("monitor", 1, Handler::Session),
    other("client", -2, Handler::Session),
    other("command", -1, Handler::Session),
    other("config", -2, Handler::Session),
    other("slowlog", -2, Handler::Session),
    other("latency", -2, Handler::Session),
    other("module", -2, Handler::Session),
    other("shutdown", -1, Handler::Session),
    other("save", 1, Handler::Session),
    other("bgsave", -1, Handler::Session),
    other("lastsave", 1, Handler::Session),
    other("replconf", -1, Handler::Session),
    other("sync", 1, Handler::Session),
    other("psync", -3, Handler::Session),
    other("info", -1, Handler::Plain(server::info)),
    other("ping", -1, Handler::Plain(server::ping)),
    other("echo", 2, Handler::Plain(|_, args| Ok(Reply::Bulk(args[1].clone())))),
    other("time", 1, Handler::Plain(server::time)),
];

/// Unsupported Redis commands, by feature. A name that ends in a dot is a prefix.
const OUT_OF_SCOPE: &[(&str, &str)] = &[
    ("debugging commands", "debug pfdebug pfselftest"),
    ("sending keys to another server; use DUMP and RESTORE, or flaredb export", "migrate"),
    ("moving keys between databases", "move swapdb"),
    ("JSON", "json."),
    ("Bloom filters and other probabilistic modules", "bf. cf. cms. tdigest. topk."),
    ("search", "ft."),
];

/// Every supported command.
pub fn all() -> impl Iterator<Item = &'static Command> {
    TABLES.iter().copied().flatten()
}

/// Finds a command by its name, in any case.
pub fn named(name: &[u8]) -> Option<&'static Command> {
    static BY_NAME: LazyLock<HashMap<&[u8], &Command>> =
        LazyLock::new(|| all().map(|it| (it.name.as_bytes(), it)).collect());
    let mut buffer = [0; 32];
    let lower = buffer.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    BY_NAME.get(&*lower).copied()
}

/// The name of the subcommand that the arguments call, if the command has it. It is never the client's own text.
pub fn subcommand(command: &Command, args: &[Bytes]) -> Option<&'static str> {
    let given = args.get(1)?;
    subcommands(command).find(|name| given.eq_ignore_ascii_case(name.as_bytes()))
}

/// The names of a command's subcommands.
pub fn subcommands(command: &Command) -> impl Iterator<Item = &'static str> {
    let names = match command.name {
        "acl" => "cat deluser dryrun genpass getuser help list load save setuser users whoami",
        "client" => {
            "caching getname getredir help id info kill list no-evict no-touch pause reply setinfo setname tracking trackinginfo unblock unpause"
        }
        "cluster" => "help info keyslot myid myshardid nodes replicas shards slaves slots",
        "command" => "count docs getkeys getkeysandflags help info list",
        "config" => "get help resetstat rewrite set",
        "function" => "delete dump flush help kill list load restore stats",
        "latency" => "doctor help histogram history latest reset",
        "memory" => "stats usage",
        "module" => "help list",
        "object" => "encoding freq help idletime refcount",
        "pubsub" => "channels help numpat numsub shardchannels shardnumsub",
        "script" => "exists flush kill load show",
        "sentinel" => {
            "ckquorum failover get-master-addr-by-name get-primary-addr-by-name help master masters myid primaries primary replicas sentinels slaves"
        }
        "slowlog" => "get help len reset",
        "xgroup" => "create createconsumer delconsumer destroy help setid",
        "xinfo" => "consumers groups help stream",
        _ => "",
    };
    names.split_terminator(' ')
}

/// Finds a command and checks the number of its arguments.
pub fn find(args: &[Bytes]) -> Outcome<&'static Command> {
    match named(&args[0]) {
        Some(it) if it.accepts(args) => Ok(it),
        Some(it) => wrong_arity(it.name),
        None => {
            let (name, shown) = (word(&args[0]), quoted(&args[0]));
            let name = name.split_inclusive('.').next().unwrap_or_default();
            match OUT_OF_SCOPE.iter().find(|(_, names)| names.split(' ').any(|it| it == name)) {
                Some((kind, _)) => err(format_args!(
                    "unsupported command {shown}: FlareDB does not support {kind}"
                )),
                None => err(format_args!("unknown command {shown}")),
            }
        }
    }
}

fn eval(db: &mut Db, args: &[Bytes]) -> Outcome {
    script::eval(db, args, find)
}
