//! Asks the stores for the contents of a bundle.
//!
//! Invariants:
//! - Only the stores in `--endpoints` are contacted. They relay the requests for the others.
//! - Once one endpoint has sent its status, a failure only adds to the list of missing parts.

use super::archive::Archive;
use super::redact;
use crate::args::Shared;
use crate::cmd::status::fetch::diagnose;
use crate::exit::Error;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use rdb_client::Client;
use rdb_diagnostics::events::listing::MAX_LIMIT;
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::diagnostics::StoreReport;
use rdb_proto::events::{ListEventsRequest, ListEventsResponse};
use rdb_proto::slowlog::SlowRequest;
use rdb_server::json::{self, ClusterEvents, HistorySample, RegionPlacement};
use rdb_status::json::document;
use rdb_status::verdict::Verdict;
use rdb_status::view::name;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, timeout};

const TIMED_OUT: &str = "no response in time; try a longer --timeout";

/// An endpoint that responds, and its view of the cluster.
struct Endpoint {
    address: String,
    client: Client,
    status: ClusterStatusResponse,
}

impl Endpoint {
    fn reaches(&self, store: u32) -> bool {
        self.status.answered_by == store
            || self.status.stores.iter().any(|it| it.reachable && name(it).0 == store)
    }
}

/// A store's report and its slow requests.
type StoreParts = (Result<StoreReport, String>, Result<Vec<SlowRequest>, String>);

pub(super) async fn collect(shared: &Shared) -> Result<Archive, Error> {
    let (began, mut archive) = (Instant::now(), Archive::default());
    let mut endpoints = connect(shared, &mut archive).await?;
    let views = endpoints.iter().map(|it| (it.address.clone(), it.status.clone()));
    let (status, verdict) = diagnose(endpoints[0].status.clone(), views.collect());
    archive.add_json("status.json", document(&status, &verdict));
    let regions = rdb_status::regions::list(&status).into_iter().map(RegionPlacement::from);
    archive.add_json("regions.json", Vec::from_iter(regions));

    for other in endpoints.extract_if(.., |it| it.status.cluster_id != status.cluster_id) {
        archive.lacks(&format!("the view of {}", other.address), "it is not in this cluster");
    }
    endpoints.sort_by_key(|it| it.status.answered_by != status.answered_by);
    let mut stores = BTreeSet::new();
    for Endpoint { status, .. } in &endpoints {
        let path = format!("stores/{}/status.json", status.answered_by);
        archive.add_json(&path, document(status, &Verdict::of(status)));
        stores.extend(status.stores.iter().map(|it| name(it).0).chain([status.answered_by]));
    }

    let left = shared.timeout.saturating_sub(began.elapsed());
    // A store derives its wait for the others from the request's timeout, which cannot be zero.
    let mut shared = shared.clone();
    shared.timeout = left.max(Duration::from_millis(1));
    for endpoint in &mut endpoints {
        endpoint.client = shared.client_of(vec![endpoint.address.clone()])?;
    }
    let events = first_answer(&endpoints, left, async |client| {
        let request = ListEventsRequest { limit: MAX_LIMIT, ..Default::default() };
        client.list_events(request).await.map_err(|error| error.to_string())
    });
    let parts = join_all(stores.iter().map(|store| ask_store(&endpoints, *store, left)));
    let (events, parts) = tokio::join!(events, parts);
    match events {
        Ok(events) => add_events(&mut archive, events),
        Err(why) => archive.lacks("the events", &why),
    }
    for (store, parts) in stores.into_iter().zip(parts) {
        add_store(&mut archive, store, parts);
    }
    Ok(archive)
}

/// Returns the endpoints that send their status, of which there is at least one. Those without a cluster come last.
async fn connect(shared: &Shared, archive: &mut Archive) -> Result<Vec<Endpoint>, Error> {
    let (began, mut asked) = (Instant::now(), FuturesUnordered::new());
    for (position, address) in shared.endpoints.iter().cloned().enumerate() {
        let client = shared.client_of(vec![address.clone()])?;
        asked.push(async move {
            let status = client.cluster_status().await.map(redact::status);
            (position, status.map(|status| Endpoint { address, client, status }))
        });
    }
    let (mut answers, mut limit) = (BTreeMap::new(), Duration::MAX);
    while let Ok(Some((position, answer))) =
        timeout(limit.saturating_sub(began.elapsed()), asked.next()).await
    {
        if answer.is_ok() {
            // An endpoint that hangs must leave time for the others.
            limit = shared.timeout / 2;
        }
        answers.insert(position, answer);
    }
    let (mut endpoints, mut errors) = (Vec::new(), Vec::new());
    for (position, address) in shared.endpoints.iter().enumerate() {
        let part = format!("the view of {address}");
        match answers.remove(&position) {
            Some(Ok(endpoint)) => endpoints.push(endpoint),
            Some(Err(error)) => {
                archive.lacks(&part, &error.to_string());
                errors.push(error);
            }
            None => archive.lacks(&part, TIMED_OUT),
        }
    }
    if endpoints.is_empty() {
        let error = errors.into_iter().min_by_key(|error| !error.is_denied());
        return Err(error.map_or(Error::Usage("--endpoints is empty".to_owned()), Error::from));
    }
    endpoints.sort_by_key(|it| it.status.cluster_id.is_empty());
    Ok(endpoints)
}

async fn ask_store(endpoints: &[Endpoint], store: u32, limit: Duration) -> StoreParts {
    let mut relays = Vec::from_iter(endpoints.iter().filter(|it| it.reaches(store)));
    relays.sort_by_key(|it| it.status.answered_by != store);
    let report = first_answer(relays.clone(), limit, async |client| {
        let report = client.store_report(store).await.map_err(|error| error.to_string())?;
        if report.error.is_empty() { Ok(report) } else { Err(report.error) }
    });
    let slow_requests = first_answer(relays, limit, async |client| {
        let mut logs =
            client.slow_requests(Some(store)).await.map_err(|error| error.to_string())?;
        let log = logs.pop().unwrap_or_default();
        if log.error.is_empty() { Ok(log.requests) } else { Err(log.error) }
    });
    tokio::join!(report, slow_requests)
}

/// Asks the endpoints in order until one succeeds.
async fn first_answer<T>(
    endpoints: impl IntoIterator<Item = &Endpoint>,
    limit: Duration,
    ask: impl AsyncFn(&Client) -> Result<T, String>,
) -> Result<T, String> {
    let attempts = async {
        let mut answer = Err("no endpoint reaches it".to_owned());
        for endpoint in endpoints {
            answer = ask(&endpoint.client).await;
            if answer.is_ok() {
                break;
            }
        }
        answer
    };
    timeout(limit, attempts).await.unwrap_or_else(|_| Err(TIMED_OUT.to_owned()))
}

fn add_events(archive: &mut Archive, mut found: ListEventsResponse) {
    found.events.iter_mut().for_each(redact::event);
    for store in &found.missing {
        archive.lacks(&format!("the latest events of store {}", store.store_id), &store.error);
    }
    archive.add_json("events.json", ClusterEvents::from(found));
}

fn add_store(archive: &mut Archive, store: u32, (report, slow_requests): StoreParts) {
    let path = |file: &str| format!("stores/{store}/{file}");
    match report {
        Ok(report) => {
            archive.add(&path("config.toml"), report.config);
            archive.add(&path("metrics.txt"), report.metrics);
            let samples = report.history.into_iter().map(HistorySample::from);
            archive.add_json(&path("history.json"), Vec::from_iter(samples));
        }
        Err(why) => {
            archive
                .lacks(&format!("the configuration, metrics and history of store {store}"), &why);
        }
    }
    match slow_requests {
        Ok(requests) => {
            let requests = requests.into_iter().map(redact::slow_request);
            let requests = requests.map(|it| json::SlowRequest::new(store, it));
            archive.add_json(&path("slowlog.json"), Vec::from_iter(requests));
        }
        Err(why) => archive.lacks(&format!("the slow requests of store {store}"), &why),
    }
}
