//! Compares the data commands, on a map, with Valkey. `rdb-cases` describes the cases.

use crate::command::Handler;
use crate::memory::Memory;
use crate::output::Output;
use crate::reply::Reply;
use crate::{float, table};
use bytes::{Buf, Bytes};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rdb_cases::{Args, Connection, Frame, Target};
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

/// A map with the part of a session that the harness needs: `HELLO`, `MULTI` and `EXEC`.
#[derive(Default)]
struct Session {
    memory: Memory,
    is_resp3: bool,
    queue: Option<Vec<Vec<Bytes>>>,
}

impl Session {
    fn run(&mut self, args: Vec<Bytes>) -> Reply {
        match (&args[0][..], &mut self.queue) {
            (b"HELLO", _) => self.is_resp3 = args[1] == "3",
            (b"MULTI", _) => self.queue = Some(Vec::new()),
            (b"EXEC", _) => return self.exec(),
            (_, None) => return self.memory.execute(&args),
            (_, Some(queue)) => {
                let reply = table::find(&args).map(|_| Reply::Status("QUEUED".to_owned()));
                queue.push(args);
                return reply.into();
            }
        }
        Reply::ok()
    }

    fn exec(&mut self) -> Reply {
        let queue = self.queue.take().unwrap();
        if queue.iter().any(|args| table::find(args).is_err()) {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return Reply::Error(text.to_owned());
        }
        let outcome = self.memory.transact(|db| {
            let replies = queue.iter().map(|args| table::find(args).unwrap().run(db, args));
            Ok(Reply::Array(replies.collect::<Result<_, _>>()?))
        });
        outcome.into()
    }
}

impl Target for Session {
    fn send(&mut self, commands: &[&Args]) -> Vec<Frame> {
        let replies = commands.iter().map(|args| {
            let mut output = Output::default();
            let reply = self.run(args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect());
            reply.encode(self.is_resp3, &mut output);
            Frame::read(&mut output.reader()).unwrap()
        });
        replies.collect()
    }
}

struct Valkey(Child);

impl Valkey {
    /// Returns `None` if it is not installed.
    fn start() -> Option<(Valkey, Connection)> {
        // Another process can take the port first.
        for _ in 0..5 {
            let addr = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
            let child = Command::new("valkey-server")
                .args(["--bind", "127.0.0.1", "--port", &addr.port().to_string()])
                .args(["--save", "", "--hz", "500", "--dir"])
                .arg(std::env::temp_dir())
                .stdout(Stdio::piped())
                .spawn();
            let mut valkey = match child {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    rdb_skip::skip(rdb_skip::Missing::Tool("valkey-server"));
                    return None;
                }
                child => Valkey(child.unwrap()),
            };
            let mut log = BufReader::new(valkey.0.stdout.as_mut().unwrap()).lines();
            if log.any(|line| line.unwrap().contains("Ready to accept connections")) {
                return Some((valkey, Connection::open(addr)));
            }
        }
        panic!("valkey-server did not start");
    }
}

impl Drop for Valkey {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn replies_match_those_of_valkey() {
    let Some((_process, mut valkey)) = Valkey::start() else { return };
    let time = valkey.send(&[&vec!["TIME".into()]]).remove(0);
    let mut ours = Session::default();
    ours.memory.now_ms = time.items()[0].number().unwrap() * 1000;
    rdb_cases::compare(
        &mut ours,
        &mut valkey,
        rdb_cases::Plan { sequences: 400, has_session: false, is_eventual: false },
    );
}

#[test]
fn every_data_command_has_a_template() {
    let covered = rdb_cases::command_names();
    let data = table::all().filter(|it| matches!(it.handler, Handler::Data(_) | Handler::Whole(_)));
    // Functions need a store, whose tests compare them.
    let data = data.filter(|it| !it.is_fcall());
    let missing: Vec<_> = data.map(|it| it.name).filter(|it| !covered.contains(*it)).collect();
    assert!(missing.is_empty(), "no template for {missing:?}");
}

fn words(command: &str) -> Args {
    command.split(' ').map(Vec::from).collect()
}

#[test]
fn encodings_match_those_of_valkey() {
    let Some((_process, mut valkey)) = Valkey::start() else { return };
    let mut ours = Session::default();
    for add in
        ["SET k @", "SET k #", "HSET k # @", "SADD k #", "SADD k #@", "ZADD k 1 #@", "RPUSH k @"]
    {
        let counts = [128, 129, 512, 513].map(|count| (count, 1));
        let lengths = [44, 45, 63, 64, 65, 9000].map(|length| (1, length));
        for (count, length) in counts.into_iter().chain(lengths).chain([(100, 100)]) {
            let element =
                |at: usize| add.replace('#', &at.to_string()).replace('@', &"x".repeat(length));
            let mut commands = Vec::from_iter((0..count).map(|at| words(&element(at))));
            commands.extend(["OBJECT ENCODING k", "DEL k"].map(words));
            let commands = Vec::from_iter(&commands);
            let [ours, theirs] = [ours.send(&commands), valkey.send(&commands)];
            // Later versions embed longer strings.
            if !(add.starts_with("SET") && (45..200).contains(&length)) {
                assert_eq!(ours[count], theirs[count], "{add}: {count} of {length} bytes");
            }
        }
    }
}

#[test]
fn float_notation_matches_that_of_valkey() {
    let Some((_process, mut valkey)) = Valkey::start() else { return };
    let rng = &mut StdRng::seed_from_u64(0);
    for round in 0..5000 {
        let digits = rng.random::<i64>() >> rng.random_range(0..64);
        let number: f64 = match round % 4 {
            0 => rng.random_range(1.0..2.0) * 2_f64.powi(rng.random_range(-1000..1000)),
            _ => format!("{digits}e{}", rng.random_range(-25..25)).parse().unwrap(),
        };
        let commands = [words("DEL z"), words(&format!("ZINCRBY z {number:e} a"))];
        let reply = valkey.send(&commands.each_ref()).remove(1);
        let (ours, theirs) = (float::format(number), String::from_utf8_lossy(reply.bytes()));
        // Valkey's algorithm sometimes misses the shortest or the closest digits.
        let is_long = theirs.bytes().filter(u8::is_ascii_digit).count() >= 16;
        let is_alike = ours.contains('e') == theirs.contains('e') || ours.len() != theirs.len();
        assert!(
            ours == theirs || (is_long && is_alike && ours.parse() == Ok(number)),
            "{ours}, not {theirs}"
        );
    }
}

#[test]
fn sketches_have_the_counts_and_bytes_of_valkey_and_move_both_ways() {
    let Some((_process, mut valkey)) = Valkey::start() else { return };
    let (mut ours, mut next) = (Session::default(), 0);
    for count in [0, 1, 30, 500, 1000, 500, 5000, 100_000] {
        let elements = String::from_iter(
            (next..next + count).map(|at| format!(" {at:0width$}", width = at % 20)),
        );
        next += count;
        let commands = [&format!("PFADD k{elements}"), "PFCOUNT k k", "GET k"].map(words);
        let replies = [ours.send(&commands.each_ref()), valkey.send(&commands.each_ref())];
        assert!(
            replies[0] == replies[1],
            "{next} elements: {} and {}",
            replies[0][1],
            replies[1][1]
        );
        // Valkey's value now has a cached count, which a write must invalidate.
        let counted = ["COPY k c REPLACE", "PFCOUNT c", "GET c"].map(words);
        let set = |value: &Frame| [words("SET c"), vec![value.bytes().to_vec()]].concat();
        let moved = set(&valkey.send(&counted.each_ref())[2]);
        let changed = ours.send(&[&moved, &words("PFADD c x y z"), &counted[1], &counted[2]]);
        assert_eq!(valkey.send(&[&set(&changed[3]), &counted[1]])[1], changed[2]);
    }
}

#[test]
fn payloads_of_every_encoding_move_both_ways() {
    let Some((_process, mut valkey)) = Valkey::start() else { return };
    let mut ours = Session::default();
    valkey.send(&[&words("CONFIG SET sanitize-dump-payload yes")]);
    let groups = "XGROUP CREATE k g 0; XREADGROUP GROUP g a COUNT 3 STREAMS k >; XGROUP CREATECONSUMER k g b; XDEL k 2-5";
    for (add, then, reads) in [
        ("SET k @", "PING", "GET k"),
        ("RPUSH k @ #", "PING", "LRANGE k 0 -1"),
        ("SADD k @ -#", "PING", "SORT_RO k ALPHA"),
        ("ZADD k #.5 #@ -inf @", "PING", "ZRANGE k 0 -1 WITHSCORES"),
        ("HSET k # @", "PING", "HMGET k 1 2 300; HLEN k"),
        (
            "HSET k # @",
            "HPEXPIREAT k 4000000000000 FIELDS 1 2",
            "HMGET k 1 2; HPEXPIRETIME k FIELDS 2 1 2",
        ),
        (
            "XADD k #-5 a @; XADD k #-6 b @ c #",
            groups,
            "XREVRANGE k + -; XINFO GROUPS k; XPENDING k g",
        ),
    ] {
        let numbers =
            [7, -100, -4000, 30_000, -8_000_000, 1 << 30, i64::MIN].map(|it| (3, it.to_string()));
        let texts = [(3, 40), (600, 1), (3, 125), (3, 5000), (3, 16_378), (3, 70_000)]
            .map(|(count, length)| (count, "x".repeat(length)));
        for (count, value) in numbers.into_iter().chain(texts) {
            let run = |server: &mut dyn Target, lines: &str| {
                server.send(&Vec::from_iter(&Vec::from_iter(lines.split("; ").map(words))))
            };
            let adds = String::from_iter(
                (1..=count).map(|at| add.replace('#', &at.to_string()).replace('@', &value) + "; "),
            );
            run(&mut valkey, &format!("DEL k; {adds}{then}"));
            let expected = run(&mut valkey, reads);
            let copy = |from: &mut dyn Target, to: &mut dyn Target| {
                let restore = [
                    words("RESTORE k 0"),
                    vec![run(from, "DUMP k")[0].bytes().to_vec()],
                    words("REPLACE"),
                ]
                .concat();
                assert_eq!(to.send(&[&restore])[0].error(), None, "{add}: {} bytes", value.len());
                assert!(run(to, reads) == expected, "{add}: {count} of {value:.20}");
            };
            copy(&mut valkey, &mut ours);
            copy(&mut ours, &mut valkey);
        }
    }
}
