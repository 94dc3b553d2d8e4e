//! The ACL categories of commands. Those that FlareDB lacks are listed too, because rules name them.

use std::collections::HashMap;
use std::sync::LazyLock;

/// The categories, in the order of `ACL CAT`.
pub const NAMES: [&str; 21] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
];

/// Sets of categories, each with the commands that are in exactly those.
const COMMANDS: &[(&str, &str)] = &[
    ("admin fast dangerous", "lastsave role"),
    (
        "admin slow dangerous",
        "acl|deluser acl|dryrun acl|getuser acl|list acl|load acl|log acl|save acl|setuser \
         acl|users bgrewriteaof bgsave cluster|addslots cluster|addslotsrange cluster|bumpepoch \
         cluster|cancelslotmigrations cluster|count-failure-reports cluster|delslots \
         cluster|delslotsrange cluster|failover cluster|flushslots cluster|forget \
         cluster|getslotmigrations cluster|meet cluster|migrateslots cluster|replicas \
         cluster|replicate cluster|reset cluster|saveconfig cluster|set-config-epoch \
         cluster|setslot cluster|slaves cluster|syncslots commandlog|get commandlog|len \
         commandlog|reset config|get config|resetstat config|rewrite config|set debug failover \
         latency|doctor latency|graph latency|histogram latency|history latency|latest \
         latency|reset module|list module|load module|loadex module|unload monitor psync replconf \
         replicaof save shutdown slaveof slowlog|get slowlog|len slowlog|reset sync",
    ),
    (
        "admin slow dangerous connection",
        "client|kill client|list client|no-evict client|pause client|unblock client|unpause",
    ),
    (
        "admin slow dangerous",
        "sentinel|config sentinel|debug sentinel|failover sentinel|flushconfig sentinel|info-cache \
         sentinel|is-master-down-by-addr sentinel|is-primary-down-by-addr sentinel|monitor \
         sentinel|pending-scripts sentinel|remove sentinel|reset sentinel|set sentinel|simulate-failure",
    ),
    // Valkey counts these as dangerous too. Here an application's own user asks for the primary, as it does with `CLUSTER SLOTS`.
    (
        "slow connection",
        "sentinel|ckquorum sentinel|get-master-addr-by-name sentinel|get-primary-addr-by-name \
         sentinel|help sentinel|master sentinel|masters sentinel|myid sentinel|primaries \
         sentinel|primary sentinel|replicas sentinel|sentinels sentinel|slaves",
    ),
    ("fast", "time"),
    ("fast connection", "asking auth echo hello ping quit readonly readwrite reset select"),
    ("fast transaction", "discard multi unwatch watch"),
    ("hyperloglog admin slow dangerous", "pfselftest"),
    ("keyspace read fast", "dbsize exists expiretime pexpiretime pttl touch ttl type"),
    (
        "keyspace read slow",
        "clusterscan dump object|encoding object|freq object|idletime object|refcount randomkey \
         scan",
    ),
    ("keyspace read slow dangerous", "keys"),
    ("keyspace slow", "object|help"),
    ("keyspace write admin slow dangerous", "cluster|flushslot"),
    ("keyspace write fast", "expire expireat move persist pexpire pexpireat renamenx unlink"),
    ("keyspace write fast dangerous", "swapdb"),
    ("keyspace write slow", "copy del rename"),
    ("keyspace write slow dangerous", "flushall flushdb migrate restore restore-asking"),
    ("pubsub fast", "publish spublish"),
    (
        "pubsub slow",
        "psubscribe pubsub|channels pubsub|numpat pubsub|numsub pubsub|shardchannels \
         pubsub|shardnumsub punsubscribe ssubscribe subscribe sunsubscribe unsubscribe",
    ),
    ("read bitmap fast", "bitfield_ro getbit"),
    ("read bitmap slow", "bitcount bitpos"),
    ("read fast", "lolwut"),
    ("read geo slow", "geodist geohash geopos georadius_ro georadiusbymember_ro geosearch"),
    ("read hash fast", "hexists hexpiretime hget hlen hmget hpexpiretime hpttl hstrlen httl"),
    ("read hash slow", "hgetall hkeys hrandfield hscan hvals"),
    ("read hyperloglog slow", "pfcount"),
    ("read list fast", "llen"),
    ("read list slow", "lindex lpos lrange"),
    ("read set fast", "scard sismember smismember"),
    ("read set slow", "sdiff sinter sintercard smembers srandmember sscan sunion"),
    ("read set sortedset list slow dangerous", "sort_ro"),
    ("read slow", "memory|usage"),
    ("read sortedset fast", "zcard zcount zlexcount zmscore zrank zrevrank zscore"),
    (
        "read sortedset slow",
        "zdiff zinter zintercard zrandmember zrange zrangebylex zrangebyscore zrevrange \
         zrevrangebylex zrevrangebyscore zscan zunion",
    ),
    ("read stream fast", "xlen"),
    ("read stream slow", "xinfo|consumers xinfo|groups xinfo|stream xpending xrange xrevrange"),
    ("read stream slow blocking", "xread"),
    ("read string fast", "get mget strlen"),
    ("read string slow", "getrange lcs substr"),
    (
        "slow",
        "acl|cat acl|genpass acl|help acl|whoami cluster|countkeysinslot cluster|getkeysinslot \
         cluster|help cluster|info cluster|keyslot cluster|links cluster|myid cluster|myshardid \
         cluster|nodes cluster|shards cluster|slot-stats cluster|slots commandlog|help \
         config|help latency|help memory|doctor memory|help memory|malloc-stats memory|purge \
         memory|stats module|help pubsub|help slowlog|help",
    ),
    ("slow blocking connection", "wait waitaof"),
    (
        "slow connection",
        "client|caching client|capa client|getname client|getredir client|help client|id \
         client|import-source client|info client|no-touch client|reply client|setinfo \
         client|setname client|tracking client|trackinginfo command command|count command|docs \
         command|getkeys command|getkeysandflags command|help command|info command|list",
    ),
    ("slow dangerous", "info"),
    (
        "slow scripting",
        "eval eval_ro evalsha evalsha_ro fcall fcall_ro function|dump function|help function|kill \
         function|list function|stats script|debug script|exists script|flush script|help \
         script|kill script|load script|show",
    ),
    ("slow transaction", "exec"),
    ("stream slow", "xgroup|help xinfo|help"),
    ("write bitmap slow", "bitfield bitop setbit"),
    ("write geo slow", "geoadd georadius georadiusbymember geosearchstore"),
    (
        "write hash fast",
        "hdel hexpire hexpireat hgetdel hgetex hincrby hincrbyfloat hmset hpersist hpexpire \
         hpexpireat hset hsetex hsetnx",
    ),
    ("write hyperloglog admin slow dangerous", "pfdebug"),
    ("write hyperloglog fast", "pfadd"),
    ("write hyperloglog slow", "pfmerge"),
    ("write list fast", "lpop lpush lpushx rpop rpush rpushx"),
    ("write list slow", "linsert lmove lmpop lrem lset ltrim rpoplpush"),
    ("write list slow blocking", "blmove blmpop blpop brpop brpoplpush"),
    ("write set fast", "sadd smove spop srem"),
    ("write set slow", "sdiffstore sinterstore sunionstore"),
    ("write set sortedset list slow dangerous", "sort"),
    ("write slow scripting", "function|delete function|flush function|load function|restore"),
    ("write sortedset fast", "zadd zincrby zpopmax zpopmin zrem"),
    ("write sortedset fast blocking", "bzpopmax bzpopmin"),
    (
        "write sortedset slow",
        "zdiffstore zinterstore zmpop zrangestore zremrangebylex zremrangebyrank zremrangebyscore \
         zunionstore",
    ),
    ("write sortedset slow blocking", "bzmpop"),
    ("write stream fast", "xack xadd xautoclaim xclaim xdel xsetid"),
    (
        "write stream slow",
        "xgroup|create xgroup|createconsumer xgroup|delconsumer xgroup|destroy xgroup|setid xtrim",
    ),
    ("write stream slow blocking", "xreadgroup"),
    (
        "write string fast",
        "append decr decrby delifeq getdel getex getset incr incrby incrbyfloat setnx",
    ),
    ("write string slow", "mset msetex msetnx psetex set setex setrange"),
];

/// By command, and then by subcommand. A command's own entry has the empty name.
static BY_NAME: LazyLock<HashMap<&str, HashMap<&str, Categories>>> = LazyLock::new(|| {
    let mut all = HashMap::<_, HashMap<_, _>>::new();
    for (names, commands) in COMMANDS {
        for name in commands.split(' ') {
            let (command, subcommand) = name.split_once('|').unwrap_or((name, ""));
            all.entry(command).or_default().insert(subcommand, Categories::parse(names));
        }
    }
    all
});

/// A set of categories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Categories(u32);

impl Categories {
    /// The set of one category.
    pub fn named(name: &str) -> Option<Categories> {
        NAMES.iter().position(|it| *it == name).map(|at| Categories(1 << at))
    }

    fn parse(names: &str) -> Categories {
        Categories(names.split(' ').filter_map(Categories::named).map(|it| it.0).sum())
    }

    /// The categories of a command with this first argument. An unknown subcommand counts as administrative.
    pub fn of(command: &str, argument: &str) -> Categories {
        let found = BY_NAME.get(command).and_then(|it| it.get(argument).or(it.get("")));
        found.copied().unwrap_or_else(|| Categories::parse("admin slow dangerous"))
    }

    /// Whether the sets share a category.
    pub fn includes(self, other: Categories) -> bool {
        self.0 & other.0 != 0
    }

    /// Their names.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        NAMES.into_iter().enumerate().filter(move |(at, _)| self.0 >> at & 1 == 1).map(|it| it.1)
    }
}

/// Whether this is the name of a command, or of a subcommand as `command|subcommand`.
pub(super) fn is_known(name: &str) -> bool {
    match name.split_once('|') {
        Some((_, "")) => false,
        Some((command, it)) => BY_NAME.get(command).is_some_and(|all| all.contains_key(it)),
        None => BY_NAME.contains_key(name),
    }
}

pub(super) fn has_subcommands(command: &str) -> bool {
    BY_NAME.get(command).is_some_and(|all| all.keys().any(|it| !it.is_empty()))
}

/// The commands and subcommands of a category that FlareDB has, or `None` if there is no such category.
pub fn commands(category: &str) -> Option<impl Iterator<Item = &'static str>> {
    let wanted = if category == "all" { Categories(!0) } else { Categories::named(category)? };
    let rows = COMMANDS.iter().filter(move |(names, _)| Categories::parse(names).includes(wanted));
    Some(rows.flat_map(|(_, commands)| commands.split(' ')).filter(|name| {
        let (command, subcommand) = name.split_once('|').unwrap_or((name, ""));
        crate::table::named(command.as_bytes()).is_some_and(|command| {
            subcommand.is_empty() || crate::table::subcommands(command).any(|it| it == subcommand)
        })
    }))
}
