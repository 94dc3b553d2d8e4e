//! Observes how an isolated store handles writes, linearizable reads and stale reads, and whether the
//! majority stays available.

use super::cluster::Cluster;
use super::load::NAMESPACE;
use crate::exit::Error;
use rdb_client::{Client, ClientError, Outcome, PutOptions, ReadOptions};
use rdb_types::{Reason, StoreId};
use rdb_workload::workload::History;
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::{sleep, sleep_until};

/// A key that only this module writes.
const MARKER: &str = "marker";
const BEFORE: &str = "before the partition";
const AFTER: &str = "after the partition";

/// The pause between two probes of the same kind.
const PAUSE: Duration = Duration::from_millis(100);

/// The observations during the partition.
#[derive(Debug)]
pub(super) struct Isolated {
    /// The first NO_QUORUM to a write that was sent after the partition.
    pub(super) rejection: Option<Rejection>,
    /// Writes that the store acknowledged while isolated.
    pub(super) wrote_alone: u64,
    /// The time from the partition until the majority acknowledged a write, or the error.
    pub(super) others_wrote_after: Result<Duration, String>,
    /// Linearizable reads that the isolated store rejected.
    pub(super) reads_rejected: u64,
    /// Linearizable reads that returned an overwritten value.
    pub(super) reads_outdated: u64,
    /// The successful stale reads.
    pub(super) stale_reads: Vec<StaleRead>,
    /// The error of a failed stale read.
    pub(super) stale_failed: Option<String>,
}

/// A write that was rejected with NO_QUORUM.
#[derive(Debug)]
pub(super) struct Rejection {
    /// The time since the partition began.
    pub(super) after: Duration,
    /// The latency of the call.
    pub(super) took: Duration,
    pub(super) reached: String,
    pub(super) needed: String,
    pub(super) outcome: Outcome,
}

/// A stale read at the isolated store.
#[derive(Debug, Clone, Copy)]
pub(super) struct StaleRead {
    /// A lower bound on the time since the returned value was overwritten. Zero if it was current.
    pub(super) age: Duration,
    /// The staleness bound in the receipt.
    pub(super) bound: Duration,
}

/// Isolates `store` and observes it for at least `how_long`. Does not heal the partition.
pub(super) async fn observe(
    cluster: &Cluster,
    history: &History,
    store: StoreId,
    how_long: Duration,
) -> Result<Isolated, Error> {
    let others: Vec<StoreId> = cluster.ids().into_iter().filter(|&other| other != store).collect();
    let there = cluster.probe(store)?;
    let elsewhere = cluster.client_of(&others)?;
    elsewhere.put(NAMESPACE, MARKER, BEFORE, PutOptions::default()).await?;
    // A linearizable read ensures that the store has the marker.
    there.get(NAMESPACE, MARKER, ReadOptions::linearizable()).await?;

    cluster.isolate(store);
    let partitioned_at = Instant::now();
    let until = partitioned_at + how_long;
    let reads = async {
        let written = elsewhere.put(NAMESPACE, MARKER, AFTER, PutOptions::default()).await;
        let overwritten = Instant::now();
        if let Err(error) = written {
            // The marker was not overwritten, so reads could not reveal staleness.
            return (Err(error.to_string()), (0, 0), (Vec::new(), None));
        }
        let (fresh, stale) =
            tokio::join!(read_fresh(&there, until), read_stale(&there, overwritten, until));
        (Ok(overwritten - partitioned_at), fresh, stale)
    };
    let ((rejection, wrote_alone), (others_wrote_after, fresh, stale)) =
        tokio::join!(write_alone(history, &there, partitioned_at), reads);
    sleep_until(until).await;
    let ((reads_rejected, reads_outdated), (stale_reads, stale_failed)) = (fresh, stale);
    Ok(Isolated {
        rejection,
        wrote_alone,
        others_wrote_after,
        reads_rejected,
        reads_outdated,
        stale_reads,
        stale_failed,
    })
}

/// Writes until the store returns NO_QUORUM. The writes are recorded as unique keys of the workload.
async fn write_alone(
    history: &History,
    there: &Client,
    partitioned_at: Instant,
) -> (Option<Rejection>, u64) {
    let mut acknowledged = 0;
    for number in 0u64.. {
        let began = Instant::now();
        let key = format!("{}isolated/{number:06}", history.options.unique_prefix());
        let result = there.put(NAMESPACE, key.clone(), "x", PutOptions::default()).await;
        let outcome = match &result {
            Ok(_) => rdb_check::Outcome::Done,
            Err(error) if error.outcome == Outcome::Unknown => rdb_check::Outcome::Unknown,
            Err(_) => rdb_check::Outcome::NotApplied,
        };
        history.observed().unique.record(key, outcome);
        match result {
            Ok(_) => acknowledged += 1,
            Err(error) if error.reason == Some(Reason::NoQuorum) => {
                let metadata =
                    |name| error.metadata.get(name).cloned().unwrap_or_else(|| "?".to_owned());
                let (reached, needed) = (metadata("reached"), metadata("needed"));
                let rejection = Rejection {
                    after: partitioned_at.elapsed(),
                    took: began.elapsed(),
                    reached,
                    needed,
                    outcome: error.outcome,
                };
                return (Some(rejection), acknowledged);
            }
            Err(error) => tracing::debug!(%error, "not yet NO_QUORUM"),
        }
        if partitioned_at.elapsed() > Duration::from_secs(15) {
            break;
        }
        sleep(PAUSE).await;
    }
    (None, acknowledged)
}

/// Issues linearizable reads after the marker was overwritten elsewhere. Returns how many were rejected, and how many
/// returned the old value.
async fn read_fresh(there: &Client, until: Instant) -> (u64, u64) {
    let (mut rejected, mut outdated) = (0, 0);
    // Read at least once, even after the deadline.
    loop {
        match there.get(NAMESPACE, MARKER, ReadOptions::linearizable()).await {
            Ok(answer) if answer.value != AFTER.as_bytes() => outdated += 1,
            Ok(_) => {}
            Err(_) => rejected += 1,
        }
        if Instant::now() > until {
            return (rejected, outdated);
        }
        sleep(PAUSE).await;
    }
}

/// Issues stale reads and records the age of each.
async fn read_stale(
    there: &Client,
    overwritten: Instant,
    until: Instant,
) -> (Vec<StaleRead>, Option<String>) {
    let mut reads = Vec::new();
    loop {
        let age = overwritten.elapsed();
        match read_once(there, age).await {
            Ok(read) => reads.push(read),
            Err(error) => return (reads, Some(error.to_string())),
        }
        if Instant::now() > until {
            return (reads, None);
        }
        sleep(PAUSE).await;
    }
}

async fn read_once(there: &Client, age: Duration) -> Result<StaleRead, ClientError> {
    let answer = there.get(NAMESPACE, MARKER, ReadOptions::stale()).await?;
    let bound =
        Duration::from_millis(answer.receipt.map_or(0, |receipt| receipt.staleness_bound_ms));
    let is_current = answer.value == AFTER.as_bytes();
    Ok(StaleRead { age: if is_current { Duration::ZERO } else { age }, bound })
}
