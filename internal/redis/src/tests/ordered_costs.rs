//! Counts the rows that commands on lists and sorted sets read and write.

use crate::changes::{Changes, Needs};
use crate::db::{Db, Wait};
use crate::memory::Memory;
use crate::reply::{Abort, Reply};
use crate::storage::{Records, Storage, Value};
use crate::table;
use bytes::Bytes;
use rdb_types::Record;
use rdb_types::collection::{Kind, row_key};
use rdb_types::key_set::KeySet;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Cost {
    reads: usize,
    seeks: usize,
    /// The deleted rows that iterators passed.
    skipped: usize,
    /// Rows and discarded ranges.
    writes: usize,
}

/// A map that remembers its deleted rows, as a store does until it compacts them.
#[derive(Default)]
struct Counting {
    memory: Memory,
    tombstones: BTreeSet<Bytes>,
    cost: Cell<Cost>,
    is_eventual: bool,
    is_indexed: bool,
}

impl Storage for Counting {
    fn is_strong(&self) -> bool {
        !self.is_eventual
    }

    fn require(&self, needs: Needs) -> Result<(), Abort> {
        if self.is_eventual && needs > Needs::Merging {
            Err(Abort::Rejected("eventual".to_owned()))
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
        self.cost.update(|it| Cost { reads: it.reads + 1, ..it });
        self.memory.row(owner, subkey)
    }

    fn rows(&self, owner: &[u8], subkeys: &Range<Bytes>, is_reverse: bool) -> Records<'_> {
        self.cost.update(|it| Cost { seeks: it.seeks + 1, ..it });
        let (mut rows, owner) = (self.memory.rows(owner, subkeys, is_reverse), owner.to_vec());
        let range = row_key(&owner, &subkeys.start)..row_key(&owner, &subkeys.end);
        let (mut at, end) =
            if is_reverse { (range.end, range.start) } else { (range.start, range.end) };
        Box::new(std::iter::from_fn(move || {
            let row = rows.next();
            let next =
                row.as_ref().map_or(end.clone(), |it| row_key(&owner, &it.as_ref().unwrap().0));
            let passed = at.clone().min(next.clone())..at.clone().max(next.clone());
            let skipped = self.tombstones.range(passed).count();
            self.cost.update(|it| Cost {
                reads: it.reads + 1,
                skipped: it.skipped + skipped,
                ..it
            });
            at = next;
            row
        }))
    }

    fn subkeys(&self, owner: &[u8], tag: u8) -> Option<KeySet> {
        let mut keys = self.is_indexed.then(KeySet::default)?;
        for row in self.memory.rows(owner, &crate::collection::tag::all(tag), false) {
            keys.set(&row.unwrap().0, true);
        }
        Some(keys)
    }

    fn check_write(&self, _: &Bytes, _: Option<&Value>) -> Result<(), Abort> {
        Ok(())
    }
}

fn words(command: &str) -> Vec<Bytes> {
    command.split(' ').map(|word| word.to_owned().into()).collect()
}

impl Counting {
    /// Runs a command without committing it.
    fn attempt(&self, command: &str) -> (Result<Reply, Abort>, Option<Wait>, Changes) {
        let (args, mut changes) = (words(command), Changes::default());
        let mut db = Db::new(&self.memory, self, &self.memory, &mut changes);
        (table::find(&args).unwrap().run(&mut db, &args), db.wait, changes)
    }

    fn cost(&mut self, command: &str) -> Cost {
        let (reply, _, changes) = self.attempt(command);
        assert!(!matches!(reply.unwrap(), Reply::Error(_) | Reply::Nil), "{command}");
        let mut cost = self.cost.take();
        for (owner, rows) in changes.rows {
            cost.writes += rows.writes.len() + rows.discarded.len();
            for (subkey, value) in rows.writes {
                match value {
                    Some(_) => self.tombstones.remove(&row_key(&owner, &subkey)),
                    None => self.tombstones.insert(row_key(&owner, &subkey)),
                };
            }
        }
        self.reply(command);
        cost
    }

    fn reply(&mut self, command: &str) -> Reply {
        self.memory.execute(&words(command))
    }

    /// A list at `k` of the numbers below `len`, or a sorted set of them with themselves as scores.
    fn filled(command: &str, len: usize) -> Counting {
        let mut store = Counting::default();
        for start in (0..len).step_by(1000) {
            let numbers = (start..len.min(start + 1000)).map(|n| Bytes::from(n.to_string()));
            let copies = if command == "ZADD" { 2 } else { 1 };
            let mut args = words(&format!("{command} k"));
            args.extend(numbers.flat_map(|n| std::iter::repeat_n(n, copies)));
            assert!(matches!(store.memory.execute(&args), Reply::Integer(1..)));
        }
        store
    }
}

/// `LAST` in a command stands for one of the last elements.
fn assert_same_costs(fill: &str, commands: &[&str]) -> Vec<Cost> {
    let [small, large] = [1000, 50_000].map(|len| {
        let (mut store, last) = (Counting::filled(fill, len), (len - 10).to_string());
        Vec::from_iter(commands.iter().map(|it| (*it, store.cost(&it.replace("LAST", &last)))))
    });
    assert_eq!(small, large);
    Vec::from_iter(large.into_iter().map(|(_, cost)| cost))
}

#[test]
fn a_long_list_costs_the_same_as_a_short_one() {
    let points = [
        "LPUSH k a",
        "RPUSH k b",
        "LPOP k",
        "BRPOP k 0",
        "LINDEX k 500",
        "LSET k -500 c",
        "LMOVE k other LEFT RIGHT",
        "LTRIM k 1 -1",
    ];
    let ranges = [
        "LRANGE k -20 -1",
        "LPOS k LAST RANK -1",
        "LREM k -1 LAST",
        "LREM k 1 7",
        "LINSERT k AFTER 9 d",
        "RPOP k 200",
        "LTRIM k 100 199",
    ];
    let costs = assert_same_costs("RPUSH", &[&points[..], &ranges].concat());
    assert!(costs[..points.len()].iter().all(|it| it.seeks == 0 && it.reads <= 1), "{costs:?}");
    let [.., pop, trim] = costs[..] else { panic!() };
    assert_eq!((pop.writes, trim), (1, Cost { writes: 2, ..Cost::default() }));
}

#[test]
fn a_large_sorted_set_costs_the_same_as_a_small_one() {
    let costs = assert_same_costs(
        "ZADD",
        &[
            "ZADD k 500.5 new",
            "ZINCRBY k 3 400",
            "ZSCORE k 300",
            "ZREM k 300",
            "ZRANK k 5",
            "ZRANK k LAST",
            "ZREVRANK k LAST",
            "ZRANGE k -5 -1",
            "ZRANGEBYSCORE k 600 +inf LIMIT 0 10",
            "ZCOUNT k -inf +inf",
            "ZCOUNT k 5 LAST",
            "ZADD few 1 7 1 8",
            "ZINTER 2 k few",
            "ZPOPMIN k",
            "BZPOPMAX k 0",
            "ZREMRANGEBYSCORE k -inf 20",
            "ZREMRANGEBYRANK k -3 -1",
            "ZREMRANGEBYSCORE k -inf +inf",
        ],
    );
    assert_eq!(costs.last(), Some(&Cost::default()));
}

#[test]
fn a_queue_never_reads_past_the_rows_that_it_deleted() {
    let mut store = Counting::filled("ZADD", 1000);
    for low in (0..400).step_by(4) {
        for command in [
            "ZPOPMIN k".to_owned(),
            format!("ZREM k {}", low + 1),
            format!("ZREMRANGEBYSCORE k -inf {}", low + 2),
            format!("ZADD k 500 {}", low + 3),
            format!("ZREM k {}", 999 - low / 2),
            "ZPOPMAX k".to_owned(),
            "ZRANGEBYSCORE k -inf +inf LIMIT 0 1".to_owned(),
            "ZREVRANGE k 0 0".to_owned(),
        ] {
            assert_eq!(store.cost(&command).skipped, 0, "{command}");
        }
    }
    // The count does notice deleted rows.
    store.cost("ZREM k 450");
    assert_eq!(store.cost("ZCOUNT k 449 451").skipped, 1);
}

#[test]
fn removing_most_of_a_sorted_set_writes_only_the_rest_and_keeps_the_expiry() {
    for (command, kept) in [
        ("ZREMRANGEBYRANK k 1 -2", ["0", "2999"]),
        ("ZREMRANGEBYSCORE k (0 (2999", ["0", "2999"]),
        ("ZPOPMAX k 2998", ["0", "1"]),
    ] {
        let mut store = Counting::filled("ZADD", 3000);
        store.reply("PEXPIRE k 5000");
        assert_eq!(store.cost(command).writes, 4);
        assert_eq!(store.reply("ZRANGE k 0 -1"), Reply::bulks(kept.map(Bytes::from)));
        assert_eq!(store.reply("ZSCORE k 5"), Reply::Nil);
        assert_eq!(store.reply("PTTL k"), Reply::Integer(5000));
    }
}

#[test]
fn members_that_differ_only_past_the_stored_bounds_pop_in_order() {
    let (mut store, member) = (Counting::default(), |n: u8| format!("{}{n}", "m".repeat(200)));
    [2, 4, 1, 3].into_iter().for_each(|n| drop(store.reply(&format!("ZADD k 0 {}", member(n)))));
    for (command, n) in [("ZPOPMAX k", 4), ("ZPOPMIN k", 1), ("ZPOPMAX k", 3), ("ZPOPMIN k", 2)] {
        let expected = Reply::Array(vec![Reply::text(member(n)), Reply::Double(0.0)]);
        assert_eq!(store.reply(command), expected);
    }
    assert_eq!(store.reply("EXISTS k"), Reply::Integer(0));
}

#[test]
fn a_blocking_command_that_finds_nothing_asks_to_wait_on_its_sources() {
    for (command, keys, kind, reply) in [
        ("BLPOP a b 1.5", "a b", Kind::List, Reply::NilArray),
        ("BLMPOP 1.5 2 a b LEFT", "a b", Kind::List, Reply::NilArray),
        ("BLMOVE a b LEFT RIGHT 1.5", "a", Kind::List, Reply::Nil),
        ("BRPOPLPUSH a b 1.5", "a", Kind::List, Reply::Nil),
        ("BZPOPMAX a b 1.5", "a b", Kind::SortedSet, Reply::NilArray),
        ("BZMPOP 1.5 1 a MIN COUNT 2", "a", Kind::SortedSet, Reply::NilArray),
    ] {
        let (found, wait, changes) = Counting::default().attempt(command);
        let timeout = Some(Duration::from_millis(1500));
        assert_eq!(wait, Some(Wait { keys: words(keys), kind, timeout, repeat: words(command) }));
        assert_eq!((found.unwrap(), changes.writes.len()), (reply, 0));
    }
    assert_eq!(Counting::default().attempt("LMPOP 1 a LEFT").1, None);
    assert_eq!(Counting::filled("RPUSH", 1).attempt("BLPOP a k 0").1, None);
}

#[test]
fn an_eventual_namespace_rejects_pops_and_conditions_even_if_they_would_change_nothing() {
    let store = Counting { is_eventual: true, ..Counting::default() };
    let commands = "LPUSH k a,RPUSHX k a,LPOP k,BRPOP k 0,LMPOP 1 k LEFT,RPOPLPUSH k j,LSET k 0 a,\
        LINSERT k AFTER a b,LREM k 0 a,LTRIM k 0 1,ZADD k XX 1 a,ZPOPMIN k,BZMPOP 0 1 k MIN,\
        ZRANGESTORE j k 0 1,ZDIFFSTORE j 1 k";
    for command in commands.split(',') {
        assert_eq!(store.attempt(command).0.unwrap_err().to_string(), "eventual", "{command}");
    }
}

#[test]
fn an_element_over_the_size_limit_is_refused_with_nothing_applied() {
    let (mut store, large) = (Counting::filled("RPUSH", 1), "x".repeat((1 << 20) + 1));
    for command in ["LPUSH k a", "LSET k 0", "LINSERT k BEFORE 0", "ZADD z 1 a 2"] {
        let reply = store.reply(&format!("{command} {large}"));
        assert!(matches!(reply, Reply::Error(text) if text.contains("the limit is")), "{command}");
    }
    assert_eq!(store.reply("LRANGE k 0 -1"), Reply::bulks(words("0")));
    assert_eq!(store.reply("EXISTS z"), Reply::Integer(0));
}

#[test]
fn a_result_that_exceeds_a_commit_is_refused_without_reading_all_of_it() {
    // Each row counts its key, so about 1,020 rows under this one fill a commit.
    let to = "t".repeat(1 << 16);
    let mut store = Counting::filled("ZADD", 2000);
    store.reply(&format!("SADD s{}", String::from_iter((0..2000).map(|it| format!(" {it}")))));
    for (command, most_reads) in [
        ("RENAME k TO", 0),
        ("COPY s TO", 0),
        ("SUNIONSTORE TO s missing", 0),
        ("ZUNIONSTORE TO 2 k s", 0),
        ("ZRANGESTORE TO k 0 -1", 0),
        ("SDIFFSTORE TO s missing", 1030),
        ("ZINTERSTORE TO 2 k s", 1030),
    ] {
        let (reply, _, changes) = store.attempt(&command.replace(" TO", &format!(" {to}")));
        assert!(reply.unwrap_err().to_string().contains("64 MiB"), "{command}");
        assert!(store.cost.take().reads <= most_reads && changes.writes.is_empty(), "{command}");
    }
    assert_eq!(store.reply(&format!("ZRANGESTORE {to} k 0 510")), Reply::Integer(511));
}

#[test]
fn with_an_index_ranks_counts_and_offsets_read_only_their_results() {
    let mut store = Counting::filled("ZADD", 400);
    let commands = [
        "ZRANK k 200",
        "ZREVRANK k 150",
        "ZCOUNT k 100 (300",
        "ZCOUNT k 300 100",
        "ZRANGE k 190 192",
        "ZREVRANGE k 250 252",
        "ZRANGEBYSCORE k 50 350 LIMIT 200 3",
        "ZRANGEBYSCORE k 50 350 LIMIT 299 3",
        "ZRANGEBYSCORE k 50 100 LIMIT 200 3",
        "ZRANGEBYSCORE k 300 +inf LIMIT 200 3",
        "ZREVRANGEBYSCORE k 350 50 LIMIT 200 3",
        "ZREVRANGEBYSCORE k +inf -inf LIMIT 398 3",
        "ZREVRANGEBYSCORE k 100 50 LIMIT 80 3",
        "ZREVRANGEBYSCORE k 100 -inf LIMIT 200 3",
    ];
    // Writes that are not committed yet must count too.
    for before in ["PING", "ZADD k 120.5 new 260.5 7", "ZREM k 0 120 121 399"] {
        for command in commands {
            let [scanned, indexed] = [false, true].map(|is_indexed| {
                store.is_indexed = is_indexed;
                let mut changes = Changes::default();
                let mut db = Db::new(&store.memory, &store, &store.memory, &mut changes);
                let mut run = |args: &[Bytes]| table::find(args).unwrap().run(&mut db, args);
                run(&words(before)).unwrap();
                store.cost.take();
                (run(&words(command)).unwrap(), store.cost.take().reads)
            });
            assert_eq!(indexed.0, scanned.0, "{before}; {command}");
            assert!(indexed.1 <= 6, "{command} read {} rows", indexed.1);
        }
    }
}
