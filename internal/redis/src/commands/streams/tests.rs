//! The behaviour that the comparison with Valkey cannot show: costs, clocks, waits and limits.

use crate::changes::{Changes, Needs};
use crate::db::{Db, Wait};
use crate::memory::Memory;
use crate::output::Output;
use crate::reply::{Abort, Reply};
use crate::storage::{Records, Storage, Value};
use crate::table;
use bytes::{Buf, Bytes};
use rdb_types::Record;
use rdb_types::collection::Kind;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// A map that counts the rows that a command reads, and the deleted rows that its seeks pass.
#[derive(Default)]
struct Counter {
    memory: Memory,
    deleted: BTreeSet<Bytes>,
    reads: Cell<usize>,
    is_eventual: bool,
}

impl Storage for Counter {
    fn is_strong(&self) -> bool {
        !self.is_eventual
    }

    fn require(&self, needs: Needs) -> Result<(), Abort> {
        if self.is_eventual && needs > Needs::Merging {
            Err(Abort::Rejected("eventual".into()))
        } else {
            Ok(())
        }
    }

    fn default_ttl_ms(&self) -> Option<i64> {
        None
    }

    fn check_read(&self, _: &[u8]) -> Result<(), Abort> {
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Abort> {
        self.memory.get(key)
    }

    fn scan(&self, prefix: &[u8]) -> Result<Records<'_>, Abort> {
        self.memory.scan(prefix)
    }

    fn row(&self, owner: &[u8], subkey: &[u8]) -> Result<Option<Record>, Abort> {
        self.reads.update(|reads| reads + 1);
        self.memory.row(owner, subkey)
    }

    fn rows(&self, owner: &[u8], subkeys: &Range<Bytes>, is_reverse: bool) -> Records<'_> {
        let (mut rows, mut rest) = (self.memory.rows(owner, subkeys, is_reverse), subkeys.clone());
        Box::new(std::iter::from_fn(move || {
            let row = rows.next();
            let passed = match row.as_ref().map(|row| row.as_ref().unwrap().0.clone()) {
                Some(key) if is_reverse => key.clone()..std::mem::replace(&mut rest.end, key),
                Some(key) => std::mem::replace(&mut rest.start, key.clone())..key,
                None => rest.clone(),
            };
            self.reads.update(|reads| reads + 1 + self.deleted.range(passed).count());
            row
        }))
    }

    fn check_write(&self, _: &Bytes, _: Option<&Value>) -> Result<(), Abort> {
        Ok(())
    }
}

struct Run {
    reply: Reply,
    reads: usize,
    written_bytes: usize,
    wait: Option<Wait>,
}

fn words(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|word| Bytes::from(word.to_owned())).collect()
}

impl Counter {
    fn run(&mut self, line: &str) -> Run {
        let (args, mut changes) = (words(line), Changes::default());
        let mut db = Db::new(&self.memory, self, &self.memory, &mut changes);
        let reply = table::find(&args).unwrap().run(&mut db, &args);
        let (wait, written_bytes) = (db.wait, changes.written_bytes());
        if reply.is_ok() {
            self.memory.execute(&args);
            let writes = changes.rows.into_values().flat_map(|rows| rows.writes);
            self.deleted.extend(writes.filter(|(_, row)| row.is_none()).map(|(key, _)| key));
        }
        let reply = reply.unwrap_or_else(|abort| Reply::Error(abort.to_string()));
        Run { reply, reads: self.reads.take(), written_bytes, wait }
    }

    /// The strings, numbers and errors in the reply, with spaces between them.
    fn text(&mut self, line: &str) -> String {
        let mut output = Output::default();
        self.run(line).reply.encode(false, &mut output);
        let text = std::io::read_to_string(output.reader()).unwrap();
        let lines = text.lines().filter(|line| !line.starts_with(['*', '$']));
        Vec::from_iter(lines.map(|line| line.trim_start_matches([':', '+']))).join(" ")
    }

    /// A stream `s` with the entries 1-0 to `count`-0, and a group `g` that has read none.
    fn with_entries(count: usize) -> Counter {
        let mut counter = Counter::default();
        let xadd = table::named(b"xadd").unwrap();
        for start in (1..=count).step_by(10_000) {
            let mut lines = (start..=count).take(10_000).map(|id| format!("XADD s {id} f v"));
            let add =
                |db: &mut Db| Ok(lines.try_for_each(|it| xadd.run(db, &words(&it)).map(drop))?);
            counter.memory.transact(add).unwrap();
        }
        counter.run("XGROUP CREATE s g 0 MKSTREAM");
        counter
    }
}

#[test]
fn a_long_and_old_queue_costs_the_same_as_a_short_one() {
    let costs = |size: usize| {
        // A third of the entries have passed through the queue, and a third are pending.
        let mut queue = Counter::with_entries(3 * size);
        for id in (1..=size).rev() {
            queue.run("XREADGROUP GROUP g c COUNT 2 STREAMS s >");
            queue.run(&format!("XDEL s {id}"));
        }
        (1..=size).rev().for_each(|id| drop(queue.run(&format!("XACK s g {id}"))));
        let lines = [
            "XADD s * f v".to_owned(),
            "XRANGE s - + COUNT 2".to_owned(),
            "XREVRANGE s + - COUNT 2".to_owned(),
            "XREAD COUNT 2 STREAMS s 0".to_owned(),
            "XREADGROUP GROUP g c COUNT 2 STREAMS s >".to_owned(),
            "XREADGROUP GROUP g c COUNT 2 STREAMS s 0".to_owned(),
            format!("XACK s g {}", size + 1),
            "XPENDING s g".to_owned(),
            "XPENDING s g - + 2".to_owned(),
            "XAUTOCLAIM s g d 0 0 COUNT 2".to_owned(),
            format!("XADD s MAXLEN ~ {} * f v", 2 * size),
            format!("XTRIM s MINID {}", size + 5),
            "XTRIM s MAXLEN 3".to_owned(),
            "XRANGE s - +".to_owned(),
        ];
        lines.map(|line| {
            let run = queue.run(&line);
            assert!(!matches!(run.reply, Reply::Error(_) | Reply::Integer(0)), "{line}");
            assert!(run.reads < 25, "{line} read {} rows", run.reads);
            (run.reads, run.written_bytes)
        })
    };
    assert_eq!(costs(10), costs(2000));
}

#[test]
fn a_trim_with_nothing_to_do_reads_no_rows() {
    let mut stream = Counter::with_entries(5);
    for line in ["XTRIM s MAXLEN ~ 5", "XTRIM s MINID 1"] {
        let run = stream.run(line);
        assert_eq!((run.reply, run.reads, run.written_bytes), (Reply::Integer(0), 0, 0));
    }
    assert_eq!(stream.run("XADD s MAXLEN ~ 6 * f v").reads, 0);
}

#[test]
fn an_approximate_trim_stops_at_its_limit() {
    let mut stream = Counter::with_entries(10_020);
    assert_eq!(stream.text("XTRIM s MAXLEN ~ 1 LIMIT 3"), "3");
    assert_eq!(stream.text("XTRIM s MINID ~ 100 LIMIT 4"), "4");
    assert_eq!(stream.text("XTRIM s MAXLEN ~ 0"), "10000");
    assert_eq!(stream.text("XRANGE s - + COUNT 1"), "10008-0 f v");
    assert_eq!(stream.text("XTRIM s MINID ~ 20000 LIMIT 0"), "13");
}

#[test]
fn trimmed_entries_stay_hidden_when_their_ids_are_used_again() {
    let mut stream = Counter::with_entries(5);
    for line in ["XTRIM s MAXLEN 0", "XSETID s 0", "XADD s 1 new 1", "XADD s 4 new 4"] {
        stream.run(line);
    }
    assert_eq!(stream.text("XRANGE s - +"), "1-0 new 1 4-0 new 4");
}

#[test]
fn ids_increase_when_the_clock_goes_back() {
    let mut stream = Counter::default();
    let ids = [2000, 2000, 1000, -1, 2001].map(|now_ms| {
        stream.memory.now_ms = now_ms;
        stream.text("XADD s * f v")
    });
    assert_eq!(ids, ["2000-0", "2000-1", "2000-2", "2000-3", "2001-0"]);
}

#[test]
fn a_blocked_read_repeats_with_fixed_ids() {
    let mut stream = Counter::with_entries(2);
    let run = stream.run("XREAD BLOCK 50 STREAMS s t $ +");
    let (keys, repeat) = (words("s t"), words("XREAD BLOCK 50 STREAMS s t 2-0 0-0"));
    let timeout = Some(Duration::from_millis(50));
    assert_eq!(run.wait, Some(Wait { keys, kind: Kind::Stream, timeout, repeat }));
    assert_eq!(run.reply, Reply::NilArray);
    assert_eq!(stream.run("XREAD BLOCK 0 STREAMS s $").wait.unwrap().timeout, None);
    assert_eq!(stream.run("XREAD BLOCK 0 STREAMS s 1").wait, None);
    assert_eq!(stream.run("XREAD STREAMS s $").wait, None);
}

#[test]
fn an_idle_consumer_writes_only_when_it_is_new_or_was_last_seen_long_ago() {
    let mut stream = Counter::with_entries(0);
    let writes = [0, 0, 9999, 10_000, 10_001].map(|now_ms| {
        stream.memory.now_ms = now_ms;
        let run = stream.run("XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
        assert_eq!(run.wait.unwrap().keys, words("s"));
        run.written_bytes > 0
    });
    assert_eq!(writes, [true, false, false, true, false]);
    assert_eq!(stream.text("XINFO CONSUMERS s g"), "name c pending 0 idle 1 inactive -1");
    stream.run("XADD s * f v");
    stream.run("XREADGROUP GROUP g c STREAMS s >");
    stream.memory.now_ms += 7;
    assert_eq!(stream.text("XINFO CONSUMERS s g"), "name c pending 1 idle 7 inactive 7");
}

#[test]
fn many_pending_entries_are_removed_with_few_writes() {
    let mut stream = Counter::with_entries(5002);
    for (consumer, count) in [("d", 1), ("c", 5000), ("d", 1)] {
        stream.run(&format!("XREADGROUP GROUP g {consumer} COUNT {count} STREAMS s >"));
    }
    let run = stream.run("XGROUP DELCONSUMER s g c");
    assert_eq!((run.reply, run.written_bytes < 500), (Reply::Integer(5000), true));
    // A new consumer with the same name does not inherit them.
    stream.run("XGROUP CREATECONSUMER s g c");
    assert_eq!(stream.text("XPENDING s g - + 9"), "1-0 d 0 1 5002-0 d 0 1");
    assert_eq!(stream.text("XACK s g 1 2"), "1");
    assert_eq!(stream.text("XCLAIM s g c 0 3 5 FORCE JUSTID"), "3-0 5-0");
    assert_eq!(stream.text("XPENDING s g - + 9"), "3-0 c 0 1 5-0 c 0 1 5002-0 d 0 1");

    stream.run("XGROUP SETID s g 0");
    stream.run("XREADGROUP GROUP g c STREAMS s >");
    assert_eq!(stream.text("XPENDING s g"), "5002 1-0 5002-0 c 5002");
    assert!(stream.run("XGROUP DESTROY s g").written_bytes < 500);
    stream.run("XGROUP CREATE s g 0");
    assert_eq!(stream.text("XPENDING s g"), "0");
    assert_eq!(stream.text("XINFO CONSUMERS s g"), "");
}

#[test]
fn a_backlog_that_exceeds_a_commit_is_delivered_in_parts() {
    let mut stream = Counter::with_entries(20);
    let consumer = "c".repeat(1 << 20);
    let line = format!("XREADGROUP GROUP g {consumer} STREAMS s >");
    let counts = [(); 4].map(|()| stream.text(&line).matches(" f v").count());
    assert_eq!(counts, [8, 8, 4, 0]);
}

#[test]
fn oversized_elements_are_rejected() {
    let (mut stream, long) = (Counter::with_entries(1), "x".repeat((1 << 20) + 1));
    for line in ["XADD s * f @", "XGROUP CREATE s @ 0", "XREADGROUP GROUP g @ STREAMS s >"] {
        assert!(stream.text(&line.replace('@', &long)).contains("the limit is 1048576"), "{line}");
    }
}

#[test]
fn an_eventual_namespace_rejects_even_the_writes_that_would_change_nothing() {
    let mut stream = Counter { is_eventual: true, ..Counter::with_entries(1) };
    for line in [
        "XADD t NOMKSTREAM * f v",
        "XDEL t 1",
        "XTRIM t MAXLEN 1",
        "XSETID t 1",
        "XREADGROUP GROUP g c STREAMS t >",
        "XACK t g 1",
        "XCLAIM t g c 0 1",
        "XAUTOCLAIM t g c 0 0",
        "XGROUP DESTROY t g",
    ] {
        assert_eq!(stream.text(line), "-eventual", "{line}");
    }
    assert_eq!(stream.text("XREAD STREAMS s 0"), "s 1-0 f v");
}
