//! Measures one caller that waits for each reply, and counts what each of its commands costs the stores.

use super::bullmq::{self, Queue};
use super::commands::HOT_SCRIPT;
use super::costs::CPU;
use super::{System, Testbed};
use crate::flaredb::{FlareDb, NAMESPACE};
use crate::host::SystemCalls;
use crate::record::Record;
use crate::resp::Driver;
use crate::valkey::SYNCED_VALKEY;
use rdb_client::PolicyChange;
use rdb_testkit::Error;
use rdb_types::Reads;

const GET: &str = "-- GET key";
const SET: &str = "-r 100000 -- SET key:__rand_int__ __data__";
const SPACED_SET: &str = "--rps 100 -r 100000 -- SET key:__rand_int__ __data__";
const HSET: &str = "-r 1000 -- HSET hash __rand_int__ __rand_2nd____data__";

/// A name, the arguments of `valkey-benchmark`, and the target for the CPU time relative to Valkey's.
type Workload = (&'static str, &'static str, Option<f64>);
const ONE_STORE: &[Workload] = &[("GET", GET, Some(3.3)), ("HSET", HSET, Some(5.0))];
const THREE_STORES: &[Workload] = &[
    ("GET", GET, Some(12.0)),
    ("SET", SET, Some(10.0)),
    ("HSET", HSET, Some(13.0)),
    ("script", HOT_SCRIPT, Some(12.0)),
    ("SET at 100 a second", SPACED_SET, None),
];

/// The part runs on one store first, and then on three.
pub(super) async fn measure(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    let stores = testbed.stores.cluster.len();
    let name = |workload: &str, stores: usize| match stores {
        1 => format!("one caller's {workload}, 1 store"),
        _ => format!("one caller's {workload}, {stores} stores"),
    };
    let driver = Driver { connections: 1, ..testbed.driver.clone() };
    for System { addrs, .. } in testbed.systems() {
        driver.counted(addrs[0], 1, "-- SET key __data__").await?;
    }
    for (workload, args, most) in if stores == 1 { ONE_STORE } else { THREE_STORES } {
        let workload = name(workload, stores);
        for round in testbed.suite.rounds.each() {
            for System { servers, addrs } in testbed.systems() {
                let measuring = driver.timed(addrs[0], args);
                record.sample(round, &workload, &servers.name, servers, measuring).await?;
            }
        }
        most.iter()
            .for_each(|most| testbed.limit_cpu(record, &workload, SYNCED_VALKEY.name, *most));
        let clusters = [&testbed.stores].into_iter().chain(&testbed.baselines);
        for (cluster, system) in clusters.zip(testbed.systems()) {
            let counts = count(cluster, system, &driver, args).await?;
            record.notes.push(format!("{workload}, {}: {counts}", system.servers.name));
        }
    }
    let (queue, most) = if stores == 1 { (Queue::Backlog, 3.5) } else { (Queue::Short, 6.0) };
    if let Some(workload) = bullmq::measure(testbed, record, queue).await? {
        testbed.limit_cpu(record, &workload, SYNCED_VALKEY.name, most);
    }
    if stores == 1 {
        return Ok(());
    }
    let lines = Vec::from_iter((0..1600).map(|at| format!("HINCRBY small:{at} field 1")));
    testbed.repeat(record, "1600 pipelined HINCRBY of different hashes", &lines).await?;

    let (System { servers, addrs }, workload) = (&testbed.ours, name("GET with a lease", stores));
    testbed
        .stores
        .client
        .change_policies(NAMESPACE, PolicyChange::default().with_reads(Reads::Lease))
        .await?;
    for round in testbed.suite.rounds.each() {
        record
            .sample(round, &workload, &servers.name, servers, driver.timed(addrs[0], GET))
            .await?;
    }
    testbed.compare(record, CPU, [&workload, &name("GET", 1)], 1.3);
    let counts = count(&testbed.stores, &testbed.ours, &driver, GET).await?;
    record.notes.push(format!("{workload}, {}: {counts}", servers.name));
    Ok(())
}

/// Runs a workload once more, because counting slows it down. It leaves out what a build or a machine cannot count.
async fn count(
    cluster: &FlareDb,
    system: &System,
    driver: &Driver,
    args: &str,
) -> Result<String, Error> {
    let totals = async || {
        let samples = cluster.metrics().await?;
        let sum = |name| samples.iter().filter(|it| it.is(name)).map(|it| it.number).sum::<f64>();
        Ok::<_, Error>(["flaredb_peer_requests_total", "flaredb_task_polls_total"].map(sum))
    };
    let (calls, before) = (SystemCalls::start(&system.servers.pids).await, totals().await?);
    let operations = driver.timed(system.addrs[0], args).await?.operations as f64;
    let after = totals().await?;
    let calls = futures::future::OptionFuture::from(calls.map(SystemCalls::finish)).await;
    let counts = [
        (after[0] - before[0], "requests between stores"),
        (after[1] - before[1], "task polls"),
        (calls.flatten().unwrap_or(0) as f64, "system calls"),
    ];
    let counted = counts.into_iter().filter(|(count, _)| *count > 0.0);
    let counted = counted.map(|(count, what)| format!("{:.1} {what}", count / operations));
    Ok(format!("each takes {}", Vec::from_iter(counted).join(", ")))
}
