//! Sends the steps of one restore to the cluster. `backup.proto` describes their order.

use crate::exit::Error;
use futures::{StreamExt, TryStreamExt, stream};
use rdb_client::{Client, ClientError};
use rdb_proto::Shifted;
use rdb_proto::backup::{self, RestoreResponse, Target, restore_request::Step};
use rdb_proto::raft::UpdateNamespaceModeRequest;
use rdb_proto::{convert, kv};
use rdb_types::Reason;
use rdb_types::Shift;

const BATCHES_IN_FLIGHT: usize = 4;

/// One attempt to restore a namespace. Its id supersedes any earlier attempt.
pub(super) struct Run {
    /// The namespace's name in the cluster.
    pub(super) name: String,
    /// The namespace's state before this attempt.
    pub(super) target: Target,
    /// Whether it restores only the shards that a recovery has emptied. `target` then describes those.
    pub(super) only_lost: bool,
    id: u64,
    /// It is the same for all steps, because the rows of a hash must agree on their deadlines.
    clock_lead: Shift,
}

impl Run {
    pub(super) fn new(name: &str, target: Target) -> Run {
        let id = rand::random::<u64>().max(1);
        Run { name: name.to_owned(), target, only_lost: false, id, clock_lead: Shift(0) }
    }

    /// Takes the state of the namespace, which was at this position in the request.
    pub(super) fn inspected(name: &str, cluster: &backup::InspectResponse, at: usize) -> Run {
        let lost = cluster.lost.get(name);
        let target = lost.or(cluster.targets.get(at)).copied().unwrap_or_default();
        let clock_lead = Shift(cluster.clock_lead_ms);
        Run { only_lost: lost.is_some(), clock_lead, ..Run::new(name, target) }
    }

    /// A later attempt on the same shards.
    pub(super) fn superseded(&self) -> Run {
        let Run { only_lost, clock_lead, .. } = *self;
        Run { only_lost, clock_lead, ..Run::new(&self.name, self.target) }
    }

    /// Makes the namespace strong, closes it to clients, and deletes what an unfinished restore left.
    pub(super) async fn begin(&self, client: &Client, begin: backup::Begin) -> Result<(), Error> {
        if self.target.restoring {
            // The interrupted attempt may have left a switch running.
            self.update_mode(client, 0, true).await?;
        }
        self.switch_to(client, kv::Mode::Strong.into()).await?;
        loop {
            match self.step(client, Step::Begin(begin)).await {
                Ok(response) if response.leftover_keys == 0 => return Ok(()),
                Ok(_) => {}
                Err(error) => {
                    // The namespace has come into use since the check, so it keeps its mode.
                    if error.reason == Some(Reason::AlreadyExists)
                        && convert::mode(self.target.mode).is_some()
                    {
                        self.switch_to(client, self.target.mode).await?;
                    }
                    return Err(error.into());
                }
            }
        }
    }

    /// Sends batches of records or conflicts. Returns how many had expired, and how many belong to other shards.
    pub(super) async fn load(
        &self,
        client: &Client,
        steps: impl Iterator<Item = Result<Step, Error>>,
    ) -> Result<(u64, u64), Error> {
        stream::iter(steps)
            .map(async |step| Ok::<_, Error>(self.step(client, step?).await?))
            .buffer_unordered(BATCHES_IN_FLIGHT)
            .try_fold((0, 0), async |sum, it| Ok((sum.0 + it.expired, sum.1 + it.left_out)))
            .await
    }

    /// Opens the namespace to clients.
    pub(super) async fn finish(&self, client: &Client) -> Result<(), Error> {
        self.step(client, Step::Finish(backup::Finish {})).await?;
        Ok(())
    }

    /// Repeats the last step of the earlier attempt, which has opened only a part of the namespace.
    pub(super) async fn finish_earlier(&self, client: &Client) -> Result<(), Error> {
        Run { id: self.target.restore_id, name: self.name.clone(), ..*self }.finish(client).await
    }

    async fn step(&self, client: &Client, step: Step) -> Result<RestoreResponse, ClientError> {
        let request = backup::RestoreRequest {
            namespace: self.name.clone(),
            restore_id: self.id,
            only_lost: self.only_lost,
            step: Some(step.shifted(self.clock_lead)),
        };
        client.restore_step(request).await
    }

    pub(super) async fn switch_to(&self, client: &Client, mode: i32) -> Result<(), Error> {
        self.update_mode(client, mode, false).await
    }

    async fn update_mode(&self, client: &Client, mode: i32, cancel: bool) -> Result<(), Error> {
        let request = UpdateNamespaceModeRequest {
            namespace: self.name.clone(),
            mode,
            cancel,
            wait: true,
            ..Default::default()
        };
        let mut changes = client.update_mode(request).await?;
        while let Some(change) = changes.next().await? {
            if change.step == "done" {
                return Ok(());
            }
        }
        Err(Error::Io("the store stopped during a mode switch".to_owned()))
    }
}
