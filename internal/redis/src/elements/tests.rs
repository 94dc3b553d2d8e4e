use super::*;
use crate::collection::Collection;
use crate::memory::Memory;
use crate::reply::{Failure, Reply};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rdb_types::Expiry;
use rdb_types::collection::Header;
use std::collections::{BTreeSet, HashSet};

const KEY: Bytes = Bytes::from_static(b"k");

/// Commands that change a collection, and commands that read all of it. `#` is a random number, and `@` a name.
const TYPES: [(&[&str], &[&str]); 5] = [
    (&["HSET k @ @ # #", "HDEL k @ #"], &["HGETALL k", "HLEN k"]),
    (&["RPUSH k @ # #", "LPUSH k #", "LPOP k", "LTRIM k 1 -2", "LREM k 1 #"], &["LRANGE k 0 -1"]),
    (&["SADD k @ #", "SREM k @ #"], &["SMEMBERS k", "SCARD k"]),
    (
        &["ZADD k 0.# @ -#e300 #", "ZADD k inf @ 5e-324 #", "ZREM k @", "ZREMRANGEBYRANK k 0 1"],
        &["ZRANGE k 0 -1 WITHSCORES"],
    ),
    (
        &[
            "XADD k * @ @ # #",
            "XADD k * f v",
            "XADD k MAXLEN # * f v",
            "XDEL k 1#",
            "XSETID k 1# ENTRIESADDED 99",
            "XGROUP CREATE k @ 0 MKSTREAM",
            "XGROUP CREATE k g 0",
            "XGROUP DESTROY k @",
            "XGROUP DELCONSUMER k g @",
            "XREADGROUP GROUP @ @ COUNT 3 STREAMS k >",
            "XREADGROUP GROUP g @ COUNT 2 STREAMS k >",
            "XAUTOCLAIM k g @ 0 0 COUNT 1",
            "XACK k g 1# 1#",
        ],
        &["XINFO STREAM k FULL COUNT 0", "XINFO STREAM k", "XINFO GROUPS k"],
    ),
];

fn run(memory: &mut Memory, line: &str) -> Reply {
    memory.execute(&Vec::from_iter(line.split(' ').map(|word| Bytes::from(word.to_owned()))))
}

#[test]
fn an_edit_of_a_key_has_the_keyspace_events_of_its_command() {
    let mut memory = Memory::default();
    run(&mut memory, "HSET k f v");
    let events = |args: Vec<Bytes>, command: &crate::command::Command| {
        let events = memory.clone().transact(|db| {
            db.changes.notices.is_on = true;
            command.run(db, &args)?;
            Ok(db.changes.notices.events.clone())
        });
        events.ok().unwrap()
    };
    for (line, value, ttl_ms) in [
        ("del k", None, None),
        ("set k v", Some("v"), Some(0)),
        ("psetex k 5 v", Some("v"), Some(5)),
    ] {
        let edit = KeyEdit { change_tag: 1, value: value.map(Bytes::from), ttl_ms };
        let args = Vec::from_iter(line.split(' ').map(Bytes::from));
        let expected = events(args.clone(), crate::table::named(&args[0]).unwrap());
        assert!(!expected.is_empty());
        assert_eq!(events(edit.into_args(KEY), &EDIT_KEY), expected, "{line}");
    }
}

/// Decodes every row that the map holds, as an export does.
fn decode(memory: &mut Memory) -> Vec<Element> {
    let elements = memory.transact(|db| {
        let Some(value) = db.get_any(&KEY)? else { return Ok(Vec::new()) };
        let mut decoder = Decoder::new(value.kind, &Header::decode(value.bytes.clone()).unwrap())?;
        let mut elements = Vec::from_iter(decoder.first());
        for row in db.rows(&Collection::of(&KEY, value)?, Bytes::new()..vec![0xff].into(), false) {
            let (subkey, value) = row?;
            elements.extend(decoder.decode(subkey, value)?);
        }
        Ok(elements)
    });
    elements.unwrap()
}

fn pages(memory: &mut Memory, limit: usize, max_bytes: usize) -> Vec<Vec<Element>> {
    let (mut pages, mut cursor) = (Vec::new(), Bytes::new());
    while pages.is_empty() || !cursor.is_empty() {
        let page = memory.transact(|db| {
            let value = db.get_any(&KEY)?.unwrap();
            let header = Header::decode(value.bytes.clone()).unwrap();
            let of = Collection::of(&KEY, value)?;
            let rows = |subkeys| db.rows(&of, subkeys, false);
            Ok(read_page(of.kind, &header, rows, &cursor, (limit, max_bytes))?)
        });
        let (elements, next_cursor) = page.unwrap();
        assert!((1..=limit).contains(&elements.len()));
        cursor = next_cursor;
        pages.push(elements);
    }
    pages
}

fn append(memory: &mut Memory, elements: &[Element], is_replacing: bool) -> Result<(), String> {
    let batch = Batch {
        kind: elements[0].kind(),
        elements,
        is_replacing,
        expiry: None,
        has_lifetimes: false,
    };
    memory.transact(|db| load(db, &KEY, batch)).map_err(|failure| match failure {
        Failure::Command(text) => text,
        Failure::Abort(abort) => abort.to_string(),
    })
}

#[test]
fn every_type_is_rebuilt_exactly_from_its_elements() {
    let (mut variants, copy) = (HashSet::new(), &mut Memory::default());
    for (seed, (writes, reads)) in (0..300).zip(TYPES.iter().cycle()) {
        let (rng, original) = (&mut SmallRng::seed_from_u64(seed), &mut Memory::default());
        for step in 0..rng.random_range(1..80) {
            original.now_ms = 110 + step / 2;
            let line = String::from_iter(writes.choose(rng).unwrap().chars().map(|it| match it {
                '#' => rng.random_range(0..40).to_string(),
                '@' => ["g", "", "\0", "é"].choose(rng).unwrap().to_string(),
                _ => it.to_string(),
            }));
            run(original, &line);
        }
        let elements = decode(original);
        if elements.is_empty() {
            assert_eq!(run(original, "EXISTS k"), Reply::Integer(0), "seed {seed}");
            continue;
        }
        let pages = pages(original, rng.random_range(1..12), rng.random_range(0..2000));
        assert_eq!(pages.concat(), elements, "seed {seed}");
        for (at, page) in pages.iter().enumerate() {
            append(copy, page, at == 0).unwrap();
        }
        // Consumers and pending entries are in the order in which their groups were created.
        let sorted = |all: &[Element]| BTreeSet::from_iter(all.iter().map(|it| format!("{it:?}")));
        assert_eq!(sorted(&decode(copy)), sorted(&elements), "seed {seed}");
        for read in *reads {
            let expected = run(original, read);
            assert!(!matches!(expected, Reply::Error(_)), "{read}: {expected:?}");
            assert_eq!(run(copy, read), expected, "seed {seed}: {read}");
        }
        variants.extend(elements.iter().map(std::mem::discriminant));
    }
    assert_eq!(variants.len(), 9);
}

fn entry(ms: u64) -> Element {
    Element::Entry { id: StreamId { ms, sequence: 0 }, fields: vec![("f".into(), "v".into())] }
}

#[test]
fn the_pending_entries_of_a_deleted_consumer_are_left_out() {
    let memory = &mut Memory::default();
    append(memory, &Vec::from_iter((1..=2001).map(entry)), false).unwrap();
    for line in [
        "XGROUP CREATE k g 0",
        "XREADGROUP GROUP g kept COUNT 1 STREAMS k >",
        "XREADGROUP GROUP g deleted STREAMS k >",
        "XGROUP DELCONSUMER k g deleted",
        "XTRIM k MAXLEN 0",
    ] {
        run(memory, line);
    }
    let elements = decode(memory);
    assert!(matches!(&elements[..], [_, _, _, Element::Pending { id, .. }] if id.ms == 1));
    assert_eq!(pages(memory, 1, 0).concat(), elements);

    // Trimmed entries stay hidden when entries are loaded among them.
    append(memory, &[entry(3), entry(9)], false).unwrap();
    assert_eq!(decode(memory)[1..4], [entry(3), entry(9), elements[1].clone()]);
}

#[test]
fn an_invalid_batch_changes_nothing() {
    let memory = &mut Memory::default();
    append(memory, &[entry(5)], false).unwrap();
    let (before, zero, name) = (decode(memory), StreamId::default(), Bytes::from("n"));
    let state = Element::State { last_id: zero, max_deleted_id: zero, entries_added: 0 };
    let group = name.clone();
    let consumer = Element::Consumer { group, name, seen_at_ms: 0, active_at_ms: None };
    let no_fields = Element::Entry { id: StreamId { ms: 7, sequence: 0 }, fields: Vec::new() };
    for (bad, reason) in [
        (entry(6), "must be greater than 6-0"),
        (no_fields, "has no fields"),
        (state, "last id 0-0 is smaller than 6-0"),
        (consumer, "group 'n' must come before"),
        (Element::Item("i".into()), "a stream cannot hold an element of a list"),
    ] {
        assert!(append(memory, &[entry(6), bad], false).unwrap_err().contains(reason), "{reason}");
    }
    let nan = [Element::Scored { member: "m".into(), score: f64::NAN }];
    assert!(append(memory, &nan, false).unwrap_err().starts_with("WRONGTYPE"));
    assert!(append(memory, &nan, true).unwrap_err().contains("not a valid float"));
    assert_eq!(decode(memory), before);
}

#[test]
fn a_batch_sets_the_expiry_and_the_next_one_keeps_it() {
    let (memory, expiry) = (&mut Memory::default(), Some(Expiry::At(rdb_types::Deadline::at(500))));
    let batch = Batch {
        kind: Kind::Stream,
        elements: &[entry(1)],
        is_replacing: true,
        expiry,
        has_lifetimes: false,
    };
    memory.transact(|db| load(db, &KEY, batch)).unwrap();
    append(memory, &[entry(2)], false).unwrap();
    assert_eq!(run(memory, "XLEN k"), Reply::Integer(2));
    assert_eq!(run(memory, "PEXPIRETIME k"), Reply::Integer(500));
}
