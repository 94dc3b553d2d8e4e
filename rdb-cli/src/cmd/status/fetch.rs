//! Fetches the cluster status.
//!
//! If the first store reports a lost quorum, the others are queried too. It may be partitioned from
//! a majority that still serves clients.

use crate::args::Shared;
use rdb_client::{Client, ClientError, ClientOptions};
use rdb_proto::admin::ClusterStatusResponse;
use rdb_status::verdict::Verdict;
use rdb_status::view::name;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long the other stores may take: many of them are likely to be away.
const OTHERS: Duration = Duration::from_secs(2);

/// Returns the most complete view of any store.
pub(crate) async fn fetch(
    shared: &Shared,
    client: &Client,
) -> Result<ClusterStatusResponse, ClientError> {
    let first = client.cluster_status().await?;
    if Verdict::of(&first).lost.is_empty() {
        return Ok(first);
    }
    let others = first.stores.iter().map(name);
    let others = others.filter(|(id, _)| *id != first.answered_by);
    let others = others.map(|(_, address)| async move {
        let client = shared.client_of(vec![address.to_owned()]).ok()?;
        let answer = tokio::time::timeout(OTHERS, client.cluster_status());
        answer.await.ok()?.ok()
    });
    let others = futures::future::join_all(others).await;
    let cluster = first.cluster_id.clone();
    // Under an address that is the store's there, a store of another cluster may answer here.
    let others = others.into_iter().flatten();
    let others = others.filter(|answer| answer.cluster_id == cluster);
    Ok(widest(first, others))
}

/// The cluster id of each endpoint that responds and has joined a cluster.
pub(crate) async fn clusters(shared: &Shared) -> BTreeMap<String, String> {
    if shared.endpoints.len() < 2 {
        return BTreeMap::new();
    }
    let asked = shared.endpoints.iter().map(|endpoint| async move {
        // Not `Shared::client_of`: this client must accept any cluster, and tries only once.
        let mut options = ClientOptions::new([endpoint.clone()]);
        options.request_timeout = OTHERS.min(shared.timeout);
        options.retry.max_attempts = Some(1);
        let status = Client::with_credentials(options, &shared.credentials().ok()?)
            .ok()?
            .cluster_status()
            .await
            .ok()?;
        (!status.cluster_id.is_empty()).then(|| (endpoint.clone(), status.cluster_id))
    });
    futures::future::join_all(asked)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// The first one, unless another sees more.
fn widest(
    first: ClusterStatusResponse,
    others: impl Iterator<Item = ClusterStatusResponse>,
) -> ClusterStatusResponse {
    let sees = |answer: &ClusterStatusResponse| {
        let stores = answer.stores.iter().filter(|store| store.reachable);
        (Reverse(Verdict::of(answer).lost.len()), stores.count())
    };
    others.fold(first, |best, other| match sees(&other) > sees(&best) {
        true => other,
        false => best,
    })
}
