//! `flaredb verify`: checks that all replicas of a namespace hold the same data.
//!
//! This module polls and prints. `compare` decides the result, and `deep` runs the scrubs.

pub(crate) mod compare;
mod deep;

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use compare::{Comparison, Outcome, State};
use deep::Scrubs;
use rdb_client::Client;
use rdb_proto::admin::ClusterStatusResponse;
use rdb_status::text::mode;
use rdb_status::view::name as name_of;
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Arguments of `verify`.
#[derive(clap::Args, Debug)]
pub(crate) struct Verify {
    /// The namespace, unless --namespace gives it
    name: Option<String>,
    /// First have every store that holds the namespace read it from disk, verify checksums and recompute digests.
    /// Keys in the wrong shard become conflicts. Exits with code 1 on those, or on corruption. This may take longer than --timeout
    #[arg(long)]
    deep: bool,
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The last column appears only with `--deep`.
const REPLICA: &[&str] =
    &["REGION", "STORE", "MODE", "POSITION", "KEYS", "DIGEST", "STATE", "SCRUB"];

impl Verify {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let Some(name) = self.name.as_deref().or(shared.given_namespace()) else {
            return Err(Error::Usage(
                "name the namespace, as in `flaredb verify default`".to_owned(),
            ));
        };
        let client = shared.client()?;
        let scrubs = match self.deep {
            false => None,
            true => Some(Scrubs::run(&client, name, shared.timeout).await?),
        };
        let comparison = poll(&client, name, shared.timeout).await?;
        let columns = REPLICA.len() - usize::from(!self.deep);
        let mut out = Output::list(shared.output, &REPLICA[..columns]);
        for region in &comparison.regions {
            for replica in &region.replicas {
                let store = replica.store_id;
                let digest = hex::encode(&replica.digest);
                let position = region.position_of(replica);
                let state = region.state_of(replica);
                let mut item = Item {
                    row: vec![
                        region.id.to_string(),
                        store.to_string(),
                        mode(region.mode).to_owned(),
                        position.clone(),
                        replica.keys.to_string(),
                        digest.clone(),
                        state.as_str().to_owned(),
                    ],
                    json: json!({
                        "region_id": region.id.to_string(),
                        "store_id": store,
                        "mode": mode(region.mode),
                        "cut": position,
                        "keys": replica.keys.to_string(),
                        "digest": digest,
                        "state": state.as_str(),
                    }),
                    raw: format!("{}\t{store}\t{digest}\t{}", region.id, state.as_str())
                        .into_bytes(),
                };
                if let Some(scrubs) = &scrubs {
                    let scrub = scrubs.state(store, region.id);
                    item.row.push(scrub.to_owned());
                    item.json["scrub"] = scrub.into();
                    item.json["findings"] = scrubs.findings(store, region.id);
                    item.json["scrubbed_bytes"] = scrubs.read_bytes(store).to_string().into();
                    item.raw.extend(format!("\t{scrub}").bytes());
                }
                out.add(item)?;
            }
        }
        out.end()?;
        let verdict = match scrubs.map(|scrubs| scrubs.report(name)) {
            Some(exit::ERROR) => return Ok(ExitCode::from(exit::ERROR)),
            Some(exit::UNAVAILABLE) if comparison.outcome == Outcome::Equal => {
                ExitCode::from(exit::UNAVAILABLE)
            }
            _ => report(name, &comparison, shared.timeout),
        };
        let status = client.cluster_status().await;
        let corrupt = status.map_or_else(|_| Vec::new(), |status| corrupt(&status, &comparison));
        if corrupt.is_empty() {
            return Ok(verdict);
        }
        exit::note(&format!(
            "flaredb: digests cover the data as it was written, but some data on disk is CORRUPT: \
             {}. See `flaredb status` for advice",
            corrupt.join(", ")
        ));
        Ok(ExitCode::from(exit::ERROR))
    }
}

/// The replicas of the namespace's regions that have detected corruption since their store started.
fn corrupt(status: &ClusterStatusResponse, comparison: &Comparison) -> Vec<String> {
    let compared = |id: u64| comparison.regions.iter().any(|region| region.id == id);
    let stores = status.stores.iter();
    let reports = stores.flat_map(|store| {
        let regions = store.status.iter().flat_map(|status| &status.regions);
        regions.map(|region| (name_of(store).0, region))
    });
    reports
        .filter(|(_, region)| !region.damage.is_empty() && compared(region.region_id))
        .map(|(store, region)| format!("region {} on store {store}", region.region_id))
        .collect()
}

/// Polls until all replicas are comparable, or the timeout expires.
async fn poll(client: &Client, name: &str, timeout: Duration) -> Result<Comparison, Error> {
    let give_up = Instant::now() + timeout;
    let mut before = None;
    loop {
        let comparison = Comparison::of(client.replication_status(name).await?, before.as_ref());
        if comparison.outcome != Outcome::Inconclusive || Instant::now() + POLL_INTERVAL >= give_up
        {
            return Ok(comparison);
        }
        before = Some(comparison);
        sleep(POLL_INTERVAL).await;
    }
}

fn report(name: &str, comparison: &Comparison, timeout: Duration) -> ExitCode {
    match comparison.outcome {
        Outcome::Equal => {
            exit::note(&format!("flaredb: all replicas of {name} hold the same data"));
            ExitCode::SUCCESS
        }
        Outcome::Different => {
            exit::note(&format!(
                "flaredb: replicas of {name} that have applied the same writes hold DIFFERENT \
                 data, which indicates a bug or disk corruption. An eventual namespace repairs \
                 itself within seconds (see the store logs). For a strong namespace, keep the \
                 data and report the problem"
            ));
            ExitCode::from(exit::ERROR)
        }
        Outcome::Inconclusive => {
            let states = comparison
                .regions
                .iter()
                .flat_map(|region| region.replicas.iter().map(|it| region.state_of(it)));
            let states: Vec<State> = states.collect();
            let why = if states.contains(&State::Unreachable) {
                "a store does not answer: start it again, or check the network to it"
            } else if states.contains(&State::Sweeping) {
                "a store is still removing the elements of a deleted collection: raise --timeout"
            } else {
                "replicas have not applied the same writes yet: raise --timeout; `flaredb status` \
                 shows which are behind"
            };
            exit::note(&format!(
                "flaredb: the replicas of {name} could not be compared within {timeout:?}: {why}"
            ));
            ExitCode::from(exit::UNAVAILABLE)
        }
    }
}
