//! Switches the eventual namespace to strong and back under load.
//!
//! One workload puts unique keys throughout. A second one uses registers, from the first strong
//! receipt until the switch back begins, so its whole history must be linearizable.

use super::cart::{self, NAMESPACE};
use super::cluster::{Cluster, TIMEOUT};
use super::screen::{Screen, grouped, spent};
use super::{failed, load};
use crate::exit::Error;
use rdb_check::{Call, set};
use rdb_client::{Client, Consistency, PutOptions};
use rdb_proto::convert;
use rdb_types::{Mode, StoreId};
use rdb_workload::switch;
use rdb_workload::wait::{ensure, eventually};
use rdb_workload::workload::Workload;
use rdb_workload::workload::registers::FlareDb;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Clients of each workload.
const CLIENTS: usize = 4;
/// The number of registers is small, so that clients contend.
const REGISTERS: u64 = 4;

/// The observations of this step.
pub(super) struct Switched {
    /// The switch to strong, then the switch back.
    pub(super) switches: [Result<Switch, String>; 2],
    /// The register calls, all made in strong mode.
    pub(super) calls: Vec<Call>,
    /// The unique keys.
    pub(super) items: set::Writes,
    /// Acknowledged keys that a scan in strong mode did not return.
    pub(super) missing_when_strong: BTreeSet<String>,
    /// Each store's final scan.
    pub(super) found: Vec<(StoreId, Result<BTreeSet<String>, String>)>,
}

/// The measurements of one switch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Switch {
    pub(super) took: Duration,
    /// The write pause that the stores reported.
    pub(super) paused: Duration,
    /// The longest gap between acknowledgements, during the switch and the phase after it.
    pub(super) longest_pause: Duration,
    /// Writes acknowledged in that time.
    pub(super) writes: u64,
}

/// Runs both switches, each followed by `phase` of load.
pub(super) async fn switch_round_trip(
    screen: &Screen,
    cluster: &Cluster,
    phase: Duration,
) -> Result<Switched, Error> {
    let client = cluster.client()?;
    let strong = load::linearizable(&client, NAMESPACE);
    let start = |prefix, keys| {
        let options = load::options(NAMESPACE, prefix, keys);
        Workload::start(vec![strong.clone(); CLIENTS], options)
    };
    let items = start("item/", 0);
    sleep(phase / 3).await;
    let registers = eventually(TIMEOUT, "a write gets a strong receipt", async || {
        let put = client.put(NAMESPACE, "probe", "", PutOptions::default()).await;
        let receipt = put.map_err(|error| error.to_string())?.receipt;
        let mode = receipt.and_then(|receipt| convert::mode(receipt.mode));
        ensure(mode == Some(Mode::Strong), "still eventual")?;
        Ok(start("strong/", REGISTERS))
    });
    let to_strong = measure(screen, &client, &items, Mode::Strong, phase);
    let (to_strong, registers) = tokio::join!(to_strong, registers);
    let to_strong = to_strong?;
    // If the switch failed, there is nothing to read in strong mode. The checks report the failure.
    let calls = match registers {
        Ok(registers) => registers.stop().await?.calls()?,
        Err(_) => Vec::new(),
    };
    let missing_when_strong = match to_strong {
        Ok(_) => items.missing(&strong).await.map_err(failed)?,
        Err(_) => BTreeSet::new(),
    };
    let back = measure(screen, &client, &items, Mode::Eventual, phase).await?;
    let history = items.stop().await?;
    let converged = cart::converge(&client, Instant::now()).await;
    let mut found = Vec::new();
    for store in cluster.ids() {
        let local = FlareDb::new(cluster.probe(store)?, NAMESPACE).with_reads(Consistency::Stale);
        found.push((store, converged.clone().and(history.scan(&local).await)));
    }
    let items = history.observed().unique.clone();
    screen.say(format!(
        "{NAMESPACE}: {} writes were acknowledged before, between and after the two switches",
        grouped(items.acknowledged.len())
    ))?;
    Ok(Switched { switches: [to_strong, back], calls, items, missing_when_strong, found })
}

async fn measure(
    screen: &Screen,
    client: &Client,
    load: &Workload,
    to: Mode,
    phase: Duration,
) -> Result<Result<Switch, String>, Error> {
    screen.doing(format!("switching {NAMESPACE} to {to} under load"));
    let began = Instant::now();
    let paused = match timeout(TIMEOUT, switch(client, NAMESPACE, to)).await {
        Ok(Ok(paused)) => paused,
        Ok(Err(error)) => return Ok(Err(error.to_string())),
        Err(_) => return Ok(Err(format!("timed out after {TIMEOUT:?}"))),
    };
    let took = began.elapsed();
    sleep(phase).await;
    let stats = load.observed().acks.between(began, Instant::now());
    screen.say(format!("switched {NAMESPACE} to {to} under load in {}: writes paused for {}, longest gap between acknowledgements {}", spent(took), spent(paused), spent(stats.longest_pause)))?;
    Ok(Ok(Switch { took, paused, longest_pause: stats.longest_pause, writes: stats.count }))
}
