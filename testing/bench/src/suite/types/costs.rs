//! Measures costs that should not depend on how a command is sent, or on a collection's size or history.

use super::data::{Kind, Loader};
use super::{System, Testbed};
use crate::floor::{Bound, Floor, quotient};
use crate::host;
use crate::record::{Record, SETTLE_AFTER_PRELOAD};
use crate::resp::Driver;
use crate::summary::Line;
use rdb_client::{NamespaceOptions, Sharding};
use rdb_load::Measurement;
use rdb_proto::placement::EnablePlacementRequest;
use rdb_testkit::Error;
use std::time::Duration;

/// The round trip between the stores of [`distance`].
pub(super) const APART: Duration = Duration::from_millis(20);
const SHARDED: &str = "sharded";

pub(super) const CPU: (&str, Median) = ("CPU", |it| it.cpu_us_per_op);
const TIME: (&str, Median) = ("time", |it| it.p50_us);
type Median = fn(&Line) -> Option<f64>;

impl Testbed<'_> {
    /// Samples a pipeline on one connection to each system.
    pub(super) async fn repeat(
        &self,
        record: &mut Record,
        workload: &str,
        lines: &[String],
    ) -> Result<(), Error> {
        for round in self.suite.rounds.each() {
            for System { servers, addrs } in self.systems() {
                let loader = Loader::connect(addrs[0], 1).await?;
                let measuring = loader.repeat(lines, self.suite.rounds.duration());
                record.sample(round, workload, &servers.name, servers, measuring).await?;
            }
        }
        Ok(())
    }

    /// Compares two of FlareDB's workloads.
    pub(super) fn compare(
        &self,
        record: &mut Record,
        (what, median): (&str, Median),
        [one, other]: [&str; 2],
        most: f64,
    ) {
        let ratio = quotient(
            &record.samples,
            [one, other].map(|it| (it, &*self.ours.servers.name)),
            median,
        );
        record.floors.extend(ratio.map(|it| {
            Floor::new(format!("{what} of {one} over {other}"), it, "x", Bound::AtMost(most))
        }));
    }
}

fn mixed_pipeline() -> Vec<String> {
    (0..50).flat_map(|key| [format!("INCR {key}"), format!("EXPIRE {key} 1000")]).collect()
}

pub(super) async fn pipelines(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let Testbed { suite, stores, ours, .. } = testbed;
    let names = ["100 INCR and EXPIRE, pipelined", "100 INCR and EXPIRE in MULTI"];
    testbed.repeat(record, names[0], &mixed_pipeline()).await?;
    testbed
        .repeat(
            record,
            names[1],
            &[vec!["MULTI".to_owned()], mixed_pipeline(), vec!["EXEC".to_owned()]].concat(),
        )
        .await?;
    testbed.compare(record, CPU, names, 2.0);

    let names = ["100 pipelined HSET, 4 shards", "100 pipelined HSET"];
    let lines =
        Vec::from_iter((0..100).map(|at| format!("HSET hash:{:02} field value", at * 37 % 100)));
    testbed.repeat(record, names[1], &lines).await?;
    stores
        .client
        .enable_placement(EnablePlacementRequest { dry_run: false, default_replicas: None })
        .await?;
    let options = NamespaceOptions::default().with_sharding(Sharding::RANGES);
    stores.client.create_namespace(SHARDED, options).await?;
    for key in ["hash:25", "hash:50", "hash:75"] {
        while !stores.client.split_namespace(SHARDED, key).await?.is_finished {}
    }
    let loader = Loader::connect(ours.addrs[0], 1).await?;
    loader.call::<()>(&format!("SELECT {SHARDED}")).await?;
    for round in suite.rounds.each() {
        let measuring = loader.repeat(&lines, suite.rounds.duration());
        record.sample(round, names[0], &ours.servers.name, &ours.servers, measuring).await?;
    }
    testbed.compare(record, TIME, names, 2.0);
    Ok(())
}

pub(super) async fn ranks(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let sizes = [testbed.suite.types.elements, testbed.suite.types.elements / 100];
    for System { servers, addrs } in testbed.systems() {
        let loader = Loader::connect(addrs[0], 1).await?;
        for size in sizes {
            loader.fill(Kind::SortedSet, &format!("scores:{size}"), 0..size).await?;
            loader.fill(Kind::Hash, &format!("hash:{size}"), 0..size).await?;
            loader.call_each(&format!("HDEL hash:{size}"), 10..size, "").await?;
        }
        host::wait_idle(&servers.pids, SETTLE_AFTER_PRELOAD).await;
        // FlareDB builds an index after the first costly reads.
        for size in sizes {
            loader
                .repeat(
                    &[format!("ZCOUNT scores:{size} 0 {}", size / 2)],
                    testbed.suite.rounds.duration(),
                )
                .await?;
        }
    }
    for (name, line) in [
        ("ZREVRANK among", "ZREVRANK scores:SIZE MEMBER"),
        ("ZCOUNT of half of", "ZCOUNT scores:SIZE 0 HALF"),
        ("ZRANGE in the middle of", "ZRANGE scores:SIZE HALF HALF"),
        ("HGETALL of 10 left from", "HGETALL hash:SIZE"),
    ] {
        let names = sizes.map(|size| format!("{name} {size}"));
        for (size, name) in sizes.into_iter().zip(&names) {
            let line =
                line.replace("SIZE", &size.to_string()).replace("HALF", &(size / 2).to_string());
            testbed
                .repeat(record, name, &[line.replace("MEMBER", &format!("{:012}", size / 2))])
                .await?;
        }
        testbed.compare(record, CPU, [&names[0], &names[1]], 3.0);
    }
    Ok(())
}

pub(super) async fn strings(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let names = ["a script on 20000 similar strings", "a script on 20000 distinct strings"];
    // Lua 5.1 by itself hashes the last byte of these strings, and every seventh before it.
    for (name, id) in
        names.into_iter().zip(["('%027d%05d'):format(0,i)", "('%05d'):format(i):rep(7):sub(-32)"])
    {
        let script =
            format!("local t = {{}} for i = 1, 20000 do t[i] = ARGV[1] .. {id} .. '}}' end")
                .replace(' ', "\t");
        testbed.repeat(record, name, &[format!("EVAL {script} 0 {}", "x".repeat(170))]).await?;
    }
    testbed.compare(record, CPU, names, 2.0);
    Ok(())
}

/// No peer waits for its replicas, so distance does not affect them.
pub(super) async fn distance(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let (System { servers, addrs }, busy) = (&testbed.ours, &testbed.driver);
    let idle = &Driver { connections: 1, ..busy.clone() };
    let workloads = [
        ("distant GET at the idle leader", idle, 0, "-- GET key"),
        ("distant GET at a busy follower", busy, 1, "-- GET key"),
        ("distant SET", busy, 0, "-r 100000 -- SET key:__rand_int__ __data__"),
        ("distant HSET", busy, 0, "-r 100000 -- HSET hash:__rand_int__ field __data__"),
        ("distant HSET of one key", busy, 0, "-r 100000 -- HSET hash __rand_int__ __data__"),
    ];
    for round in testbed.suite.rounds.each() {
        for (name, driver, store, args) in workloads {
            record
                .sample(round, name, &servers.name, servers, driver.timed(addrs[store], args))
                .await?;
        }
    }
    testbed.compare(record, TIME, [workloads[1].0, workloads[0].0], 1.5);
    testbed.compare(record, TIME, [workloads[3].0, workloads[2].0], 1.15);
    testbed.compare(record, TIME, [workloads[4].0, workloads[3].0], 1.25);
    let (shared, load) =
        ("distant SET on a shared connection", Loader::connect(addrs[0], 1).await?);
    for round in testbed.suite.rounds.each() {
        // The callers start at different times, so they do not form one pipeline.
        let caller = async |number: u32| {
            tokio::time::sleep(APART * number / 8).await;
            load.repeat(&[format!("SET shared:{number} v")], testbed.suite.rounds.duration()).await
        };
        let measuring = async {
            let all = futures::future::try_join_all((0..8).map(caller)).await?;
            let (operations, per_second) = (
                all.iter().map(|it| it.operations).sum(),
                all.iter().map(|it| it.per_second).sum(),
            );
            Ok(Measurement { operations, per_second, ..all[0].clone() })
        };
        record.sample(round, shared, &servers.name, servers, measuring).await?;
    }
    testbed.compare(record, TIME, [shared, workloads[2].0], 1.25);
    testbed.repeat(record, "distant pipeline of 100 INCR and EXPIRE", &mixed_pipeline()).await
}
