//! Chooses the cluster while a client is not yet pinned to one.
//!
//! The first endpoint decides. If it is down, the client falls back on the others only
//! if they agree, so that callers with the same endpoint list do not choose different clusters.

use crate::client::Client;
use crate::failure::Failure;
use crate::node::Node;
use futures::future::{BoxFuture, join_all};
use rdb_proto::CLUSTER_ID_HEADER;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// How long the other endpoints get to name their clusters before a fallback.
const AGREEMENT_TIMEOUT: Duration = Duration::from_millis(250);

impl Client {
    /// Whether a response from any endpoint may set the pin.
    pub(crate) fn may_use_any_endpoint(&self) -> bool {
        self.cluster_pin().accepts_any_endpoint()
            || self.is_pinned()
            || self.options().endpoints.len() < 3
    }

    /// Fails if a call to `node` would choose among endpoints that belong to different clusters.
    pub(crate) fn check_fallback<'a>(
        &'a self,
        node: &'a Node,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let nodes = self.endpoints().all();
            let Some((first, others)) =
                nodes.split_first().filter(|(first, _)| first.address() != node.address())
            else {
                return Ok(());
            };
            let deadline = deadline.min(Instant::now() + AGREEMENT_TIMEOUT);
            let responses = join_all(others.iter().map(|other| cluster_of(other, deadline))).await;
            let responses: Vec<_> = responses.into_iter().flatten().collect();
            if responses.iter().flatten().collect::<BTreeSet<_>>().len() > 1 {
                return Err(Failure::foreign(format!(
                    "{} is unavailable, and the other endpoints belong to different clusters",
                    first.address()
                )));
            }
            if !responses.is_empty() {
                self.cluster_pin().allow_fallback();
            }
            Ok(())
        })
    }
}

/// Asks a store for its cluster without setting the pin. The outer `None` means no response.
async fn cluster_of(node: &Node, deadline: Instant) -> Option<Option<String>> {
    let mut health = HealthClient::new(node.connection(deadline).await.ok()?.channel.into_inner());
    let response = timeout_at(deadline, health.check(HealthCheckRequest::default()));
    let response = response.await.ok()?.ok()?;
    let id = response.metadata().get(CLUSTER_ID_HEADER);
    Some(id.and_then(|id| id.to_str().ok()).map(str::to_owned))
}
