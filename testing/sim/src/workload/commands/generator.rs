//! Draws the operations of a round from the templates of `rdb-cases`, and moves them to the round's keys.

use super::Op;
use crate::resp::words;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rdb_cases::frame::exact;
use rdb_cases::{Args, Cases, Command, FILES, Frame, Words, draw};
use rdb_redis::script_cache::sha1_hex;
use rdb_redis::table;

/// Runs its arguments as a command.
pub(super) const SCRIPT: &str = "return redis.pcall(unpack(ARGV))";
/// The same as functions.
pub(super) const LIBRARY: &str = "#!lua name=sim
local function run(_, args) return redis.pcall(unpack(args)) end
redis.register_function('run', run)
redis.register_function{function_name='read', callback=run, flags={'no-writes'}}";

const SHORT_TIMES: Words =
    &[("ms", &["15", "60", "200", "100000000"]), ("seconds", &["1", "100000"])];

/// What a store runs on paths of its own: plain commands, expiry, copies, and collections that need a sweep.
const PATHS: Cases = Cases {
    name: "paths",
    kind: "",
    contents: &[],
    words: &[("fill", &["for i = 1, ARGV[2] do redis.call(ARGV[1], KEYS[1], i, i) end"])],
    templates: &[(
        exact,
        &[
            "{GET|INCR|INCR|DEL} $key",
            "{SET $key $int [PX $ms]|APPEND $key 1|GET $key}",
            "INCR $key ; PEXPIRE @1 $ms",
            "HINCRBY $key a 1 [; HPEXPIRE @1 $ms FIELDS 1 a]",
            "{PEXPIRE $key $ms|HSETEX $key PX $ms FIELDS 2 a 1 $member 2}",
            "{RENAME $key $key|COPY $key $key REPLACE|DEL $key}",
            "{SET * 1 ; {MGET|EXISTS|DEL|RENAME} {a *|* a}|GET * ; SET a 1|RANDOMKEY}",
            "{ZADD $key $count {1|2|3}|ZREMRANGEBYSCORE $key 0 {4|200}|ZRANK $key 7}",
            "EVAL $fill 1 $key {HSET|SADD|ZADD|ZADD|RPUSH} {8|8|8|270} [; DEL @3 ; {HSET|SADD|ZADD} @3 1 1]",
        ],
    )],
};

/// Commands that change or end a connection, or flush database 0. Nothing depends on their replies.
const ASIDES: Cases = Cases {
    name: "asides",
    kind: "",
    contents: &[],
    words: &[("library", &[LIBRARY])],
    templates: &[(
        exact,
        &[
            "{SUBSCRIBE|PSUBSCRIBE|SSUBSCRIBE} $member $glob ; {UNSUBSCRIBE|PUNSUBSCRIBE|SUNSUBSCRIBE|PING} [$member]",
            "{PSUBSCRIBE *|MONITOR|HELLO 3 ; CLIENT TRACKING ON [BCAST [PREFIX b]|OPTIN|NOLOOP] ; CLIENT CACHING YES} ; GET b [; RESET]",
            "CLIENT {ID|INFO|GETNAME|SETNAME $member|SETINFO LIB-NAME x|TRACKINGINFO|GETREDIR|REPLY {ON|OFF|SKIP}|UNBLOCK 1|HELP}",
            "CLIENT {LIST|KILL NAME nobody} [TYPE {normal|pubsub}|ID 1|IDLE 0|MAXAGE 1|FLAGS b|USER root|NOT-DB 1|SKIPME yes]",
            "{INFO [all|keyspace]|ROLE|TIME|ACL WHOAMI|CONFIG {GET $glob|RESETSTAT}|SLOWLOG {GET|LEN|RESET}}",
            "{LASTSAVE|SAVE|BGSAVE|LATENCY {LATEST|RESET}|MODULE LIST|REPLCONF listening-port 1|PSYNC ? -1|SYNC|SHUTDOWN ABORT}",
            "{READONLY|READWRITE|ASKING|CLUSTER INFO|SENTINEL MYID|COMMAND {COUNT|LIST|INFO get xinfo|GETKEYS MSET a 1}|AUTH wrong|QUIT}",
            "{SCRIPT {FLUSH|EXISTS x|LOAD return}|FUNCTION {LIST [WITHCODE]|DUMP|STATS|DELETE none}|SCAN $count COUNT 1}",
            "WATCH a ; {UNWATCH|MULTI ; {INFO|WAIT 0 0|CLIENT ID} ; {EXEC|DISCARD}}",
            "RESET ; SELECT 0 ; {FLUSHDB|FLUSHALL|DEL a} ; {WAIT 1 20|WAITAOF 1 1 20}",
            "RESET ; CONFIG SET {maxmemory {1mb|0|1x}|maxmemory-policy {allkeys-lru|noeviction|x}|notify-keyspace-events {KEA|x}|save 1}",
            "RESET ; FUNCTION {LOAD [REPLACE] $library|RESTORE x|FLUSH|DELETE sim|LIST LIBRARYNAME s*} ; FCALL run 0 PING",
            "RESET ; SADD a m ; COPY a b DB {0|1|default|none} [REPLACE]",
        ],
    )],
};

pub(super) struct Generator {
    pub(super) rng: StdRng,
    /// The group of the round's keys.
    pub(super) group: String,
    /// A key in another group. One connection at a time uses it, because commands across shards are not atomic.
    pub(super) far_key: Option<String>,
    pub(super) has_short_times: bool,
    /// Whether the connections compete for one counter.
    pub(super) is_contended: bool,
    /// Whether `EVAL` may declare no key.
    pub(super) omits_keys: bool,
    /// The source of most commands.
    focus: &'static Cases,
}

/// The cases for scripts use keys that they do not declare.
fn any_file(rng: &mut StdRng) -> &'static Cases {
    FILES
        .get(rng.random_range(0..FILES.len() + 2))
        .filter(|it| it.name != "scripts")
        .unwrap_or(&PATHS)
}

impl Generator {
    pub(super) fn new(seed: u64, round: usize) -> Generator {
        let mut rng = StdRng::seed_from_u64(seed);
        let [group, far_key] =
            ['b', 'y'].map(|side| format!("{side}{}{{{round}}}", rng.random_range(1..60)));
        Generator {
            group,
            far_key: Some(far_key),
            has_short_times: rng.random_bool(0.3),
            is_contended: rng.random_ratio(1, 8),
            omits_keys: false,
            focus: any_file(&mut rng),
            rng,
        }
    }

    /// The generator of one of the round's connections.
    pub(super) fn fork(&mut self, is_first: bool) -> Generator {
        Generator {
            rng: StdRng::from_rng(&mut self.rng),
            group: self.group.clone(),
            far_key: self.far_key.clone().filter(|_| is_first),
            ..*self
        }
    }

    pub(super) fn aside(&mut self) -> Vec<Args> {
        draw(&mut self.rng, &ASIDES, &[]).0.into_iter().map(|it| it.args).collect()
    }

    /// The operations of one template.
    pub(super) fn ops(&mut self) -> Vec<Op> {
        loop {
            let file = match self.rng.random_range(0..10) {
                0..6 => self.focus,
                6..8 => &PATHS,
                _ => any_file(&mut self.rng),
            };
            let (commands, may_be_alone) =
                draw(&mut self.rng, file, if self.has_short_times { SHORT_TIMES } else { &[] });
            // Only the template's next command hides the random effect of these. A blocked read of a stream has two instants.
            let first = &commands[0].args;
            let needs_transaction = match &first[0][..] {
                b"SPOP" | b"XADD" => commands.last().is_some_and(|it| it.args[0] == b"DEL"),
                name => !may_be_alone && name.starts_with(b"X"),
            };
            match commands
                .into_iter()
                .map(|it| self.op(it, !needs_transaction))
                .collect::<Option<Vec<_>>>()
            {
                Some(ops) if needs_transaction => return vec![transaction(ops)],
                Some(ops) => return ops,
                None => {}
            }
        }
    }

    /// The operations of commands that are separated by semicolons.
    pub(super) fn parse(&mut self, text: &str) -> Vec<Op> {
        let commands = text.split("; ").map(|it| Command { args: words(it), normalize: exact });
        commands.filter_map(|it| self.op(it, false)).collect()
    }

    pub(super) fn key(&self, name: &[u8]) -> Bytes {
        let name: &[u8] = match (name, &self.far_key) {
            (b"*", Some(far_key)) => return far_key.clone().into(),
            (b"a" | b"g1" | b"s1" | b"ids" | b"float", _) => b"a",
            (b"b" | b"g2" | b"s2" | b"set", _) => b"b",
            ([b'w' | b'h', ..], _) => name,
            _ => b"\0c",
        };
        [self.group.as_bytes(), name].concat().into()
    }

    /// Returns `None` for a command that a session would not queue, or that would affect other rounds.
    fn op(&mut self, Command { mut args, mut normalize }: Command, may_wrap: bool) -> Option<Op> {
        let given = Vec::from_iter(args.iter().map(|it| Bytes::copy_from_slice(it)));
        let command = table::find(&given).ok().filter(|it| it.name != "flushdb")?;
        let (named, mut op) =
            (command.keys_of(&given), Op { writes: command.writes, ..Op::default() });
        let is_sort = command.name.starts_with("sort");
        for at in 1..args.len() {
            let option = &given[at - 1][..];
            if option == b"STORE" || named.iter().any(|it| it.as_ptr() == given[at].as_ptr()) {
                args[at] = self.key(&given[at]).into();
                op.keys.insert(self.key(&given[at]));
            } else if command.name == "keys"
                || (command.name == "scan" && option == b"MATCH")
                || (is_sort && given[at].contains(&b'*'))
            {
                args[at].splice(..0, self.group.bytes());
            }
        }
        let (last, spans_groups) =
            (args.len() - 1, op.keys.iter().any(|it| !it.starts_with(self.group.as_bytes())));
        match command.name {
            "scan" => drop(args.splice(2..2, words(&format!("MATCH {}*", self.group)))),
            "dbsize" | "randomkey" | "publish" | "spublish" | "pubsub" => {
                normalize = |_| Frame::text("any")
            }
            "blpop" | "brpop" | "blmove" | "brpoplpush" | "bzpopmin" | "bzpopmax" => {
                args[last] = "0.05".into()
            }
            "blmpop" | "bzmpop" => args[1] = "0.05".into(),
            "mget" | "exists" | "touch" if spans_groups => args.truncate(3),
            "spop" | "srandmember" | "hrandfield" if args.get(2).is_some_and(|it| it == b"100") => {
                args[2] = "1000".into()
            }
            "copy" if args.contains(&b"DB".to_vec()) => return None,
            _ => {}
        }
        if may_wrap && !command.is_script() && self.rng.random_ratio(1, 6) {
            args = [self.script_call(&op), args].concat();
        }
        op.commands.push(Command { args, normalize });
        Some(op)
    }

    /// The start of a call of [`SCRIPT`] or [`LIBRARY`]. It declares at most one key.
    fn script_call(&mut self, op: &Op) -> Args {
        let (suffix, function) =
            if !op.writes && self.rng.random() { ("_RO", "read") } else { ("", "run") };
        let forms =
            [("EVAL", SCRIPT), ("EVALSHA", &sha1_hex(SCRIPT.as_bytes())), ("FCALL", function)];
        let (name, code) = *forms.choose(&mut self.rng).unwrap_or(&forms[0]);
        let key = op.keys.first().cloned().unwrap_or_else(|| self.key(b"a"));
        let keys = match self.omits_keys && name == "EVAL" && op.keys.len() == 1 {
            true => vec!["0".into()],
            false => vec!["1".into(), key.into()],
        };
        [vec![format!("{name}{suffix}").into(), code.into()], keys].concat()
    }
}

pub(super) fn transaction(ops: impl IntoIterator<Item = Op>) -> Op {
    let mut all = Op { is_transaction: true, ..Op::default() };
    for op in ops {
        all.commands.extend(op.commands);
        all.keys.extend(op.keys);
        all.writes |= op.writes;
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_command_has_a_generator() {
        let mut missing = BTreeSet::from_iter(table::all().map(|it| it.name));
        for seed in 0..20_000 {
            let mut generator = Generator::new(seed, 0);
            let data = generator.ops().into_iter().flat_map(|it| it.commands).map(|it| it.args);
            for args in data.chain(generator.aside()) {
                missing.remove(table::named(&args[0]).unwrap().name);
            }
            if missing.is_empty() {
                return;
            }
        }
        panic!("no generator for {missing:?}");
    }
}
