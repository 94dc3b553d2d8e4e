//! Measures how long writes are unavailable after the leader is killed.
//!
//! The timed write starts with the kill, so it cannot be answered by the old leader. Other callers
//! write through the same client throughout. The run fails if any of their writes fails or is lost.

use crate::NODES;
use crate::flaredb::{FlareDb, NAMESPACE};
use rdb_client::{ClientOptions, PutOptions, ReadOptions};
use rdb_testkit::Error;
use rdb_testkit::cluster::DATA;
use rdb_testkit::security;
use rdb_testkit::wait::ensure;
use rdb_testkit::workload::{Workload, WorkloadOptions, registers};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Callers that write while leaders die.
const WRITERS: usize = 4;
/// Between two writes of one of them: a load, but none that fills the machine.
const PAUSE: Duration = Duration::from_millis(5);
/// How long a write may take before it counts as failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a restarted store may take until it has what it missed.
const CATCH_UP: Duration = Duration::from_secs(60);
/// Between a store's return and the next kill; drawn, so that kills meet every phase of a heartbeat.
const CALM_MS: std::ops::Range<u64> = 1000..1500;

/// What a run found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failovers {
    /// From each kill to the acknowledgement of the write that began with it; sorted.
    times: Vec<Duration>,
    /// Writes of the other callers that were acknowledged. All are there.
    pub acknowledged: usize,
}

impl Failovers {
    /// The time that `share` of all (0 to 1) did not exceed: the nearest rank.
    fn quantile(&self, share: f64) -> Duration {
        let rank = (share * self.times.len() as f64).ceil() as usize;
        self.times[rank.clamp(1, self.times.len()) - 1]
    }
}

impl std::fmt::Display for Failovers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "failover over {} kills: median {} ms, p90 {} ms, worst {} ms; {} other writes acknowledged \
             meanwhile, none failed, none lost",
            self.times.len(),
            self.quantile(0.5).as_millis(),
            self.quantile(0.9).as_millis(),
            self.quantile(1.0).as_millis(),
            self.acknowledged
        )
    }
}

/// Starts three stores and kills whoever leads, `times` times (at least once). `progress` gets a line for
/// each. An error: it could not be measured, or a write failed or was lost.
pub async fn measure(
    program: &Path,
    times: u32,
    progress: impl Fn(String),
) -> Result<Failovers, Error> {
    let mut stores = FlareDb::start(program, true).await?;
    let cluster = &mut stores.cluster;
    cluster.timeout = CATCH_UP;
    let client = security::client(ClientOptions {
        request_timeout: WRITE_TIMEOUT,
        ..ClientOptions::new(cluster.endpoints())
    })?;
    let writer = registers::FlareDb::new(client.clone(), NAMESPACE);
    let options = WorkloadOptions {
        keys: 0,
        pace: PAUSE,
        ..WorkloadOptions::default()
    };
    let load = Workload::start(vec![writer.clone(); WRITERS], options);
    let mut took = Vec::new();
    for round in 1..=times {
        sleep(Duration::from_millis(rand::random_range(CALM_MS))).await;
        let (leader, key) = (cluster.leader_of(DATA).await?, format!("probe/{round}"));
        let began = Instant::now();
        cluster.kill(leader);
        client
            .put(NAMESPACE, key.clone(), "x", PutOptions::default())
            .await?;
        took.push(began.elapsed());
        progress(format!(
            "{round:>3}/{times}  store {} killed, next write acknowledged after {} ms",
            leader + 1,
            began.elapsed().as_millis()
        ));
        cluster.restart(leader).await?;
        let restarted = client.on_endpoint(leader);
        let probe = async || {
            let read = restarted.get(NAMESPACE, key.clone(), ReadOptions::stale());
            let found = read.await.map_err(|error| error.to_string())?.found;
            ensure(found, "it lacks the latest write")
        };
        cluster
            .wait_for(&NODES, "the restarted store catches up", probe)
            .await?;
        if !load.errors().is_empty() {
            break;
        }
    }
    let history = load.stop().await?;
    let errors = history.errors();
    ensure(errors.is_empty(), format!("writes failed: {errors:?}")).map_err(Error::Broken)?;
    history.check_unique(&[writer]).await?;
    took.sort();
    Ok(Failovers {
        times: took,
        acknowledged: history.observed().acks.count(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_the_ninetieth_of_a_hundred_and_the_worst() {
        let failovers = |count: u64| Failovers {
            times: (1..=count)
                .map(|n| Duration::from_millis(n * 100))
                .collect(),
            acknowledged: 7,
        };
        let text = failovers(20).to_string();
        assert!(
            text.contains("median 1000 ms, p90 1800 ms, worst 2000 ms"),
            "{text}"
        );
        let text = failovers(1).to_string();
        assert!(
            text.contains("median 100 ms, p90 100 ms, worst 100 ms"),
            "{text}"
        );
    }
}
