//! Restores a few keys with the steps of the CLI. An attempt may be killed during any step, and is then run again.
//!
//! Once one succeeds, an export must have every key.

use super::requests::{delete, number, number_of};
use crate::client::{Client, Target, Workload};
use crate::features::{Counts, Feature};
use crate::invariants::members::WITHIN_MS;
use crate::operator::{Done, Operator};
use bytes::Bytes;
use rand::RngExt;
use rdb_client::{ClientError, ReadOptions};
use rdb_proto::backup::restore_request::Step;
use rdb_proto::backup::{Begin, Finish, Record, Records, RestoreRequest};
use rdb_proto::kv::DeleteRequest;
use std::time::Duration;
use tokio::time::timeout;

pub(crate) const RESTORED: &str = "restored";
const FINISH: &str = "interrupted restores finish";
const COMPLETE: &str = "restores are complete";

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

pub(crate) struct Restores {
    operator: Operator,
    counts: Counts,
    /// Identifies the backup, and is the value of its keys.
    source: u64,
}

impl Workload for Restores {
    async fn step(&mut self, client: &mut Client) {
        let mut leftovers = Vec::from_iter(keys().filter(|_| self.source > 0));
        self.source += 1;
        while let Err(why) = self.attempt(client, &mut leftovers).await {
            client.trace_call("restore", Some("failed"));
            if client.now_ms() > client.env.until_ms + WITHIN_MS {
                return client.env.findings.report(FINISH, why);
            }
            client.sleep_ms(20..300).await;
        }
        self.counts.exercise(Feature::Restores);
    }
}

impl Restores {
    pub(crate) fn new(operator: Operator, counts: Counts) -> Restores {
        Restores { operator, counts, source: 0 }
    }

    async fn attempt(&self, client: &mut Client, leftovers: &mut Vec<Bytes>) -> Done {
        while let Some(key) = leftovers.last().cloned() {
            let request_id = [&key[..], &number(self.source)].concat().into();
            let request = DeleteRequest {
                namespace: RESTORED.to_owned(),
                key,
                request_id,
                ..DeleteRequest::default()
            };
            client.call(Target::Any, "delete", delete(request)).await.map_err(|it| it.message)?;
            leftovers.pop();
        }
        let cli = self.operator.cli(client.pick_store())?;
        let target =
            cli.inspect_restore(vec![RESTORED.to_owned()]).await.map_err(|it| it.message)?.targets
                [0];
        if target.finishing {
            self.send(client, &cli, target.restore_id, Step::Finish(Finish {})).await?;
        } else if target.restoring || target.source != self.source {
            let (id, begin) =
                (client.rng.random::<u64>().max(1), Begin { source: self.source, revision: 0 });
            while self.send(client, &cli, id, Step::Begin(begin)).await? > 0 {}
            let records =
                keys().map(|key| Record { key, value: number(self.source), ..Record::default() });
            self.send(client, &cli, id, Step::Records(Records { records: records.collect() }))
                .await?;
            self.send(client, &cli, id, Step::Finish(Finish {})).await?;
        }
        let found =
            export(&cli, RESTORED, ReadOptions::linearizable()).await.map_err(|it| it.message)?;
        if !found.iter().cloned().eq(keys().map(|key| (key, self.source))) {
            client.env.findings.report(COMPLETE, format!("restore {} left {found:?}", self.source));
        }
        Ok(())
    }

    /// Returns the number of keys that an earlier attempt has left.
    async fn send(
        &self,
        client: &mut Client,
        cli: &rdb_client::Client,
        restore_id: u64,
        step: Step,
    ) -> Result<u64, String> {
        let is_killed = client.now_ms() < client.env.until_ms && client.rng.random_bool(0.35);
        let limit_ms = if is_killed { client.rng.random_range(1..25) } else { WITHIN_MS };
        let request = RestoreRequest {
            namespace: RESTORED.to_owned(),
            restore_id,
            only_lost: false,
            step: Some(step),
        };
        let Ok(result) = timeout(Duration::from_millis(limit_ms), cli.restore_step(request)).await
        else {
            self.counts.add("restores killed");
            return Err("killed".to_owned());
        };
        Ok(result.map_err(|it| it.message)?.leftover_keys)
    }
}
