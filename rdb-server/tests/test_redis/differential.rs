//! Sends the same random commands to FlareDB and to Valkey, and compares the replies.

use super::{Redis, Resp, resp};
use crate::support::cluster::START;
use crate::support::process::server;
use crate::support::wait::eventually;
use rdb_testkit::node::Node;
use rdb_testkit::process::find_on_path;
use rdb_testkit::rng::Rng;
use std::collections::BTreeSet;

const KEYS: &[&[u8]] = &[b"a", b"b", b"c", b"a:1", b"a:2", b"\0\xff\r\n", b"*"];
const VALUES: &[&[u8]] = &[
    b"",
    b"x",
    b"hello world",
    b"\0\xff\r\n",
    b"0",
    b"7",
    b"-1",
    b"007",
    b"+1",
    b" 1",
    b"-0",
    b"1.5",
    b"9223372036854775807",
    b"-9223372036854775808",
    b"9223372036854775808",
];
const INTEGERS: &[&str] = &[
    "0",
    "1",
    "-1",
    "2",
    "5",
    "-3",
    "-100",
    "100",
    "9223372036854775807",
    "-9223372036854775808",
    "1.0",
    "x",
    "",
];
/// Exact in binary, so that the servers' precisions agree.
const FLOATS: &[&str] =
    &["0", "1", "-1", "0.5", "-2.25", "1e2", "5.0e3", ".5", "inf", "nan", "x", ""];
const OFFSETS: &[&str] = &["0", "1", "7", "-1", "x"];
/// No key expires during the test, and two that are compared are equal only if they are absolute.
const SECONDS: &[&str] = &["100000", "0", "-1", "9223372036854775807", "x"];
const MILLISECONDS: &[&str] = &["100000000", "0", "-5", "9223372036854775807"];
const TIMES: &[&str] = &["4000000000", "4100000000", "1", "0", "-1", "9223372036854775807"];
const MS_TIMES: &[&str] = &["4000000000000", "4000000000499", "4000000000500", "1", "0"];
const PATTERNS: &[&str] =
    &["*", "a*", "?", "a:[12]", "[^a]*", "[c-a]", "\\*", "a:[", "*:*1", "", "**?*"];
const SCRIPTS: &[&str] = &[
    "return redis.call('get', KEYS[1])",
    "return {redis.call('set', KEYS[1], ARGV[1]), redis.call('strlen', KEYS[1]), redis.call('type', KEYS[1])}",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
    "redis.call('append', 'b', '!') return redis.call('incr', KEYS[1])",
    "local sum = redis.pcall('incrby', KEYS[1], ARGV[1]) return type(sum) == 'table' and sum or sum > 0",
    "return {pcall(redis.call, 'incr', KEYS[1])}",
    "return {1, 2.9, -2.9, true, false, 'x', {{}}, nil, 5}",
    "return redis.call('mget', 'a', 'none', KEYS[1])",
    "return {redis.status_reply('FINE'), redis.sha1hex(ARGV[1]), #ARGV, tonumber('0x10')}",
    "return redis.error_reply('MINE it failed')",
    "return redis.call('set', KEYS[1], 10 * 2)",
    "return {cjson.encode({1, 'two', {a = true}}), cjson.decode('{\"n\": [4, 5]}').n}",
    "return {string.gsub('a b  c', '%s+', '-'), string.find('a.b', '.', 1, true), string.match('k:12', '(%a):(%d+)')}",
    "local t = redis.call('keys', '*') table.sort(t) return t",
    "return missing",
    "leak = 1",
    "return (",
];

/// `K` stands for a key, `V` for a value and so on. Words in brackets are left out half of the time.
const TEMPLATES: &[&str] = &[
    "GET K",
    "GET K",
    "GET K",
    "SET K V",
    "SET K V",
    "SET K V",
    "SET K V [NX] [XX] [GET] [KEEPTTL]",
    "SET K V [NX] [GET] EX S",
    "SET K V PX M [XX]",
    "SET K V EXAT T [GET]",
    "SET K V PXAT P",
    "SET K V EX S PX M",
    "SET K V IFEQ V [GET]",
    "SET K V [EX] [BAD]",
    "SETNX K V",
    "SETEX K S V",
    "PSETEX K M V",
    "GETSET K V",
    "GETDEL K",
    "GETEX K [PERSIST]",
    "GETEX K EX S [PERSIST]",
    "GETEX K PXAT P",
    "MGET K [K] [K]",
    "MSET K V K [V]",
    "MSETNX K V K [V]",
    "INCR K",
    "DECR K",
    "INCRBY K I",
    "DECRBY K I",
    "INCRBYFLOAT float F",
    "APPEND K V",
    "STRLEN K",
    "GETRANGE K I I",
    "SETRANGE K O V",
    "DEL K [K]",
    "UNLINK K [K]",
    "EXISTS K [K] [K]",
    "TOUCH K [K]",
    "TYPE K",
    "RENAME K K",
    "RENAMENX K K",
    "EXPIRE K S [NX] [XX]",
    "PEXPIRE K M",
    "EXPIREAT K T [GT] [LT] [XX]",
    "PEXPIREAT K P [NX] [BAD]",
    "PERSIST K",
    "TTL K",
    "PTTL K",
    "EXPIRETIME K",
    "PEXPIRETIME K",
    "KEYS G",
    "SCAN 0 COUNT 1000 MATCH G",
    "SCAN [x] [0] [COUNT] [0] TYPE",
    "DBSIZE",
    "PING [V] [V]",
    "ECHO V",
    "GET [K] [K]",
    "EVAL L 1 K V",
    "EVAL L 1 K V",
    "EVAL L I",
];

fn draw(rng: &mut Rng, template: &str) -> Vec<Vec<u8>> {
    let mut args = Vec::new();
    for word in template.split(' ') {
        let mut text = |from: &[&str]| rng.one_of(from).as_bytes().to_vec();
        let arg = match word.trim_matches(['[', ']']) {
            "I" => text(INTEGERS),
            "F" => text(FLOATS),
            "O" => text(OFFSETS),
            "S" => text(SECONDS),
            "M" => text(MILLISECONDS),
            "T" => text(TIMES),
            "P" => text(MS_TIMES),
            "G" => text(PATTERNS),
            "L" => text(SCRIPTS),
            "K" => rng.one_of(KEYS).to_vec(),
            "V" => rng.one_of(VALUES).to_vec(),
            literal => literal.into(),
        };
        args.extend((!word.starts_with('[') || rng.below(2) == 0).then_some(arg));
    }
    args
}

/// Removes what may differ: the order of keys, the clock, and the wording of script errors.
fn normalize(args: &[Vec<u8>], reply: String) -> String {
    let number = reply.strip_prefix(':').and_then(|number| number.parse::<i64>().ok());
    match (std::str::from_utf8(&args[0]).unwrap(), number) {
        ("TTL", Some(seconds @ 0..)) => format!("about {} s", (seconds + 5000) / 10_000),
        ("PTTL", Some(ms @ 0..)) => format!("about {} s", (ms / 1000 + 5000) / 10_000),
        ("EXPIRETIME", Some(0..4_000_000_000)) | ("PEXPIRETIME", Some(0..4_000_000_000_000)) => {
            "tomorrow".to_owned()
        }
        ("KEYS" | "SCAN", _) => {
            format!("{:?}", BTreeSet::from_iter(reply.split([',', ' ', '[', ']'])))
        }
        ("EVAL", _) if reply.starts_with('-') => reply.split(' ').next().unwrap().to_owned(),
        _ => reply,
    }
}

/// A few commands, or a transaction of them.
fn pipeline(rng: &mut Rng) -> Vec<Vec<Vec<u8>>> {
    let count = rng.between(1, 6);
    let mut templates: Vec<&str> = (0..count).map(|_| *rng.one_of(TEMPLATES)).collect();
    match rng.below(40) {
        0..8 => {
            // The reply of EXEC is compared as it is.
            templates.retain(|it| {
                !["TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME", "KEYS", "SCAN", "EVAL"]
                    .contains(&it.split(' ').next().unwrap())
            });
            let watch = ["WATCH K [K]", *rng.one_of(&["SET K V", "DEL K", "GET K", "UNWATCH"])];
            let end = *rng.one_of(&["EXEC", "EXEC", "EXEC", "DISCARD"]);
            templates =
                [&watch[rng.below(2) as usize * 2..], &["MULTI"], &templates, &[end]].concat();
        }
        8 => templates.push(*rng.one_of(&["FLUSHDB [ASYNC] [BAD]", "EXEC", "DISCARD"])),
        _ => {}
    }
    templates.into_iter().map(|template| draw(rng, template)).collect()
}

/// `SEEDS=N` tries more sequences.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_match_those_of_valkey() {
    let Some(program) = find_on_path("valkey-server") else {
        return println!("SKIPPED: valkey-server is not installed");
    };
    let flaredb = Redis::start(1, &[]).await;
    let mut valkey = Node::new(server(), flaredb.cluster.dir(), 1, &[]).unwrap();
    valkey.set_program(&program);
    let (port, dir) =
        (valkey.addr().port().to_string(), flaredb.cluster.dir().display().to_string());
    valkey.replace_flags(&[
        ("--port", &port),
        ("--bind", "127.0.0.1"),
        ("--dir", &dir),
        ("--save", ""),
    ]);
    valkey.launch().unwrap();
    eventually(START, "Valkey listens", async || {
        std::net::TcpStream::connect(valkey.addr()).map_err(|error| error.to_string())
    })
    .await;

    let mut differences = BTreeSet::new();
    for seed in 0..std::env::var("SEEDS").map_or(4, |seeds| seeds.parse().unwrap()) {
        let mut rng = Rng::new(seed);
        let mut servers = [flaredb.connect(0).await, Resp::connect(valkey.addr()).await];
        for server in &mut servers {
            server
                .expect(&[(["HELLO 2", "HELLO 3"][seed as usize % 2], ""), ("FLUSHDB", "+OK")])
                .await;
        }
        'sequence: for _ in 0..400 {
            let commands = pipeline(&mut rng);
            let bytes: Vec<u8> = commands.iter().flat_map(|args| resp::encode(args)).collect();
            for server in &mut servers {
                server.write(&bytes).await;
            }
            for args in &commands {
                let (ours, theirs) = (servers[0].reply().await, servers[1].reply().await);
                if normalize(args, ours.clone()) != normalize(args, theirs.clone()) {
                    let show = |args: &Vec<Vec<u8>>| args.join(&b' ').escape_ascii().to_string();
                    differences.insert(format!(
                        "seed {seed}: {}: {ours}, not {theirs}, in {:?}",
                        show(args),
                        Vec::from_iter(commands.iter().map(show))
                    ));
                    break 'sequence;
                }
            }
        }
    }
    assert!(differences.is_empty(), "{}", Vec::from_iter(differences).join("\n"));
}
