//! Replaces a namespace with the real loader, again and again. An attempt may be killed at any point.
//!
//! The namespace must then be one whole load, and never an earlier one than has been seen. A write that it has acknowledged must be
//! in the namespace that is kept.

use super::requests::{number, number_of};
use crate::client::{Client, Workload};
use crate::features::{Counts, Feature};
use crate::invariants::members::WITHIN_MS;
use crate::operator::{Done, Operator};
use bytes::Bytes;
use rand::RngExt;
use rdb_client::{ClientError, PutOptions, ReadOptions, WriteOptions};
use rdb_loader::Load;
use rdb_proto::backup::{Begin, LoadRequest, LoadResponse, Namespace};
use rdb_proto::collections::{self, Part};
use rdb_proto::kv::Mode;
use std::time::Duration;
use tokio::time::timeout;

pub(crate) const RESTORED: &str = "restored";
const FINISH: &str = "interrupted restores finish";
const COMPLETE: &str = "restores are complete";
const KEPT: &str = "a replaced namespace keeps its writes";
/// A client writes it between the start of a load and its publication.
const WRITTEN: &str = "q33";
/// So small that a load has several batches.
const MAX_REQUEST_BYTES: u64 = 128;

fn keys() -> impl Iterator<Item = Bytes> {
    (10..60).step_by(6).map(|number| format!("q{number}").into())
}

/// Exports a namespace's keys and numbers.
pub(crate) async fn export(
    cli: &rdb_client::Client,
    name: &str,
    read: ReadOptions,
) -> Result<Vec<(Bytes, u64)>, ClientError> {
    let (mut pages, mut found) = (cli.export(name, "", read).await?, Vec::new());
    while let Some(page) = pages.next().await? {
        found.extend(page.parts.into_iter().map(|part| (part.key, number_of(&part.value))));
    }
    Ok(found)
}

struct Remote<'a>(&'a rdb_client::Client);

impl rdb_loader::Cluster for Remote<'_> {
    type Error = ClientError;

    async fn step(&self, request: LoadRequest) -> Result<LoadResponse, ClientError> {
        self.0.load_step(request).await
    }

    async fn write(&self, request: collections::LoadRequest) -> Result<(), ClientError> {
        let namespace = request.namespace.clone();
        self.0.load_collection(&namespace, request, WriteOptions::default()).await.map(drop)
    }
}

pub(crate) struct Restores {
    operator: Operator,
    counts: Counts,
    /// Counts the attempts, and is the value of the last one's keys.
    attempt: u64,
    /// The latest attempt that is known to be published.
    published: u64,
}

impl Workload for Restores {
    async fn step(&mut self, client: &mut Client) {
        while let Err(why) = self.attempt(client).await {
            client.trace_call("restore", Some("failed"));
            if client.now_ms() > client.env.until_ms + WITHIN_MS {
                return client.env.findings.report(FINISH, why);
            }
            client.sleep_ms(20..300).await;
        }
        self.counts.exercise(Feature::Restores);
        let tables = self.operator.tables();
        let kept = tables
            .namespaces
            .values()
            .filter(|it| !it.deleted && it.name.starts_with("restored.before-"));
        for name in Vec::from_iter(kept.map(|it| it.name.clone())) {
            // The next step tries again.
            let _ = self.operator.delete(&name).await;
        }
    }
}

impl Restores {
    pub(crate) fn new(operator: Operator, counts: Counts) -> Restores {
        Restores { operator, counts, attempt: 0, published: 0 }
    }

    async fn attempt(&mut self, client: &mut Client) -> Done {
        self.attempt += 1;
        let cli = self.operator.cli(client.pick_store())?;
        let is_killed = client.now_ms() < client.env.until_ms && client.rng.random_bool(0.6);
        let limit_ms = if is_killed {
            client.rng.random_range(1..20) << client.rng.random_range(0..6)
        } else {
            WITHIN_MS
        };
        let loaded = timeout(Duration::from_millis(limit_ms), self.load(client, &cli)).await;
        let loaded =
            loaded.map_err(|_| "killed".to_owned()).and_then(|it| it.map_err(|it| it.message));
        match loaded {
            Ok(()) => self.published = self.attempt,
            Err(_) if is_killed => self.counts.add("restores killed"),
            Err(_) => {}
        }
        let reader = self.operator.cli(client.pick_store())?;
        let mut found =
            export(&reader, RESTORED, ReadOptions::default()).await.map_err(|it| it.message)?;
        found.retain(|(key, _)| key.starts_with(b"q") && key != WRITTEN);
        let seen = found.first().map_or(0, |it| it.1);
        let whole = keys().filter(|_| seen > 0).map(|key| (key, seen));
        if seen < self.published || !found.iter().cloned().eq(whole) {
            let text = format!(
                "restore {} left {found:?}, after {} was published",
                self.attempt, self.published
            );
            client.env.findings.report(COMPLETE, text);
        }
        self.published = seen;
        loaded
    }

    /// A restore, which may change the mode, or an import.
    async fn load(&self, client: &mut Client, cli: &rdb_client::Client) -> Result<(), ClientError> {
        let tables = self.operator.tables();
        let settings =
            tables.namespace(RESTORED).filter(|_| client.rng.random()).map(|row| Namespace {
                mode: if client.rng.random_bool(0.3) { Mode::Eventual } else { Mode::Strong }
                    .into(),
                replicas: Some(row.replicas),
                sharded: row.shard.is_some(),
                ..Namespace::default()
            });
        let (id, begin) = (
            client.rng.random::<u64>().max(1),
            Begin { settings, replace: true, ..Begin::default() },
        );
        let mut load = Load::begin(Remote(cli), (RESTORED, id), begin, MAX_REQUEST_BYTES).await?;
        let value = number(self.attempt);
        for key in keys() {
            load.add(Part {
                key,
                r#type: "string".to_owned(),
                value: value.clone(),
                ..Part::default()
            })
            .await?;
        }
        load.flush().await?;
        cli.put(RESTORED, WRITTEN, value.clone(), PutOptions::default()).await?;
        let kept_as = load.publish().await?.unwrap_or_default();
        let is_lost = |it: rdb_client::GetResponse| it.value != value;
        if kept_as.is_empty()
            || cli.get(&kept_as, WRITTEN, ReadOptions::default()).await.is_ok_and(is_lost)
        {
            client.env.findings.report(KEPT, format!("restore {} kept {kept_as:?}", self.attempt));
        }
        Ok(())
    }
}
