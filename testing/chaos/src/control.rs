//! Validates the harness with the workload and checkers of a normal run.
//!
//! A healthy three-node etcd must pass. FlareDB clients that treat stale reads as linearizable must
//! fail while a follower is partitioned. So must bank transfers that are not atomic, not isolated or applied twice.

use crate::etcd::EtcdRegisters;
use crate::run::load_options;
use crate::testbed::{STORES, Testbed, TestbedOptions};
use rdb_bench::etcd::Etcd;
use rdb_check::{Verdict, check_linearizable};
use rdb_client::{Consistency, TxnRequest};
use rdb_testkit::Error;
use rdb_testkit::cluster::DATA;
use rdb_testkit::process::find_on_path;
use rdb_testkit::workload::transfers::{Rewrite, Transfers};
use rdb_testkit::workload::{self, Workload, WorkloadOptions};
use std::time::Duration;

/// The minimum number of writes in a control run.
const WRITES: usize = 600;
/// The minimum number of reads at the isolated store.
const READS_WHILE_ISOLATED: usize = 6;

fn options(seed: u64) -> WorkloadOptions {
    WorkloadOptions { keys: 5, ..load_options(seed) }
}

/// Checks that a healthy etcd passes. Returns `None` if etcd is not installed.
///
/// # Errors
/// etcd does not start, or its history fails a check.
pub async fn healthy_etcd(seed: u64) -> Result<Option<String>, Error> {
    let Some(program) = find_on_path("etcd") else {
        return Ok(None);
    };
    let harness = |error| Error::because("etcd", error);
    let started = Etcd::start(&program).await.map_err(harness)?;
    let nodes = started.caller_at_each_node().await.map_err(harness)?;
    let nodes: Vec<EtcdRegisters> = nodes.into_iter().map(EtcdRegisters).collect();
    let options = options(seed);
    let clients =
        (0..options.clients + options.pinned).map(|number| nodes[number % nodes.len()].clone());
    let load = Workload::start(clients.collect(), options);
    load.more(WRITES).await?;
    Ok(Some(load.stop().await?.check(&nodes).await?))
}

/// Checks that the checker catches stale reads posing as linearizable while a follower is isolated.
///
/// # Errors
/// The stale reads are not caught, so the harness proves nothing.
pub async fn stale_reads(seed: u64, cluster: &TestbedOptions) -> Result<String, Error> {
    let cluster = Testbed::start(cluster).await?;
    let options = WorkloadOptions {
        // A write at the isolated store blocks for this long, and delays its client's next read.
        timeout: Duration::from_secs(2),
        ..options(seed)
    };
    let clients = workload::clients(&cluster.endpoints(), &options)?;
    let broken = clients.into_iter().map(|client| client.with_reads(Consistency::Stale));
    // The pinned clients come last, one per store.
    let roaming = options.clients as u64;
    let load = Workload::start(broken.collect(), options);
    load.more(WRITES / 4).await?;
    let leader = cluster.leader_of(DATA).await?;
    let follower = (leader + 1) % STORES;
    cluster.isolate(follower)?;
    load.more(WRITES / 2).await?;
    // The follower's client may have been blocked in writes while the others finished theirs, so wait for its reads.
    // Most of them hit a key written since the partition, but a newly rotated key may be unwritten.
    let at_follower = roaming + follower as u64;
    load.more_reads_of(at_follower, READS_WHILE_ISOLATED).await?;
    cluster.heal()?;
    load.more(WRITES / 4).await?;
    let calls = load.stop().await?.calls()?;
    let count = calls.len();
    let verdict = tokio::task::spawn_blocking(move || check_linearizable(&calls)).await;
    match verdict.map_err(|error| Error::because("the checker failed", error))? {
        Verdict::NotLinearizable(explanation) => {
            Ok(format!("{count} calls: not linearizable: {explanation}"))
        }
        verdict => Err(Error::Broken(format!(
            "a client that treats stale reads as linearizable was not caught in {count} calls: \
             {verdict}; the harness proves nothing"
        ))),
    }
}

/// Checks that each bug injected into the bank's transfers is caught.
///
/// # Errors
/// A bug is not caught.
pub async fn broken_transfers(seed: u64, cluster: &TestbedOptions) -> Result<String, Error> {
    let bugs: [(&str, Rewrite); 3] = [
        ("split", |mut transfer| {
            let credit = TxnRequest::of(transfer.success.pop());
            vec![transfer, credit]
        }),
        ("uncompared", |transfer| vec![TxnRequest::of(transfer.success)]),
        ("repeated", |transfer| vec![transfer.clone(), transfer]),
    ];
    let (cluster, mut caught) = (Testbed::start(cluster).await?, Vec::new());
    for (bug, rewrite) in bugs {
        let bank = Transfers::with_bug(&cluster.endpoints(), bug, seed, rewrite)?;
        bank.more(WRITES).await?;
        match bank.stop().await {
            Err(violation) => caught.push(format!("{bug}: {violation}")),
            Ok(summary) => {
                return Err(Error::Broken(format!("{bug} transfers were not caught: {summary}")));
            }
        }
    }
    Ok(caught.join("; "))
}
