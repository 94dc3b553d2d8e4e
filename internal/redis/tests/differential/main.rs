//! Compares the data commands, on a map, with Valkey. [`harness`] describes the cases.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test may stop at what it did not expect"
)]
#![allow(clippy::print_stdout, reason = "a skipped check says so")]

mod harness;

use bytes::{Buf, Bytes};
use harness::{Args, Connection, Frame, Target};
use rdb_redis::command::Handler;
use rdb_redis::memory::Memory;
use rdb_redis::output::Output;
use rdb_redis::reply::Reply;
use rdb_redis::table;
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
            Frame::read(&mut output.reader())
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
                .args(["--save", "", "--hz", "500", "--dir", env!("CARGO_TARGET_TMPDIR")])
                .stdout(Stdio::piped())
                .spawn();
            let mut valkey = match child {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    println!("SKIPPED: valkey-server is not installed");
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
    harness::compare(&mut ours, &mut valkey, harness::Plan { sequences: 400, has_session: false });
}

#[test]
fn every_data_command_has_a_template() {
    let covered = harness::command_names();
    let data = table::all().filter(|it| matches!(it.handler, Handler::Data(_) | Handler::Whole(_)));
    let missing: Vec<_> = data.map(|it| it.name).filter(|it| !covered.contains(*it)).collect();
    assert!(missing.is_empty(), "no template for {missing:?}");
}
