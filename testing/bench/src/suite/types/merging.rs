//! Measures the writes that merge in an eventual namespace: against `SET` there, and against peers.

use super::commands::spread;
use super::data::{Loader, TIMEOUT};
use super::{System, Testbed};
use crate::floor::{Bound, Floor};
use crate::record::Record;
use rdb_client::PolicyChange;
use rdb_testkit::Error;
use rdb_testkit::wait::eventually;
use rdb_types::{Atomics, Durability};

/// The eventual namespace, which is database 0 in this part.
pub(super) const NAMESPACE: &str = "merging";

/// Arguments of `valkey-benchmark`. There are `--keys` fields, hashes or counters.
const COMMANDS: [(&str, &str); 4] = [
    ("HSET, one hash", "HSET hot-hash __rand_int__ __rand_2nd____data__"),
    ("HSET, many hashes", "HSET hash:__rand_int__ field __rand_2nd____data__"),
    ("INCR, one key", "INCR hot-counter"),
    ("INCR, many keys", "INCR counter:__rand_int__"),
];
const SET: &str = "SET key:__rand_int__ __data__";
const BASELINE: &str = "FlareDB SET";

pub(super) async fn measure(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let Testbed { suite, driver, ours, .. } = testbed;
    create_namespace(testbed).await?;
    for (name, command) in COMMANDS {
        let workload = format!("eventual {name}, {} connections", driver.connections);
        for round in suite.rounds.each() {
            let runs = testbed.systems().map(|it| (it.servers.name.as_str(), it, command));
            for (label, System { servers, addrs }, command) in runs.chain([(BASELINE, ours, SET)]) {
                let args = format!("-r {} -- {command}", suite.keys);
                let measuring = spread(driver, addrs, &args);
                record.sample(round, &workload, label, servers, measuring).await?;
            }
        }
        let (name, bound) = (format!("rate of eventual {name} over SET"), Bound::AtLeast(0.5));
        record.floors.push(Floor::of_ratio(name, &record.samples, &workload, BASELINE, bound));
    }
    Ok(())
}

/// Creates the namespace with local atomics, and waits until every store accepts increments.
async fn create_namespace(testbed: &Testbed<'_>) -> Result<(), Error> {
    let stores = &testbed.stores;
    stores.eventual(NAMESPACE, Durability::Sync).await?;
    eventually(TIMEOUT, "the cluster accepts the policy", async || {
        stores
            .client
            .change_policies(NAMESPACE, PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .map_err(|error| error.to_string())
    })
    .await?;
    for addr in &testbed.ours.addrs {
        let loader = Loader::connect(*addr, testbed.suite.value_bytes).await?;
        eventually(TIMEOUT, "the store accepts increments", async || {
            loader.call::<i64>("INCR probe").await.map_err(|error| error.to_string())
        })
        .await?;
    }
    Ok(())
}
