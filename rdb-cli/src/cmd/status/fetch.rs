//! Fetches the cluster status, and diagnoses it.
//!
//! Invariant: only the stores in `--endpoints` are contacted. The addresses that stores advertise may
//! not be reachable from here, and a user who names one store wants its view.

use crate::args::Shared;
use rdb_client::{Client, ClientError, ClientOptions};
use rdb_proto::admin::ClusterStatusResponse;
use rdb_status::verdict::Verdict;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The timeout for the other endpoints, some of which may be down.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(2);

/// One store's view, and its verdict.
pub(crate) type Diagnosis = (ClusterStatusResponse, Verdict);

/// The status of each endpoint.
type Views = BTreeMap<String, ClusterStatusResponse>;

/// Asks every endpoint.
pub(crate) async fn fetch(shared: &Shared, client: &Client) -> Result<Diagnosis, ClientError> {
    let (first, views) = tokio::join!(client.cluster_status(), views(shared));
    Ok(diagnose(first?, views))
}

/// Like [`fetch`], but asks only one endpoint if that reaches all stores and has a quorum.
pub(crate) async fn poll(shared: &Shared, client: &Client) -> Result<Diagnosis, ClientError> {
    let first = client.cluster_status().await?;
    let verdict = Verdict::of(&first);
    if verdict.lost.is_empty() && first.stores.iter().all(|store| store.reachable) {
        return Ok((first, verdict));
    }
    Ok(diagnose(first, views(shared).await))
}

/// The cluster id of each endpoint that responds and has joined a cluster.
pub(crate) async fn clusters(shared: &Shared) -> BTreeMap<String, String> {
    cluster_ids(&views(shared).await)
}

fn cluster_ids(views: &Views) -> BTreeMap<String, String> {
    let views = views.iter();
    views.map(|(endpoint, view)| (endpoint.clone(), view.cluster_id.clone())).collect()
}

/// Asks all endpoints if there are several. Leaves out those that fail or have not joined a cluster.
async fn views(shared: &Shared) -> Views {
    if shared.endpoints.len() < 2 {
        return Views::new();
    }
    let asked = shared.endpoints.iter().map(|endpoint| async move {
        // Not `Shared::client_of`: this client must accept any cluster, and tries only once.
        let mut options = ClientOptions::new([endpoint.clone()]);
        options.request_timeout = OTHERS_TIMEOUT.min(shared.timeout);
        options.retry.max_attempts = Some(1);
        options.discover = false;
        let status = Client::with_credentials(options, &shared.credentials().ok()?)
            .ok()?
            .cluster_status()
            .await
            .ok()?;
        (!status.cluster_id.is_empty()).then(|| (endpoint.clone(), status))
    });
    futures::future::join_all(asked).await.into_iter().flatten().collect()
}

/// Uses the first view, unless it has no quorum and another endpoint of its cluster sees more.
pub(crate) fn diagnose(first: ClusterStatusResponse, views: Views) -> Diagnosis {
    // A store that is still joining knows nothing of its cluster.
    let first =
        views.values().next().filter(|_| first.cluster_id.is_empty()).cloned().unwrap_or(first);
    let (cluster, clusters) = (first.cluster_id.clone(), cluster_ids(&views));
    let mut views = Vec::from_iter(views.into_values());
    views.retain(|view| view.cluster_id == cluster);
    let running = views.iter().chain([&first]).map(|view| view.answered_by);
    let running = BTreeSet::from_iter(running);
    let sees = |view: &ClusterStatusResponse| {
        let stores = view.stores.iter().filter(|store| store.reachable);
        (Reverse(Verdict::of(view).lost.len()), stores.count())
    };
    let mut best = first;
    if !Verdict::of(&best).lost.is_empty() {
        for view in views {
            if sees(&view) > sees(&best) {
                best = view;
            }
        }
    }
    let verdict = Verdict::knowing(&best, &running).with_endpoints(&cluster, clusters);
    (best, verdict)
}
