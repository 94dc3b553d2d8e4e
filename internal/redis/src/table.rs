//! The command table: each command's arity, keys and handler.

use crate::args::word;
use crate::commands::{expiry, keys, keyspace, server, strings};
use crate::db::Db;
use crate::reply::{Abort, Failure, Outcome, Reply, err, quoted, wrong_arity};
use crate::script;
use crate::storage::Server;
use bytes::Bytes;
use rdb_types::counter::parse_integer;
use std::collections::HashMap;
use std::sync::LazyLock;

type DataFn = fn(&mut Db, &[Bytes]) -> Outcome;

/// How a command runs. Each function gets the arguments with the command's name first.
#[derive(Clone, Copy)]
pub enum Handler {
    /// Runs on the keys that it names.
    Data(DataFn),
    /// Runs on all keys. The function is used in transactions; otherwise the session works in pages.
    Whole(DataFn),
    /// Needs no keys and no session.
    Plain(fn(&dyn Server, &[Bytes]) -> Outcome),
    /// Runs on the session, and never in a transaction.
    Session,
    /// Starts or ends a transaction, and is never queued.
    Control,
}

/// A row of the table.
pub struct Command {
    /// In lower case.
    pub name: &'static str,
    /// The number of arguments including the name. A negative number is a minimum.
    pub arity: i64,
    /// The first key, the last (-1 for the last argument) and the step between them.
    pub keys: [i64; 3],
    /// Whether it may write.
    pub writes: bool,
    /// How it runs.
    pub handler: Handler,
}

const NONE: [i64; 3] = [0, 0, 0];
const ONE: [i64; 3] = [1, 1, 1];
const TWO: [i64; 3] = [1, 2, 1];
const ALL: [i64; 3] = [1, -1, 1];
const PAIRS: [i64; 3] = [1, -1, 2];

const fn read(name: &'static str, arity: i64, keys: [i64; 3], run: DataFn) -> Command {
    Command { name, arity, keys, writes: false, handler: Handler::Data(run) }
}

const fn write(name: &'static str, arity: i64, keys: [i64; 3], run: DataFn) -> Command {
    Command { writes: true, ..read(name, arity, keys, run) }
}

const fn other(name: &'static str, arity: i64, handler: Handler) -> Command {
    Command { name, arity, keys: NONE, writes: false, handler }
}

/// Every supported command.
pub static COMMANDS: &[Command] = &[
    read("get", 2, ONE, strings::get),
    read("mget", -2, ALL, strings::mget),
    read("strlen", 2, ONE, strings::strlen),
    read("getrange", 4, ONE, strings::getrange),
    write("set", -3, ONE, strings::set),
    write("setex", 4, ONE, strings::set),
    write("psetex", 4, ONE, strings::set),
    write("getset", 3, ONE, strings::set),
    write("setnx", 3, ONE, strings::msetnx),
    write("mset", -3, PAIRS, strings::mset),
    write("msetnx", -3, PAIRS, strings::msetnx),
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
    write("eval", -3, NONE, eval),
    write("evalsha", -3, NONE, eval),
    other("script", -2, Handler::Session),
    other("multi", 1, Handler::Control),
    other("exec", 1, Handler::Control),
    other("discard", 1, Handler::Control),
    Command { keys: ALL, ..other("watch", -2, Handler::Control) },
    other("unwatch", 1, Handler::Plain(|_, _| Ok(Reply::ok()))),
    other("readonly", 1, Handler::Plain(|_, _| Ok(Reply::ok()))),
    other("quit", -1, Handler::Control),
    other("reset", 1, Handler::Control),
    other("select", 2, Handler::Session),
    other("hello", -1, Handler::Session),
    other("auth", -2, Handler::Session),
    other("client", -2, Handler::Session),
    other("command", -1, Handler::Session),
    other("config", -2, Handler::Session),
    other("info", -1, Handler::Plain(server::info)),
    other("ping", -1, Handler::Plain(server::ping)),
    other("echo", 2, Handler::Plain(|_, args| Ok(Reply::Bulk(args[1].clone())))),
    other("time", 1, Handler::Plain(server::time)),
];

/// Unsupported Redis commands, by feature.
const OUT_OF_SCOPE: [(&str, &str); 6] = [
    (
        "hashes",
        "hdel hexists hexpire hget hgetall hgetdel hgetex hincrby hincrbyfloat hkeys hlen hmget hmset hpersist hpexpire hpttl hrandfield hscan hset hsetex hsetnx hstrlen httl hvals",
    ),
    (
        "lists",
        "blmove blmpop blpop brpop brpoplpush lindex linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx",
    ),
    (
        "sets",
        "sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember smove spop srandmember srem sscan sunion sunionstore",
    ),
    (
        "sorted sets",
        "bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore",
    ),
    (
        "streams",
        "xack xadd xautoclaim xclaim xdel xgroup xinfo xlen xpending xrange xread xreadgroup xrevrange xsetid xtrim",
    ),
    (
        "pub/sub",
        "psubscribe publish pubsub punsubscribe spublish ssubscribe subscribe sunsubscribe unsubscribe",
    ),
];

/// Finds a command by its name, in any case.
pub fn named(name: &[u8]) -> Option<&'static Command> {
    static BY_NAME: LazyLock<HashMap<&str, &Command>> =
        LazyLock::new(|| COMMANDS.iter().map(|it| (it.name, it)).collect());
    BY_NAME.get(&*word(name)).copied()
}

/// Finds a command and checks the number of its arguments.
pub fn find(args: &[Bytes]) -> Outcome<&'static Command> {
    let count = args.len() as i64;
    match named(&args[0]) {
        Some(it) if count == it.arity || (it.arity < 0 && count >= -it.arity) => Ok(it),
        Some(it) => wrong_arity(it.name),
        None => {
            let (name, shown) = (word(&args[0]), quoted(&args[0]));
            match OUT_OF_SCOPE.iter().find(|(_, names)| names.split(' ').any(|it| it == name)) {
                Some((kind, _)) => err(format_args!(
                    "unsupported command {shown}: FlareDB stores strings and does not support {kind}"
                )),
                None if name == "flushall" => err(format_args!(
                    "unknown command {shown}: use FLUSHDB, which empties one namespace"
                )),
                None => err(format_args!("unknown command {shown}")),
            }
        }
    }
}

/// Runs the command of a `redis.call`.
fn call_from_script(db: &mut Db, args: &[Bytes]) -> Result<Reply, Abort> {
    match find(args) {
        Ok(command) if command.is_script() => Ok(not_from_script().into()),
        Ok(command) => command.run(db, args),
        Err(failure) => Ok(Err(failure).into()),
    }
}

fn not_from_script() -> Outcome {
    err("This Redis command is not allowed from script")
}

fn eval(db: &mut Db, args: &[Bytes]) -> Outcome {
    script::eval(db, args, call_from_script)
}

impl Command {
    /// Runs the command in a transaction. Its own errors become replies.
    pub fn run(&self, db: &mut Db, args: &[Bytes]) -> Result<Reply, Abort> {
        let outcome = match self.handler {
            Handler::Data(run) | Handler::Whole(run) => run(db, args),
            Handler::Plain(run) => run(db.server, args),
            _ => not_from_script(),
        };
        match outcome {
            Err(Failure::Abort(abort)) => Err(abort),
            outcome => Ok(outcome.into()),
        }
    }

    /// Whether it runs a script.
    pub fn is_script(&self) -> bool {
        self.name.starts_with("eval")
    }

    /// The keys that the arguments name.
    pub fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let [first, last, step] = match self.is_script() {
            true => [3, parse_integer(&args[2]).unwrap_or(0).max(0).saturating_add(2), 1],
            false => self.keys,
        };
        let end = usize::try_from(last).map_or(args.len(), |last| last.saturating_add(1));
        args.iter().take(end).skip(first.max(1) as usize).step_by(step.max(1) as usize)
    }
}
