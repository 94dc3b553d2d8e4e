//! Measures the CPU time of reading small collections whole, and of writing and reading many rows.

use super::data::{Kind, Loader, with_members};
use super::{System, Testbed};
use crate::record::Record;
use crate::valkey::SINGLE_KVROCKS;
use rdb_testkit::Error;

pub(super) async fn measure(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let rows = testbed.suite.types.elements.min(1_000_000) / 50;
    for System { addrs, .. } in testbed.systems() {
        let loader = Loader::connect(addrs[0], testbed.suite.value_bytes).await?;
        for number in 0..100 {
            loader.fill(Kind::Hash, &format!("hash:{number}"), 0..10).await?;
            loader.fill(Kind::List, &format!("list:{number}"), 0..10).await?;
        }
        loader.fill(Kind::Set, "members", 0..rows).await?;
    }
    for (name, line) in [("HGETALL", "HGETALL hash:KEY"), ("LRANGE", "LRANGE list:KEY 0 -1")] {
        let lines = Vec::from_iter((0..100).map(|at| line.replace("KEY", &at.to_string())));
        testbed.repeat(record, &format!("100 pipelined {name} of 10"), &lines).await?;
    }
    let workload = format!("SMEMBERS of {rows}");
    testbed.repeat(record, &workload, &["SMEMBERS members".to_owned()]).await?;
    testbed.limit_cpu(record, &workload, SINGLE_KVROCKS.name, 2.0);

    for (command, suffix, most) in [("SADD", "", 1.5), ("HSET", " value", 1.7)] {
        let workload = format!("{command} of {rows} into a new key");
        for round in testbed.suite.rounds.each() {
            let line =
                |at| with_members(&format!("{command} {command}:{round}:{at}"), 0..rows, suffix);
            let lines = Vec::from_iter((0..5).map(line));
            for System { servers, addrs } in testbed.systems() {
                let loader = Loader::connect(addrs[0], 1).await?;
                let measuring = loader.each_once(&lines);
                record.sample(round, &workload, &servers.name, servers, measuring).await?;
            }
        }
        testbed.limit_cpu(record, &workload, SINGLE_KVROCKS.name, most);
    }
    Ok(())
}
