//! Runs `flaredb` against a mock store and checks stdout, stderr and the exit code.

mod archive;
mod archive_lag;
mod archive_sources;
pub(crate) mod backup;
mod bench;
mod caches;
mod collections;
mod confirmation;
mod consent;
mod credentials;
mod debug;
mod encryption;
mod escapes;
mod events;
mod export;
mod fixtures;
mod forwarded;
pub(crate) mod import_redis;
mod loading;
mod lock;
mod modes;
mod placement;
mod ready;
pub(crate) mod real_stores;
mod s3;
mod scrub;
mod slow_log;
mod survivor;
mod terminal;
mod transfer;
mod txn;
mod usage;
mod watch;

use fixtures::{CONFLICT, Store, no_quorum};
use rdb_proto::kv::batch_request::Op;
use rdb_testkit::mock::Act;
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};
use tonic::Code;

struct Ran {
    code: i32,
    out: Vec<u8>,
    err: String,
}

impl Ran {
    fn out(&self) -> &str {
        std::str::from_utf8(&self.out).unwrap()
    }

    fn json(&self) -> String {
        self.out().trim_end().to_owned()
    }
}

fn flaredb(endpoint: &str) -> Command {
    let mut command = Command::new(rdb_e2e::process::cli());
    command.env_remove("NO_COLOR").env("FLAREDB_ENDPOINTS", endpoint);
    command
}

fn run(endpoint: &str, args: &[&str]) -> Ran {
    run_with_input(endpoint, args, b"")
}

fn run_with_input(endpoint: &str, args: &[&str], input: &[u8]) -> Ran {
    let mut command = flaredb(endpoint);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // The write fails if the command exits without reading stdin.
    let _ = child.stdin.take().unwrap().write_all(input);
    let output = child.wait_with_output().unwrap();
    Ran {
        code: output.status.code().unwrap(),
        out: output.stdout,
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Returns the address of a listener that sends an HTTP/1 error on every connection, then closes it.
fn http_port() -> String {
    use std::io::{Read, Write};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut stream = stream;
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n");
        }
    });
    address
}

#[test]
fn connecting_to_the_http_port_prints_a_hint() {
    let ran = run(&http_port(), &["get", "k"]);
    assert_eq!((ran.code, ran.out()), (4, ""), "{}", ran.err);
    assert!(ran.err.contains("--http-addr"), "{}", ran.err);
}

/// Returns an address with no listener. The port was just released, and the OS does not reuse it soon.
fn nowhere() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}

#[test]
fn unreachable_store_exits_4_immediately_with_a_remedy() {
    for args in [&["get", "k"][..], &["put", "k", "v"], &["scan"], &["status"], &["ns", "list"]] {
        let began = Instant::now();
        let address = nowhere();
        let ran = run(&address, args);
        assert_eq!((ran.code, ran.out()), (4, ""), "{args:?}: {}", ran.err);
        for part in [&*address, "refused", "rdb-server", "--endpoints"] {
            assert!(ran.err.contains(part), "no {part} in: {}", ran.err);
        }
        assert!(began.elapsed() < Duration::from_secs(5), "it waited for the timeout");
    }
}

#[test]
fn values_round_trip_unchanged() {
    let running = Store::start();
    let at = &*running.address;
    let value = b"\x00\xFF line\nand no end";
    let put = run_with_input(at, &["put", "k", "-"], value);
    assert_eq!(put.code, 0, "{}", put.err);
    assert!(
        put.out().contains(r#""version":"1152921504606846977""#),
        "64 bits as a string: {}",
        put.out()
    );
    assert_eq!(run(at, &["get", "k"]).out, value);

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, b"from a file").unwrap();
    assert_eq!(run(at, &["put", "k", "--file", file.path().to_str().unwrap()]).code, 0);
    assert_eq!(run(at, &["get", "k"]).out(), "from a file");
    assert_eq!(run(at, &["put", "k", "--file", "/no/such/file"]).code, 1);

    assert_eq!(
        run(at, &["put", "--ttl", "5s", "--request-id", "order-1", "--", "k", "-v"]).code,
        0
    );
    assert_eq!(run(at, &["get", "k"]).out(), "-v");
    let Op::Put(put) = running.net.seen().into_iter().nth_back(1).unwrap().op else {
        panic!("expected a put before the get")
    };
    assert_eq!((put.ttl_ms, &put.request_id[..]), (5000, &b"order-1"[..]));
}

#[test]
fn an_absent_key_is_exit_code_3() {
    let running = Store::start();
    let ran = run(&running.address, &["get", "nothing", "-n", "logs"]);
    assert_eq!((ran.code, ran.out()), (3, ""));
    assert!(ran.err.contains("nothing does not exist in namespace logs"), "{}", ran.err);
    let deleted = run(&running.address, &["del", "nothing", "-o", "json"]);
    assert_eq!(deleted.code, 0, "it is gone either way");
    assert!(deleted.out().contains(r#""existed": false"#));
}

#[test]
fn failed_cas_exits_5_and_prints_the_current_version() {
    let running = Store::start();
    let at = &*running.address;
    assert_eq!(run(at, &["cas", "k", "0", "first", "-o", "raw"]).out(), "1152921504606846977\n");
    let lost = run(at, &["cas", "k", "0", "second", "-o", "raw"]);
    assert_eq!((lost.code, lost.out()), (5, "1152921504606846977\n"));
    assert!(
        lost.err.contains("is at version 1152921504606846977, not at version 0"),
        "{}",
        lost.err
    );
    assert_eq!(running.net.state().entries[&b"k"[..]].value, "first");
    assert_eq!(run(at, &["cas", "k", "1152921504606846977", "--delete"]).code, 0);
    assert!(running.net.state().entries.is_empty());
}

#[test]
fn scans_in_every_format() {
    let running = Store::start();
    let at = &*running.address;
    for (key, value) in
        [(&b"a"[..], &b"1"[..]), (b"b", b"two\nlines"), (b"b\xFF", b"\xFE"), (b"c", b"3")]
    {
        running.net.state().put(key, value);
    }
    assert_eq!(run(at, &["scan", "-o", "raw", "--keys-only", "--end", "b"]).out(), "a\n");
    assert_eq!(run(at, &["scan", "-o", "raw", "--reverse", "--limit", "1"]).out(), "c\t3\n");
    let lines = run(at, &["scan", "--prefix", "b"]).json();
    let lines: Vec<&str> = lines.lines().collect();
    assert_eq!(lines.len(), 2, "jsonl off a terminal");
    assert!(
        lines[0].contains(r#""key":"b""#) && lines[0].contains(r#""value":"two\nlines""#),
        "{}",
        lines[0]
    );
    assert!(
        lines[1].contains(r#""key_base64":"Yv8=""#)
            && lines[1].contains(r#""value_base64":"/g==""#)
    );
    assert_eq!(
        run(at, &["get", "Yv8=", "--base64-key"]).out,
        b"\xFE",
        "what was shown can be asked for"
    );

    let array = run(at, &["scan", "-o", "json"]).json();
    assert!(
        array.starts_with("[\n")
            && array.ends_with("\n]")
            && array.matches("\"version\"").count() == 4,
        "{array}"
    );
    assert_eq!(run(at, &["scan", "-o", "json", "--prefix", "x"]).json(), "[]");
    let table = run(at, &["scan", "-o", "table"]);
    assert_eq!(table.out().lines().count(), 5, "{}", table.out());
    assert!(
        table.out().starts_with("KEY") && table.out().contains(r"two\nlines"),
        "{}",
        table.out()
    );
}

#[test]
fn stale_read_reports_its_staleness_bound() {
    let running = Store::start();
    let at = &*running.address;
    // The mock store returns two pages, and the second has the larger staleness bound.
    for number in 0..150 {
        running.net.state().put(format!("k{number:03}").as_bytes(), b"v");
    }
    for format in ["table", "raw"] {
        let get = run(at, &["get", "k001", "--stale", "-o", format]);
        assert_eq!(
            (get.code, get.err.as_str()),
            (0, "flaredb: from store 1, at most 1500 ms old\n")
        );
        let scan = run(at, &["scan", "--stale", "-o", format]);
        assert_eq!(
            (scan.code, scan.err.as_str()),
            (0, "flaredb: from store 1, at most 2500 ms old\n")
        );
        for fresh in ["get k001", "scan"] {
            let mut args: Vec<&str> = fresh.split(' ').collect();
            args.extend(["-o", format]);
            assert_eq!(run(at, &args).err, "", "{fresh}");
        }
    }
    // An empty scan also reports the bound.
    for format in ["jsonl", "json", "table", "raw"] {
        let none = run(at, &["scan", "--stale", "--prefix", "zzz", "-o", format]);
        assert!(none.err.contains("ms old"), "{format}: {}", none.err);
    }
    let lines = run(at, &["scan", "--stale", "-o", "jsonl"]);
    assert_eq!(lines.err, "");
    assert_eq!(lines.out().matches(r#""staleness_bound_ms":"1500""#).count(), 100);
    assert_eq!(lines.out().matches(r#""staleness_bound_ms":"2500""#).count(), 50);
    assert!(!run(at, &["scan", "-o", "jsonl"]).out().contains("staleness"));
    let get = run(at, &["get", "k001", "--stale", "-o", "jsonl"]);
    assert_eq!(get.err, "");
    assert!(get.out().contains(r#""staleness_bound_ms":"1500""#), "{}", get.out());
}

#[test]
fn broken_pipe_is_not_an_error() {
    let running = Store::start();
    for key in 0..5000 {
        running.net.state().put(format!("k{key:05}").as_bytes(), &[b'v'; 100]);
    }
    let mut child = flaredb(&running.address)
        .args(["scan", "-o", "raw"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut first = [0; 6];
    child.stdout.take().unwrap().read_exact(&mut first).unwrap();
    assert_eq!(&first, b"k00000");
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), &*output.stderr), (Some(0), &b""[..]));
}

#[test]
fn unavailable_is_exit_code_4_within_the_timeout() {
    let running = Store::start();
    let began = Instant::now();
    running.net.script(&running.address, [Act::Hang]);
    let ran = run(&running.address, &["get", "k", "--timeout", "300ms"]);
    assert_eq!((ran.code, ran.out()), (4, ""), "{}", ran.err);
    assert!(began.elapsed() < Duration::from_secs(5));
    running.net.script(&running.address, vec![Act::Reject(no_quorum()); 50]);
    let ran = run(&running.address, &["get", "k"]);
    assert_eq!((ran.code, ran.out()), (4, ""));
    for part in ["NO_QUORUM", "reaches 1 of 3", "flaredb status"] {
        assert!(ran.err.contains(part), "no {part} in: {}", ran.err);
    }
}

#[test]
fn a_write_of_unknown_outcome_says_how_to_repeat_it() {
    let running = Store::start();
    running.net.script(&running.address, [Act::Hang]);
    let ran = run(&running.address, &["put", "k", "v", "--timeout", "300ms"]);
    assert_eq!((ran.code, ran.out()), (4, ""), "{}", ran.err);
    let sent = running.net.seen();
    let id = String::from_utf8(sent[0].request_id().into()).unwrap();
    assert_eq!((sent.len(), id.len()), (1, 36), "a UUID as text");
    for part in ["may have been applied", &format!("--request-id {id}")] {
        assert!(ran.err.contains(part), "no {part} in: {}", ran.err);
    }
}

#[test]
fn permanent_errors_do_not_suggest_a_retry() {
    let running = Store::start();
    let large = vec![b'x'; 5 << 20];
    let ran = run_with_input(&running.address, &["put", "k", "-"], &large);
    assert_eq!((ran.code, ran.out()), (2, ""), "{}", ran.err);
    assert!(ran.err.contains("4194304 bytes") && ran.err.contains("limits.max_request"));
    assert!(!ran.err.contains("may have been applied"), "{}", ran.err);

    running.net.script(&running.address, [Act::EndStream(Code::OutOfRange)]);
    let bare = run(&running.address, &["put", "k", "v"]);
    assert_eq!((bare.code, bare.out()), (1, ""), "{}", bare.err);
    assert!(bare.err.contains("from a proxy"), "{}", bare.err);
    for ran in [ran, bare] {
        assert!(!ran.err.to_lowercase().contains("repeat"), "{}", ran.err);
    }
    running.net.script(&running.address, vec![Act::EndStream(Code::Cancelled); 50]);
    let cancelled = run(&running.address, &["put", "k", "v"]);
    assert_eq!((cancelled.code, cancelled.out()), (4, ""), "{}", cancelled.err);
    assert!(cancelled.err.contains("--request-id"), "{}", cancelled.err);
}

#[test]
fn fails_over_to_the_second_endpoint() {
    let running = Store::start();
    running.net.state().put(b"k", b"v");
    let both = format!("{},{}", nowhere(), running.address);
    assert_eq!(run("x:1", &["get", "k", "--endpoints", &both]).out(), "v");
}

#[test]
fn the_status_begins_with_a_verdict() {
    let running = Store::start();
    let healthy = run(&running.address, &["status"]);
    assert_eq!(healthy.code, 0, "{}", healthy.err);
    assert!(
        healthy.out().starts_with("healthy\n") && !healthy.out().contains('\x1b'),
        "{}",
        healthy.out()
    );
    running.quorum.store(false, SeqCst);
    let lost = run(&running.address, &["status"]);
    assert_eq!(lost.code, 4);
    assert!(lost.out().starts_with("no quorum\n- region 2 has no quorum"), "{}", lost.out());
    assert_eq!(run(&running.address, &["status", "-o", "raw"]).out(), "no quorum\n");
    assert!(
        run(&running.address, &["status", "-o", "json"])
            .out()
            .contains(r#""verdict": "no quorum""#)
    );
}

#[test]
fn store_error_for_an_unimplemented_call_is_printed() {
    let running = Store::start();
    let ran = run(&running.address, &["ns", "delete", "logs", "--yes"]);
    assert_eq!((ran.code, ran.out()), (1, ""), "{}", ran.err);
    assert!(ran.err.contains("deleting a namespace failed"), "{}", ran.err);
}

#[test]
fn top_without_a_terminal_suggests_status() {
    let ran = run("127.0.0.1:1", &["top"]);
    assert_eq!((ran.code, ran.out()), (2, ""), "{}", ran.err);
    for part in ["terminal", "flaredb status", "-o json"] {
        assert!(ran.err.contains(part), "no {part} in: {}", ran.err);
    }
}

#[test]
fn log_level_is_set_and_reported() {
    let running = Store::start();
    let at = &*running.address;
    let ran = run(at, &["log-level", "debug"]);
    let document: serde_json::Value = serde_json::from_str(ran.out()).unwrap();
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_eq!((&document["before"], &document["level"]), (&"info".into(), &"debug".into()));
    let asked = run(at, &["log-level", "-o", "raw"]);
    assert_eq!((asked.code, asked.out()), (0, "info\n"), "{}", asked.err);
    let one = run(at, &["log-level", "warn", "--store", "1", "-o", "raw"]);
    assert_eq!((one.code, one.out()), (0, "warn\n"), "{}", one.err);
    let nobody = run(at, &["log-level", "warn", "--store", "9"]);
    assert_eq!((nobody.code, nobody.out()), (2, ""));
    assert!(nobody.err.contains("there is no store 9"), "{}", nobody.err);
    let wrong = run(at, &["log-level", "verbose"]);
    assert_eq!(wrong.code, 2, "{}", wrong.err);
    assert!(wrong.err.contains("no log level"), "{}", wrong.err);
}

#[test]
fn advance_clock_requires_yes_and_never_moves_backwards() {
    let running = Store::start();
    let at = &*running.address;
    running.clock_ms.store(1_704_067_200_000, SeqCst);
    let shown = run(at, &["advance-clock"]);
    let document: serde_json::Value = serde_json::from_str(shown.out()).unwrap();
    assert_eq!(shown.code, 0, "{}", shown.err);
    assert_eq!(document["hybrid_unix_ms"], "1704067200000");
    assert!(shown.err.contains("--yes"), "{}", shown.err);
    assert_eq!(running.clock_ms.load(SeqCst), 1_704_067_200_000, "only asked");

    let done = run(at, &["advance-clock", "--yes"]);
    assert_eq!((done.code, done.err.as_str()), (0, ""));
    let document: serde_json::Value = serde_json::from_str(done.out()).unwrap();
    let present = &document["machine_unix_ms"];
    assert_eq!(&document["hybrid_unix_ms"], present);
    assert_eq!(present, &running.clock_ms.load(SeqCst).to_string());

    running.clock_ms.store(4_000_000_000_000, SeqCst);
    let ahead = run(at, &["advance-clock", "--yes", "-o", "raw"]);
    assert_eq!(ahead.code, 0, "{}", ahead.err);
    assert!(ahead.out().contains("ahead of this machine"), "{}", ahead.out());
    assert!(ahead.err.contains("nothing to advance"), "{}", ahead.err);
    assert_eq!(running.clock_ms.load(SeqCst), 4_000_000_000_000, "nothing goes back");
}

#[test]
fn a_reload_says_what_it_changed() {
    let running = Store::start();
    let ran = run(&running.address, &["reload", "-o", "raw"]);
    assert_eq!((ran.code, ran.err.as_str()), (0, ""));
    assert_eq!(ran.out(), "namespaces.logs.mode: \"strong\" -> \"eventual\"\n");
}

#[test]
fn conflicts_are_listed_and_restored_in_every_format() {
    let running = Store::start();
    let run = |args: &[&str]| run(&running.address, args);
    let raw = run(&["conflicts", "cart", "-o", "raw"]);
    assert_eq!((raw.code, raw.json()), (0, CONFLICT.to_owned()));
    assert!(raw.err.contains("store 3 does not answer"), "{}", raw.err);
    assert_eq!(
        run(&["conflicts", "cart", "-o", "jsonl"]).json(),
        format!(
            r#"{{"deletion":false,"expires_at_ms":"1800000000000","id":"{CONFLICT}","key":"k","reason":"a newer write had not seen it","set_aside":false,"stores":[1,2],"value_base64":"/w==","version":"7","winner_version":"9"}}"#
        )
    );
    let table = run(&["conflicts", "cart", "-o", "table"]);
    for part in
        ["TO VERSION", "base64:/w== (until 2027-01-15T08:00:00.000Z)", "1,2", "had not seen it"]
    {
        assert!(table.out().contains(part), "no {part} in {}", table.out());
    }
    let none = run(&["conflicts", "cart", "--prefix", "x", "-o", "json"]);
    assert_eq!((none.code, none.json()), (0, "[]".to_owned()));

    for which in [CONFLICT, "--all"] {
        let done = run(&["conflicts", "cart", "restore", which, "-o", "raw"]);
        assert_eq!((done.code, done.out()), (0, "1\n"), "{}", done.err);
        assert!(done.err.contains("store 3 may still list it"), "{}", done.err);
    }
    let untouched = ["conflicts", "cart", "restore", "--all", "--if-untouched", "-o", "jsonl"];
    assert_eq!(
        run(&untouched).json(),
        r#"{"restored":"1","skipped":"1","warnings":["store 3 may still list it"]}"#
    );
    let unknown = run(&["conflicts", "cart", "restore", "2-0-6b"]);
    assert_eq!((unknown.code, unknown.out()), (2, ""), "{}", unknown.err);
    // `--prefix` limits `--all`. The mock store has no conflicts with another prefix.
    for (prefix, code) in [("k", 0), ("x", 2)] {
        let some = run(&["conflicts", "cart", "--prefix", prefix, "restore", "--all"]);
        assert_eq!(some.code, code, "{}", some.err);
    }
    for chosen in [["--limit", "1"], ["--prefix", "k"]] {
        let args = [&["conflicts", "cart"], &chosen[..], &["restore", CONFLICT]].concat();
        assert_eq!(run(&args).code, 2, "{chosen:?}");
    }
}

#[test]
fn verify_exit_code_shows_whether_replicas_agree() {
    let running = Store::start();
    let verify = |name: &str| {
        let args = ["verify", name, "--timeout", "300ms", "-o", "raw"];
        run(&running.address, &args)
    };
    let equal = verify("cart");
    assert_eq!(equal.code, 0, "{}", equal.err);
    let digest = "07".repeat(16);
    let lines: Vec<String> = (1..=3).map(|store| format!("2\t{store}\t{digest}\tequal")).collect();
    assert_eq!(equal.json(), lines.join("\n"));
    for (name, code, word) in [
        ("different", 1, "DIFFERENT"),
        ("behind", 4, "not at the same cut"),
        ("away", 4, "unreachable"),
    ] {
        let ran = verify(name);
        assert_eq!(ran.code, code, "{name}: {}", ran.err);
        assert!(ran.out().contains(word), "{name}: {}", ran.out());
        assert!(!ran.err.is_empty());
    }
}
