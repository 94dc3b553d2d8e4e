//! Wraps the test kit's workload so that it panics on failure.

use crate::cluster::Cluster;
use rdb_testkit::workload;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub use workload::WorkloadOptions;

/// Options for load that runs throughout a long test. The default pace would use up a core.
pub fn background() -> WorkloadOptions {
    WorkloadOptions { pace: Duration::from_millis(20), ..WorkloadOptions::default() }
}

pub struct Workload(workload::Workload);

pub struct History(Arc<workload::History>);

impl Workload {
    pub fn start(cluster: &Cluster, options: WorkloadOptions) -> Workload {
        Workload(workload::start(&cluster.endpoints(), options).unwrap())
    }

    pub async fn more(&self, count: usize) {
        self.0.more(count).await.unwrap();
    }

    pub async fn stop(self) -> History {
        History(self.0.stop().await.unwrap())
    }
}

impl History {
    pub async fn check(self, cluster: &Cluster) {
        self.check_at(&cluster.endpoints()).await;
    }

    pub async fn check_at(self, endpoints: &[String]) {
        let readers = workload::readers(endpoints, &self.0.options).unwrap();
        match self.0.check(&readers).await {
            Ok(summary) => println!("{summary}"),
            Err(error) => panic!("{error}"),
        }
    }

    pub fn acknowledged(&self) -> BTreeSet<String> {
        self.0.observed().unique.acknowledged.clone()
    }

    pub fn errors(&self) -> BTreeMap<String, u64> {
        self.0.errors()
    }

    pub fn outage(&self, fault: Instant) -> Duration {
        self.0.observed().acks.outage(fault).expect("writes resume")
    }

    pub fn longest_pause(&self) -> Duration {
        self.0.observed().acks.longest_pause()
    }
}
