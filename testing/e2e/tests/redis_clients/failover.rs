//! Kills and isolates the leader under the workloads of `failover.py` and `queues.js`.
//!
//! Invariant: `acknowledged <= counter <= acknowledged + unknown`, for both counters of
//! `failover.py`. `queues.js` checks its own invariants. `FAILOVER_ROUNDS=n` repeats the faults.

use super::workload::Workload;
use super::{NODE, PYTHON, Stores, Tool};
use rdb_e2e::cluster::{DATA, START};
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use serde::Deserialize;
use std::collections::BTreeMap;

const ALL: [usize; 3] = [0, 1, 2];
/// Shorter than the client's timeout, so that the client gets the isolated store's errors.
const SHORT_TIMEOUT: [&str; 2] = ["--request-timeout", "3s"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counters_and_locks_survive_a_leader_kill_and_a_partition() {
    let Some(python) = Tool::find(PYTHON) else {
        return;
    };
    let mut stores = Stores::start(&SHORT_TIMEOUT).await;
    let mut workload = Workload::start(&python, "failover.py", &stores.urls_from(0));
    inject_faults(&mut stores, &mut workload, "counter").await;

    for (key, outcomes) in workload.stop().await {
        let acknowledged: u64 = outcomes.iter().map(|it| it.acknowledged).sum();
        let unknown: u64 = outcomes.iter().map(|it| it.unknown).sum();
        let rejected: u64 = outcomes.iter().map(|it| it.rejected).sum();
        let summary =
            format!("{acknowledged} acknowledged, {unknown} unknown, {rejected} rejected");
        for port in &stores.ports {
            let reply = Resp::connect(port.addr()).await.call(&["GET", &key]).await;
            let value: u64 = reply.trim_matches('"').parse().expect(&reply);
            assert!(
                (acknowledged..=acknowledged + unknown).contains(&value),
                "{key} is {value}: {summary}"
            );
        }
        println!("{key}: {summary}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_queues_survive_a_leader_kill_and_a_partition() {
    let Some(node) = Tool::find(NODE) else {
        return;
    };
    let mut stores = Stores::start(&SHORT_TIMEOUT).await;
    let mut workload = Workload::start(&node, "queues.js", &stores.urls_from(0));
    inject_faults(&mut stores, &mut workload, "RPUSH").await;
    for (operation, outcomes) in workload.stop().await {
        println!("{operation}: {outcomes:?}");
    }
}

/// Kills the leader, then isolates the next one until it has rejected the operation `write`.
async fn inject_faults(stores: &mut Stores, workload: &mut Workload<Report>, write: &str) {
    let rounds: u32 = std::env::var("FAILOVER_ROUNDS").map_or(1, |it| it.parse().unwrap());
    let others = |store| Vec::from_iter(ALL.into_iter().filter(|it| *it != store));
    workload.progresses("at the start", &ALL).await;

    for _ in 0..rounds {
        let leader = stores.cluster.leader_of(DATA).await;
        stores.cluster.kill(leader);
        workload.progresses("after the kill", &others(leader)).await;
        stores.cluster.restart(leader).await;
        workload.progresses("after the restart", &ALL).await;

        let leader = stores.cluster.leader_of(DATA).await;
        let rejected = workload.report().await[write][leader].rejected;
        stores.cluster.mesh().isolate(leader);
        workload.progresses("in the partition", &others(leader)).await;
        eventually(START, "the isolated store rejects writes", async || {
            let now = workload.report().await[write][leader];
            ensure(now.rejected > rejected, format!("{now:?}"))
        })
        .await;
        stores.cluster.mesh().heal();
        workload.progresses("after the partition", &ALL).await;
    }
}

/// The operations that were sent to one store.
#[derive(Clone, Copy, Debug, Deserialize)]
struct Outcomes {
    acknowledged: u64,
    /// A connection error, a timeout or `-OUTCOMEUNKNOWN`.
    unknown: u64,
    /// Any other error, which promises that nothing was applied.
    rejected: u64,
}

/// The outcomes by operation and store.
type Report = BTreeMap<String, [Outcomes; 3]>;

impl Workload<Report> {
    /// Waits until each of these stores has acknowledged more operations of every kind.
    async fn progresses(&mut self, when: &str, stores: &[usize]) {
        let before = self.report().await;
        eventually(START, &format!("progress {when}"), async || {
            let now = self.report().await;
            // Up to two replies per store and kind were already in flight.
            let has_grown = |key: &String| {
                stores
                    .iter()
                    .all(|it| now[key][*it].acknowledged > before[key][*it].acknowledged + 2)
            };
            ensure(now.keys().all(has_grown), format!("{before:?}, then {now:?}"))
        })
        .await;
    }
}
