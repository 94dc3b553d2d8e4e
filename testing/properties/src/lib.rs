//! Properties that FlareDB's parsers have for every input.
//!
//! Each function panics if its property is violated, and returns whether the parser accepted the input. `testing/fuzz`
//! calls them with coverage guidance, and `tests/seeded.rs` with random words from `tokens/`.

// The included files have unit tests that need their own crates, and `cargo test --lib` ignores `test = false`.
#![cfg(not(test))]
#![allow(clippy::unwrap_used, reason = "a violated property panics")]

// The CSV reader's source refers to this crate by that name.
extern crate self as rdb_status;

#[path = "../../../internal/redis/src/script/pattern.rs"]
mod pattern;
mod records;

use bytes::{Buf, Bytes, BytesMut};
use pattern::Search;
use rdb_redis::dump::{FileReader, Item, Payload, Version};
use rdb_redis::memory::Memory;
use rdb_redis::output::Output;
use rdb_redis::parse::{self, Args, Invalid, Parser};
use rdb_redis::reply::Reply;
use rdb_types::collection::{Header, PREFIX, parse_row_key, row_key};
use rdb_types::sketch::Sketch;
use records::{Record, text};
use std::cell::{Cell, RefCell};

/// Splits an input at its first `N - 1` tildes. Missing parts are empty.
fn parts<const N: usize>(input: &[u8]) -> [&[u8]; N] {
    let mut parts = input.splitn(N, |byte| *byte == b'~');
    std::array::from_fn(|_| parts.next().unwrap_or_default())
}

/// Requests parse the same in any pieces, stay within the size limit, and parse back from their encoding as arrays.
pub fn resp(input: &[u8]) -> bool {
    const MAX_BYTES: usize = 512;
    fn read<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> (Vec<Args>, Option<Invalid>) {
        let (mut parser, mut buffer, mut commands) =
            (Parser::default(), BytesMut::new(), Vec::new());
        for piece in pieces {
            buffer.extend_from_slice(piece);
            while let Some(next) = parser.next(&mut buffer, MAX_BYTES).transpose() {
                match next {
                    Ok(args) => commands.push(args),
                    Err(invalid) => return (commands, Some(invalid)),
                }
            }
            assert!(parser.buffered_bytes() <= MAX_BYTES && buffer.len() <= MAX_BYTES + 32);
        }
        (commands, None)
    }
    let whole = read([input].into_iter());
    assert_eq!(read(input.chunks(1)), whole);
    assert_eq!(read(input.chunks(7)), whole);
    for args in &whole.0 {
        assert!(!args.is_empty() && parse::size(args) <= MAX_BYTES);
        let mut output = Output::default();
        Reply::bulks(args.clone()).encode(false, &mut output);
        let encoded = output.copy_to_bytes(output.remaining());
        assert_eq!(read([&encoded[..]].into_iter()), (vec![args.clone()], None));
    }
    !whole.0.is_empty()
}

/// For `PATTERN~TEXT`, the matcher that enforces the time limit finds what Lua's own finds, so it bounds the same search.
pub fn lua_pattern(input: &[u8]) -> bool {
    thread_local!(static LUA: mlua::Lua = mlua::Lua::new());
    let [pattern, text] = parts(input);
    let start = input.len() as i64 % 5 - 2;
    let searches = [
        (Search::Plain { start }, "local a, b = s:find(p, i, true) return a and 1 or 0, a, b"),
        (Search::Find { start }, "local a, b = s:find(p, i) return a and 1 or 0, a, b"),
        (Search::Match { start }, "return s:match(p, i) and 1 or 0"),
        (Search::Gmatch, "local n = 0 for _ in s:gmatch(p) do n = n + 1 end return n"),
        (Search::Gsub { most: 5 }, "return (select(2, s:gsub(p, '', 5)))"),
    ];
    let mut has_matched = false;
    for (search, code) in searches {
        let checks = Cell::new(0);
        let check = || match checks.replace(checks.get() + 1) {
            ..10 => Ok(()),
            _ => Err(mlua::Error::runtime("out of time")),
        };
        let Ok(ours) = pattern::try_match(text, pattern, search, &check) else { continue };
        let theirs = LUA.with(|lua| {
            let args = (lua.create_string(text)?, lua.create_string(pattern)?, start);
            lua.load(format!("local s, p, i = ... {code}"))
                .call::<(usize, Option<usize>, Option<usize>)>(args)
        });
        // Lua rejects a malformed pattern.
        let Ok((count, first, last)) = theirs else { continue };
        assert_eq!(ours.count, count, "{code}");
        if let Some((first, last)) = first.zip(last) {
            assert_eq!(ours.last, first - 1..last, "{code}");
        }
        has_matched |= count > 0 && !pattern.is_empty();
    }
    has_matched
}

/// Whatever `cmsgpack`, `struct` or `cjson` decodes survives a round trip, and any other input raises a string.
/// `struct` reads the input as `FORMAT~DATA`.
pub fn lua_codecs(input: &[u8]) -> bool {
    thread_local!(static MEMORY: RefCell<Memory> = RefCell::default());
    let [format, data] = parts(input);
    let args = [b"EVAL", &include_bytes!("codecs.lua")[..], b"0", input, format, data];
    match MEMORY.with_borrow_mut(|memory| memory.execute(&args.map(Bytes::copy_from_slice))) {
        Reply::Integer(decoded) => decoded > 0,
        other => panic!("{other:?}"),
    }
}

/// For `OWNER~SUBKEY~OWNER~SUBKEY`, row keys sort like those pairs and parse back, and no other key parses.
pub fn element_keys(input: &[u8]) -> bool {
    let [owner, subkey, other_owner, other_subkey] = parts(input);
    let (key, other) = (row_key(owner, subkey), row_key(other_owner, other_subkey));
    assert_eq!(key.cmp(&other), (owner, subkey).cmp(&(other_owner, other_subkey)));
    assert_eq!(other.starts_with(&row_key(owner, &[])), owner == other_owner);
    assert_eq!(parse_row_key(&key), Some((owner.to_vec().into(), subkey.to_vec().into())));
    if let Some(header) = Header::decode(Bytes::copy_from_slice(input)) {
        assert_eq!(header.encode(), input);
    }
    let raw = Bytes::from([PREFIX, input].concat());
    parse_row_key(&raw).inspect(|(owner, subkey)| assert_eq!(row_key(owner, subkey), raw)).is_some()
}

/// The records of a CSV file have increasing line numbers. They, and the record `KEY~VALUE`, survive export and import.
pub fn csv(input: &[u8]) -> bool {
    let rows = records::csv::Reader::new(input).into_iter().flatten().map_while(Result::ok);
    let (lines, mut given): (Vec<u64>, Vec<Record>) = rows.unzip();
    assert!(lines.is_sorted_by(|a, b| a < b), "{lines:?}");
    let [key, value] = parts(input).map(Bytes::copy_from_slice);
    given.push(Record { key, value, ..Record::default() });
    // A store has no empty key, and an export stops at the year 9999.
    given.retain(|record| !record.key.is_empty() && record.expires_at_ms <= text::LATEST_MS);
    let file = [records::csv::HEADER, &records::csv::encode(&given).unwrap()].concat();
    let reader = records::csv::Reader::new(&file[..]).unwrap();
    assert!(reader.notes.is_empty(), "{:?}", reader.notes);
    assert_eq!(Vec::from_iter(reader.map(|parsed| parsed.unwrap().1)), given);
    !lines.is_empty()
}

/// A sketch that decodes can be counted and changed, and keeps its registers in its own encoding.
pub fn sketch(input: &[u8]) -> bool {
    let sparse = [&b"HYLL\x01"[..], &[0; 11], input].concat();
    let dense =
        [&b"HYLL"[..], &[0; 12], &Vec::from_iter(input.iter().copied().cycle().take(12 << 10))]
            .concat();
    // Most inputs are sparse, which is the form with lengths in it.
    let value =
        if input.starts_with(b"~~") { &dense } else { input.strip_prefix(b"~").unwrap_or(&sparse) };
    let Some(mut sketch) = Sketch::decode(value) else { return false };
    sketch.add(input);
    let mut copy = Sketch::decode(&sketch.encode()).unwrap();
    assert!(!copy.add(input) && copy.count() == sketch.count());
    sketch.merge(&copy);
    assert_eq!(sketch, copy);
    true
}

/// Any RDB file ends or fails. A payload that `RESTORE` accepts can be read, and its `DUMP` restores to the same value.
pub fn dump(input: &[u8]) -> bool {
    let file = [b"REDIS0017", input].concat();
    let mut reader = FileReader::new(&file[..], 1 << 16).unwrap();
    while let Ok(Some(item)) = reader.item() {
        if matches!(item, Item::Key { .. }) && reader.value(&mut |_| Ok(())).is_err() {
            break;
        }
    }
    let restored = |payload: Bytes| {
        let mut memory = Memory::default();
        (memory.execute(&["restore".into(), "k".into(), "0".into(), payload]) == Reply::ok())
            .then_some(())?;
        let mut run =
            |line: &'static str| memory.execute(&Vec::from_iter(line.split(' ').map(Bytes::from)));
        let Reply::Bulk(payload) = run("dump k") else { return None };
        let _ = [
            "xinfo stream k full",
            "xadd k * a b",
            "xreadgroup group g c streams k >",
            "xautoclaim k g c 0 0",
            "httl k fields 1 a",
        ]
        .map(run);
        Some(payload)
    };
    let dumps =
        [Version(15), Version::VALKEY_9].map(|it| restored(Payload::seal(input.to_vec(), it)));
    dumps.iter().flatten().for_each(|it| assert_eq!(restored(it.clone()).as_ref(), Some(it)));
    dumps.iter().any(Option::is_some)
}
