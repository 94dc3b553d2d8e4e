//! Measures commands on one collection: against peers, against a large collection, and against `SET`.

use super::data::{Kind, Loader};
use super::{System, Testbed};
use crate::floor::{Bound, Floor};
use crate::host;
use crate::record::{Record, SETTLE_AFTER_PRELOAD};
use crate::resp::Driver;
use futures::future::try_join_all;
use rdb_load::Measurement;
use rdb_testkit::Error;
use std::net::SocketAddr;
use std::time::Instant;

const SMALL: u64 = 1000;

/// Arguments of `valkey-benchmark` that keep a collection's size constant, and change it on every write.
///
/// `SIZE` is the number of elements. `__rand_1st__` is the same number in both commands of a pair.
const COMMANDS: [(&str, &str); 8] = [
    ("RPUSH + LPOP", "-- RPUSH List:SIZE __data__ ; LPOP List:SIZE"),
    ("HSET", "-r SIZE -- HSET Hash:SIZE __rand_int__ __rand_2nd____data__"),
    ("HGET", "-r SIZE -- HGET Hash:SIZE __rand_int__"),
    ("SREM + SADD", "-r SIZE -- SREM Set:SIZE __rand_1st__ ; SADD Set:SIZE __rand_1st__"),
    ("SISMEMBER", "-r SIZE -- SISMEMBER Set:SIZE __rand_int__"),
    ("ZADD", "-r SIZE -- ZADD SortedSet:SIZE __rand_int__ __rand_1st__"),
    ("ZSCORE", "-r SIZE -- ZSCORE SortedSet:SIZE __rand_int__"),
    // Last, because it replaces the members. `ROUND` keeps the scores rising and the members new.
    (
        "ZADD + ZPOPMIN",
        "-r 1000000000 --sequential -- ZADD SortedSet:SIZE ROUND__rand_1st__ ROUND__rand_1st__ ; ZPOPMIN SortedSet:SIZE",
    ),
];

const STREAM_COMMANDS: [(&str, &str); 2] = [
    (
        "XADD + XREADGROUP",
        "-- XADD Stream MAXLEN SIZE * field __data__ ; XREADGROUP GROUP group worker COUNT 1 NOACK STREAMS Stream >",
    ),
    ("XRANGE of 10", "-- XRANGE Stream - + COUNT 10"),
];

/// A script that reads and writes one hash. It has no spaces, which separate arguments.
pub(super) const HOT_SCRIPT: &str = "-- EVAL redis.call('HSET',KEYS[1],'last',ARGV[1]);return(redis.call('HINCRBY',KEYS[1],'calls',1)) 1 hot-hash __data__";

pub(super) async fn against_peers(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    for system in testbed.systems() {
        let loader = fill(testbed, system, SMALL).await?;
        loader.call::<()>("XGROUP CREATE Stream group $ MKSTREAM").await?;
    }
    for (name, args) in COMMANDS.into_iter().chain(STREAM_COMMANDS) {
        let workload = format!("{name}, {} connections", testbed.driver.connections);
        for round in testbed.suite.rounds.each() {
            for System { servers, addrs } in testbed.systems() {
                let args = expand(args, SMALL, round);
                let measuring = testbed.driver.timed(addrs[0], &args);
                record.sample(round, &workload, &servers.name, servers, measuring).await?;
            }
        }
    }
    Ok(())
}

pub(super) async fn by_size(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let Testbed { suite, driver, ours, .. } = testbed;
    let large = suite.types.elements;
    let sizes = [(SMALL, format!("{SMALL} elements")), (large, format!("large, {large} elements"))];
    for (size, _) in &sizes {
        fill(testbed, ours, *size).await?;
    }
    for (name, args) in COMMANDS {
        let workload = format!("by size: {name}");
        for round in suite.rounds.each() {
            for (size, label) in &sizes {
                let args = expand(args, *size, round);
                let measuring = driver.timed(ours.addrs[0], &args);
                record.sample(round, &workload, label, &ours.servers, measuring).await?;
            }
        }
        let name = format!("cost of {name} on {large} elements over {SMALL}");
        let bound = Bound::AtMost(2.0);
        record.floors.push(Floor::of_ratio(name, &record.samples, &workload, &sizes[1].1, bound));
    }
    Ok(())
}

pub(super) async fn hot(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let Testbed { suite, driver, ours, .. } = testbed;
    let set = format!("-r {} -- SET key:__rand_int__ __data__", suite.keys);
    for (name, args) in [
        ("hot list, RPUSH", "-- RPUSH hot-list __data__"),
        ("hot list, LMOVE", "-- LMOVE hot-list hot-list LEFT RIGHT"),
        ("hot script", HOT_SCRIPT),
    ] {
        let workload = format!("{name}, 3 stores");
        for round in suite.rounds.each() {
            for (system, args) in [("FlareDB", args), ("FlareDB SET", &set)] {
                let measuring = spread(driver, &ours.addrs, args);
                record.sample(round, &workload, system, &ours.servers, measuring).await?;
            }
        }
        let (name, bound) = (format!("rate of {name} over strong SET"), Bound::AtLeast(0.5));
        record.floors.push(Floor::of_ratio(name, &record.samples, &workload, "FlareDB SET", bound));
    }
    Ok(())
}

/// Builds a collection of each kind with `size` elements.
async fn fill(testbed: &Testbed<'_>, system: &System, size: u64) -> Result<Loader, Error> {
    println!("{}: writing collections of {size} elements", system.servers.name);
    let began = Instant::now();
    let loader = Loader::connect(system.addrs[0], testbed.suite.value_bytes).await?;
    for kind in [Kind::List, Kind::Hash, Kind::Set, Kind::SortedSet] {
        loader.fill(kind, &format!("{kind:?}:{size}"), 0..size).await?;
    }
    host::wait_idle(&system.servers.pids, SETTLE_AFTER_PRELOAD.min(began.elapsed())).await;
    Ok(loader)
}

fn expand(args: &str, size: u64, round: u32) -> String {
    args.replace("SIZE", &size.to_string()).replace("ROUND", &round.to_string())
}

/// Divides the connections among `addrs`. The rates add up, and the latencies are those of the slowest address.
pub(super) async fn spread(
    driver: &Driver,
    addrs: &[SocketAddr],
    args: &str,
) -> Result<Measurement, Error> {
    let share = async |(index, addr): (usize, &SocketAddr)| {
        let connections = ((driver.connections + index) / addrs.len()).max(1);
        Driver { connections, ..driver.clone() }.timed(*addr, args).await
    };
    let mut total = Measurement::default();
    for share in try_join_all(addrs.iter().enumerate().map(share)).await? {
        total.operations += share.operations;
        total.per_second += share.per_second;
        total.p50_us = total.p50_us.max(share.p50_us);
        total.p99_us = total.p99_us.max(share.p99_us);
        total.max_us = total.max_us.max(share.max_us);
    }
    Ok(total)
}
