//! `flaredb advance-clock`: advances every store's hybrid logical clock to this machine's time.
//!
//! Timestamps never go back, so the command changes nothing unless a store is behind and `--yes` is
//! given.

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use clap::Args;
use rdb_client::Client;
use rdb_proto::admin::ClusterStatusResponse;
use rdb_status::text::age;
use rdb_status::view::name as name_of;
use serde_json::json;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

const CLOCKS: &[&str] = &["STORE", "TIMESTAMP", "SKEW"];
/// Synchronized clocks differ by less than this.
const TOLERATED_MS: u64 = 500;
/// How often to check whether all stores have advanced.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Args, Debug)]
pub(crate) struct AdvanceClock {
    /// Advance the timestamps, which cannot be undone [default: only show them]
    #[arg(long)]
    yes: bool,
}

impl AdvanceClock {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let client = shared.client()?;
        let now_ms = now_unix_ms();
        let status = client.cluster_status().await?;
        let late = behind(&status, now_ms.saturating_sub(TOLERATED_MS));
        if late == 0 || !self.yes {
            show(shared, &status, now_ms)?;
            exit::note(&match late {
                0 => "flaredb: no store's timestamps are behind this machine's clock, so there is nothing to advance".to_owned(),
                late => format!(
                    "flaredb: the timestamps of {late} stores are behind this machine's clock. \
                     Correct their clocks (NTP). If you cannot, and this machine's clock is \
                     right, run `flaredb advance-clock --yes`; keys whose TTL ends before the new \
                     time will expire"
                ),
            });
            return Ok(ExitCode::SUCCESS);
        }
        client.advance_clock(now_ms).await?;
        let status = wait_until_advanced(&client, now_ms, shared.timeout).await?;
        show(shared, &status, now_ms)?;
        let unknown = timestamps(&status).filter(|(_, hybrid_ms, _)| hybrid_ms.is_none());
        match behind(&status, now_ms) + unknown.count() {
            0 => Ok(ExitCode::SUCCESS),
            late => {
                exit::note(&format!(
                    "flaredb: {late} stores have not advanced yet or did not report; they advance \
                     as soon as they receive the change"
                ));
                Ok(ExitCode::from(exit::UNAVAILABLE))
            }
        }
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "the operator's machine says what the present is; nothing of the store runs here"
)]
pub(super) fn now_unix_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(since_epoch.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Each store's id, timestamp and skew. `None` if the store is unreachable.
fn timestamps(
    status: &ClusterStatusResponse,
) -> impl Iterator<Item = (u32, Option<u64>, Option<i64>)> {
    status.stores.iter().map(|store| {
        let clock = store.status.as_ref().and_then(|status| status.clock);
        let hybrid_ms = clock.map(|clock| clock.hybrid_unix_ms);
        let skew_ms = clock.and_then(|clock| clock.skew_ms);
        (name_of(store).0, hybrid_ms.filter(|ms| *ms > 0), skew_ms)
    })
}

/// The number of stores whose timestamp is before `unix_ms`.
fn behind(status: &ClusterStatusResponse, unix_ms: u64) -> usize {
    timestamps(status).filter(|(_, hybrid_ms, _)| hybrid_ms.is_some_and(|ms| ms < unix_ms)).count()
}

/// Polls until all stores have advanced or the timeout expires, and returns the last status.
async fn wait_until_advanced(
    client: &Client,
    to_unix_ms: u64,
    timeout: Duration,
) -> Result<ClusterStatusResponse, Error> {
    let until = Instant::now() + timeout;
    loop {
        let status = client.cluster_status().await?;
        if behind(&status, to_unix_ms) == 0 || Instant::now() >= until {
            return Ok(status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn show(shared: &Shared, status: &ClusterStatusResponse, now_ms: u64) -> Result<(), Error> {
    let mut out = Output::list(shared.output, CLOCKS);
    for (store, hybrid_ms, skew_ms) in timestamps(status) {
        let description = match hybrid_ms {
            None => "not known".to_owned(),
            Some(ms) if ms < now_ms => format!("{} behind this machine", age(now_ms - ms)),
            Some(ms) => format!("{} ahead of this machine", age(ms - now_ms)),
        };
        out.add(Item {
            row: vec![
                store.to_string(),
                description.clone(),
                skew_ms.map_or_else(|| "not known".to_owned(), |ms| format!("{ms}ms")),
            ],
            json: json!({
                "store_id": store,
                "hybrid_unix_ms": hybrid_ms.map(|ms| ms.to_string()),
                "machine_unix_ms": now_ms.to_string(),
                "skew_ms": skew_ms,
            }),
            raw: description.into_bytes(),
        })?;
    }
    out.end()
}
