//! `flaredb verify --deep`: has every store that holds the namespace scrub it, and waits for the results.
//!
//! `--timeout` limits how long a store may be unreachable, not how long its scrub may take.

use super::POLL_INTERVAL;
use crate::exit::{self, Error};
use indicatif::{HumanBytes, ProgressBar};
use rdb_client::Client;
use rdb_proto::raft::AuditFinding;
use rdb_proto::scrub::StoreScrub;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The last report of each store.
#[derive(Default)]
pub(super) struct Scrubs(BTreeMap<u32, StoreScrub>);

impl Scrubs {
    /// Polls until every store is done, cannot scrub, or has not answered for `timeout`.
    pub(super) async fn run(
        client: &Client,
        namespace: &str,
        timeout: Duration,
    ) -> Result<Scrubs, Error> {
        let (scrub_id, mut scrubs) = (rand::random(), Scrubs::default());
        let mut answered = BTreeMap::new();
        // Drawn only on a terminal, and cleared when dropped.
        let bar = ProgressBar::new_spinner();
        loop {
            let mut running = 0;
            let stores = client.poll_scrub(namespace, scrub_id).await?;
            // A replica that has moved away needs no scrub.
            scrubs.0.retain(|id, it| is_final(it) || stores.iter().any(|now| now.store_id == *id));
            for store in stores {
                if scrubs.0.get(&store.store_id).is_some_and(is_final) {
                    continue;
                }
                let answered = answered.entry(store.store_id).or_insert_with(Instant::now);
                if store.progress.is_some() {
                    *answered = Instant::now();
                }
                running += usize::from(!is_final(&store) && answered.elapsed() < timeout);
                scrubs.0.insert(store.store_id, store);
            }
            if running == 0 {
                return Ok(scrubs);
            }
            let bytes = scrubs.0.keys().map(|store| scrubs.read_bytes(*store));
            let bytes = HumanBytes(bytes.sum());
            bar.set_message(format!("scrubbing: {bytes} read, stores left: {running}"));
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn read_bytes(&self, store: u32) -> u64 {
        let progress = self.0.get(&store).and_then(|it| it.progress.as_ref());
        progress.map_or(0, |progress| progress.read_bytes)
    }

    /// The result for one replica.
    pub(super) fn state(&self, store: u32, region: u64) -> &'static str {
        let store = self.0.get(&store);
        match store.and_then(|store| store.progress.as_ref()) {
            Some(progress) if progress.corruption.contains_key(&region) => "corrupt",
            Some(progress) if progress.done && progress.error.is_empty() => "ok",
            Some(_) => "failed",
            None => "unreachable",
        }
    }

    /// The audit's findings in one replica.
    pub(super) fn findings(&self, store: u32, region: u64) -> Value {
        let progress = self.0.get(&store).into_iter().flat_map(|it| &it.progress);
        let findings = progress.flat_map(|it| &it.findings).filter(|it| it.region_id == region);
        Value::from_iter(findings.map(|it| {
            let mut finding =
                json!({ "rule": it.rule, "problem": it.problem, "remedy": it.remedy });
            match rdb_server::json::text_or_base64(&it.key) {
                (Some(text), _) => finding["key"] = text.into(),
                (None, base64) => finding["key_base64"] = base64.into(),
            }
            finding
        }))
    }

    /// Prints the audit's findings, and returns whether there were any.
    fn report_findings(&self) -> bool {
        let mut has_findings = false;
        for (id, store) in &self.0 {
            let Some(progress) = &store.progress else { continue };
            for AuditFinding { region_id, key, problem, remedy, .. } in &progress.findings {
                has_findings = true;
                let key = if key.is_empty() {
                    String::new()
                } else {
                    format!(", key \"{}\"", key.escape_ascii())
                };
                exit::note(&format!(
                    "flaredb: region {region_id} on store {id}{key}: {problem}. {remedy}"
                ));
            }
            if let more @ 1.. =
                progress.finding_count.saturating_sub(progress.findings.len() as u64)
            {
                exit::note(&format!("flaredb: store {id} has more findings ({more})"));
            }
        }
        has_findings
    }

    /// Prints the keys that were in the wrong shard, and returns whether there were any.
    fn report_strays(&self, namespace: &str) -> bool {
        let mut by_region = BTreeMap::<u64, (u64, u64)>::new();
        for (region, keys) in
            self.0.values().flat_map(|it| &it.progress).flat_map(|it| &it.stray_keys)
        {
            let (found, converted) = by_region.entry(*region).or_default();
            (*found, *converted) = (keys.found.max(*found), keys.converted.max(*converted));
        }
        for (region, (found, converted)) in &by_region {
            let remedy = match converted < found {
                true => "To turn them into conflicts, run this again once every store is running"
                    .to_owned(),
                false => format!(
                    "They are conflicts now: list them with `flaredb conflicts {namespace}`, and restore them with --overwrite"
                ),
            };
            exit::note(&format!(
                "flaredb: region {region} had stray keys ({found}), which an earlier release stored in the wrong shard. {remedy}"
            ));
        }
        !by_region.is_empty()
    }

    /// Prints the findings and returns the exit code.
    pub(super) fn report(&self, namespace: &str) -> u8 {
        let (mut corrupt, mut incomplete) = (false, false);
        for (id, store) in &self.0 {
            for (region, found) in store.progress.iter().flat_map(|it| &it.corruption) {
                corrupt = true;
                exit::note(&format!("flaredb: region {region} on store {id} is CORRUPT: {found}"));
            }
            let why = match &store.progress {
                Some(progress) if progress.done && progress.error.is_empty() => continue,
                Some(progress) => &progress.error,
                None => &store.error,
            };
            incomplete = true;
            exit::note(&format!("flaredb: store {id} was not scrubbed: {why}"));
        }
        let (has_findings, has_strays) = (self.report_findings(), self.report_strays(namespace));
        if corrupt {
            exit::note("flaredb: run `flaredb status` for the repair");
            return exit::ERROR;
        }
        if has_findings || has_strays {
            return exit::ERROR;
        }
        if incomplete {
            return exit::UNAVAILABLE;
        }
        exit::note(&format!(
            "flaredb: every store read {namespace} from disk and found no corruption"
        ));
        0
    }
}

fn is_final(store: &StoreScrub) -> bool {
    store.progress.as_ref().is_some_and(|it| it.done)
}
