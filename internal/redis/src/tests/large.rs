//! Tests commands on collections and namespaces that are too large to be read whole, and at their limits.

use crate::memory::Memory;
use crate::reply::Reply;
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

fn run(memory: &mut Memory, command: &str) -> Reply {
    memory.execute(&Vec::from_iter(command.split(' ').map(|it| Bytes::from(it.to_owned()))))
}

/// The strings of a reply, at any depth.
fn strings(reply: Reply) -> Vec<String> {
    match reply.for_protocol(false) {
        Reply::Bulk(bytes) => vec![String::from_utf8_lossy(&bytes).into_owned()],
        Reply::Array(items) => items.into_iter().flat_map(strings).collect(),
        other => panic!("{other:?} holds no strings"),
    }
}

fn assert_error(reply: Reply, part: &str) {
    assert!(matches!(&reply, Reply::Error(text) if text.contains(part)), "{reply:?}");
}

/// The set `s` of the numbers below `count`.
fn numbers(count: usize) -> Memory {
    let mut memory = Memory::default();
    let members = String::from_iter((0..count).map(|number| format!(" {number}")));
    assert_eq!(run(&mut memory, &format!("SADD s{members}")), count.into());
    memory
}

#[test]
fn a_scan_returns_each_lasting_member_once_while_the_set_grows_or_shrinks() {
    for seed in 0..12 {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let (memory, lasting) = (&mut numbers(600), [20, 300][seed as usize % 2]);
        let (mut cursor, mut seen, mut pages) = ("0".to_owned(), BTreeSet::new(), 0);
        while pages == 0 || cursor != "0" {
            let count = rng.random_range(1..20);
            let mut page = strings(run(memory, &format!("SSCAN s {cursor} COUNT {count}")));
            (cursor, pages) = (page.remove(0), pages + 1);
            assert!(page.len() <= 128);
            assert!(page.into_iter().all(|member| seen.insert(member)), "seed {seed}");
            for _ in 0..60 {
                run(memory, &format!("SREM s {}", rng.random_range(lasting..600)));
            }
            for _ in 0..seed % 3 * 4 {
                run(memory, &format!("SADD s x{}", rng.random::<u32>()));
            }
        }
        assert!(pages > 10 && (0..lasting).all(|it| seen.contains(&it.to_string())), "seed {seed}");
    }
}

#[test]
fn random_members_are_distinct_on_request_and_roughly_uniform() {
    for (size, count) in
        [(100, 1), (100, 30), (500, 1), (500, 20), (500, -20), (500, 200), (500, -900)]
    {
        let (memory, mut hits) = (&mut numbers(size), BTreeMap::<String, usize>::new());
        let wanted = i64::unsigned_abs(count) as usize;
        for _ in 0..60 * size / wanted {
            let chosen = strings(run(memory, &format!("SRANDMEMBER s {count}")));
            assert_eq!(chosen.len(), wanted);
            assert!(count < 0 || BTreeSet::from_iter(&chosen).len() == wanted);
            chosen.into_iter().for_each(|member| *hits.entry(member).or_default() += 1);
        }
        assert_eq!(hits.len(), size, "count {count}");
        assert!(hits.values().all(|hits| (4..240).contains(hits)), "count {count}: {hits:?}");
    }
}

#[test]
fn pops_return_every_member_once() {
    for count in [1, 7, 400, 2000] {
        let (memory, mut popped) = (&mut numbers(1500), Vec::new());
        while run(memory, "EXISTS s") == true.into() {
            popped.extend(strings(run(memory, &format!("SPOP s {count}"))));
            assert_eq!(run(memory, "SCARD s"), (1500 - popped.len()).into());
        }
        assert_eq!(BTreeSet::from_iter(popped).len(), 1500);
    }
}

#[test]
fn a_random_key_can_be_any_of_many() {
    let (memory, mut keys) = (&mut Memory::default(), BTreeSet::from(["user".to_owned()]));
    keys.extend((0..300).map(|number| format!("user:{number}")));
    keys.iter().for_each(|key| drop(run(memory, &format!("SET {key} 1"))));
    let seen = BTreeSet::from_iter((0..20_000).flat_map(|_| strings(run(memory, "RANDOMKEY"))));
    assert_eq!(seen, keys);
    let drain = "for\t_=1,301\tdo\tassert(redis.call('del',redis.call('randomkey'))==1)end";
    assert_eq!(run(memory, &format!("EVAL {drain} 0")), Reply::Nil);
    assert_eq!(run(memory, "RANDOMKEY"), Reply::Nil);
}

#[test]
fn input_past_a_limit_is_refused_and_changes_nothing() {
    let (memory, megabyte) = (&mut Memory::default(), "x".repeat(1 << 20));
    for field in 0..64 {
        assert_eq!(run(memory, &format!("HSET h {field} {megabyte}")), true.into());
    }
    run(memory, &format!("MSET a {megabyte} b {}", &megabyte[..65]));
    for (command, complaint) in [
        ("RENAME h b", "too large to copy or rename"),
        ("COPY h b REPLACE", "too large to copy or rename"),
        ("COPY a c DB 1", "cannot COPY with the DB option"),
        (&format!("HSET h new 1 big {megabyte}x"), "the limit is 1048576"),
        (&format!("SADD s new {megabyte}x"), "the limit is 1048576"),
        ("SETBIT b 8388608 1", "the limit is 1048576"),
        ("BITFIELD b SET u8 0 0 SET u8 4294967295 1", "the limit is 1048576"),
        ("LCS a b", "the limit of LCS"),
        ("HRANDFIELD h -9223372036854775807", "64 MiB"),
    ] {
        assert_error(run(memory, command), complaint);
    }
    assert_eq!(strings(run(memory, "KEYS *")), ["a", "b", "h"]);
    assert_eq!(run(memory, "HLEN h"), Reply::Integer(64));
    assert_eq!(strings(run(memory, "GET b")), [&megabyte[..65]]);
    let usage = run(memory, "MEMORY USAGE h");
    assert!(matches!(usage, Reply::Integer(bytes) if bytes >> 20 == 64), "{usage:?}");
}

#[test]
fn a_copy_leaves_out_trimmed_items() {
    let (memory, item) = (&mut Memory::default(), "x".repeat(1 << 19));
    for _ in 0..130 {
        run(memory, &format!("RPUSH l {item}"));
    }
    run(memory, "RPUSH l last");
    assert_error(run(memory, "RENAME l m"), "too large");
    assert_eq!(run(memory, "LTRIM l -1 -1"), Reply::ok());
    assert_eq!(run(memory, "RENAME l m"), Reply::ok());
    assert_eq!(strings(run(memory, "LRANGE m 0 -1")), ["last"]);
}

#[test]
fn a_million_ids_fit_in_a_reply() {
    let memory = &mut Memory::default();
    for first in (0..1_000_000).step_by(100_000) {
        run(
            memory,
            &format!(
                "SADD s{}",
                String::from_iter((first..first + 100_000).map(|id| format!(" {id:036}")))
            ),
        );
    }
    let members = strings(run(memory, "SMEMBERS s"));
    assert!(members.len() == 1_000_000 && members.is_sorted());
}

#[test]
fn a_scan_in_a_script_has_pages_and_sees_its_writes() {
    let memory = &mut Memory::default();
    run(memory, "MSET a 1 k1 1 k2 1 k3 1 k5 1 k6 1 k7 1 z 1");
    let script = "redis.call('DEL', 'k2') redis.call('MSET', 'k4', 1, 'k6', 2, 'k8', 1)
        local pages, page = {}, {'0'}
        repeat page = redis.call('SCAN', page[1], 'MATCH', 'k*', 'COUNT', 2) pages[#pages + 1] = table.concat(page[2])
        until page[1] == '0' return pages";
    assert_eq!(
        strings(memory.execute(&["EVAL", script, "0"].map(Bytes::from))),
        ["k1k3k4", "k5k6", "k7k8"]
    );
}

#[test]
fn a_scan_without_count_returns_all_matches_that_a_script_can_unpack() {
    let memory = &mut Memory::default();
    let mut eval =
        |script: &'static str| strings(memory.execute(&["EVAL", script, "0"].map(Bytes::from)));
    let script = "for i = 1, 9000 do redis.call('SET', 'k' .. i, 1) end return {}";
    assert!(eval(script).is_empty());
    let script =
        "local page = redis.call('SCAN', 0, 'MATCH', '*7') return {page[1], tostring(#page[2])}";
    assert_eq!(eval(script), ["0", "900"]);
    let script = "local counts, page = {}, {'0'}
        repeat page = redis.call('SCAN', page[1]) counts[#counts + 1] = tostring(redis.call('DEL', unpack(page[2])))
        until page[1] == '0' return counts";
    assert_eq!(eval(script), ["7900", "1100"]);
}

/// The order of `pairs` follows the hashes. If these keys all had the same, it would not depend on the letter.
#[test]
fn lua_hashes_every_byte_of_a_long_string() {
    let script = "local keys, order = {}, {}
        for i = 10, 99 do keys[string.rep('x', 994) .. ARGV[1] .. i .. 'xxx'] = i end
        for _, i in pairs(keys) do order[#order + 1] = i end return table.concat(order)";
    let order = |letter| {
        strings(Memory::default().execute(&["EVAL", script, "0", letter].map(Bytes::from)))
    };
    assert!(order("a") == order("a") && order("a") != order("b"));
}
