//! Schedules this store's scrubs: the rate-limited background scrub, and those of `flaredb verify --deep`.
//!
//! [`rdb_region::scrub`] reads and checks the rows. Corruption goes to the replica's corruption state. A requested scrub
//! also runs an [audit](rdb_region::audit), whose findings go only to the caller.
//!
//! # Invariants
//!
//! - One scrub reads at a time. A requested scrub pauses the background scrub.
//! - A requested scrub stops, and is forgotten, once nobody polls it.

use crate::peer::corruption::ReadKind;
use crate::peer::{Peer, PeerContext};
use parking_lot::Mutex;
use rdb_proto::raft::{AuditFinding, PollScrub, ScrubProgress, StrayKeys};
use rdb_region::audit::{Finding, MAX_FINDINGS, Report};
use rdb_region::scrub::{Scrub, Step};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_storage::Engine;
use rdb_types::{NamespaceId, Reason};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The first background scrub starts this long after the store, and a failed one is retried after this long.
const FIRST_DELAY: Duration = Duration::from_secs(5 * 60);
/// The background scrub holds an engine snapshot at most this long, because compaction cannot drop what it sees.
const MAX_SNAPSHOT_AGE: Duration = Duration::from_secs(10 * 60);
/// How often a waiting scrub checks the configuration, or whether a snapshot install has ended.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A requested scrub is dropped this long after its last poll.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);
/// Requested scrubs that are waiting, running or remembered.
const MAX_REQUESTS: usize = 1024;

/// The scrub state of a store.
#[derive(Default)]
pub(crate) struct Scrubs {
    reading: tokio::sync::Mutex<()>,
    requests: Mutex<BTreeMap<RequestKey, Arc<Mutex<Request>>>>,
    completed_ms: AtomicU64,
}

/// Handles the stray keys of a namespace, and counts them by region.
pub(crate) type Strays =
    futures::future::BoxFuture<'static, Result<BTreeMap<u64, StrayKeys>, Error>>;

/// The client's scrub id, and the namespace.
type RequestKey = (u64, NamespaceId);

struct Request {
    progress: ScrubProgress,
    polled: Instant,
}

impl Request {
    fn add_findings(&mut self, region_id: u64, report: Report) {
        let findings = report.findings.into_iter().map(|Finding { rule, key, problem }| {
            let (rule, remedy) = rule.name_and_remedy();
            AuditFinding { region_id, rule: rule.into(), key, problem, remedy: remedy.into() }
        });
        self.progress.findings.extend(findings);
        self.progress.findings.truncate(MAX_FINDINGS);
        self.progress.finding_count += report.count;
    }

    fn is_abandoned(&self) -> bool {
        self.polled.elapsed() >= ABANDONED_AFTER
    }
}

impl Scrubs {
    /// Unix time at which the last background scrub of this process completed, or 0.
    pub(crate) fn completed_ms(&self) -> u64 {
        self.completed_ms.load(Ordering::Relaxed)
    }

    /// Returns the progress of a requested scrub. The first poll starts it, on the peers that `peers_of` finds.
    pub(crate) fn poll(
        self: &Arc<Self>,
        context: &PeerContext,
        poll: &PollScrub,
        peers_of: impl FnOnce(NamespaceId) -> Vec<(Arc<Peer>, NamespaceId)>,
        strays: Strays,
    ) -> Result<ScrubProgress, Error> {
        let namespace = NamespaceId(poll.namespace_id);
        let mut requests = self.requests.lock();
        requests.retain(|_, request| !request.lock().is_abandoned());
        if let Some(request) = requests.get(&(poll.scrub_id, namespace)) {
            let mut request = request.lock();
            request.polled = Instant::now();
            return Ok(request.progress.clone());
        }
        if requests.len() >= MAX_REQUESTS {
            let text = "too many scrubs were requested from this store; try again later";
            return Err(Error::new(Reason::Overloaded, text).with("limit", MAX_REQUESTS));
        }
        let peers =
            Some(peers_of(namespace)).filter(|it| !it.is_empty()).ok_or_else(Error::joining)?;
        let request = Arc::new(Mutex::new(Request {
            progress: ScrubProgress::default(),
            polled: Instant::now(),
        }));
        requests.insert((poll.scrub_id, namespace), request.clone());
        let (scrubs, engine) = (self.clone(), context.engine.clone());
        context.tasks.spawn(async move {
            let _reading = scrubs.reading.lock().await;
            let mut scrubbed = run_request(&engine, peers, &request).await;
            if scrubbed.is_ok() && request.lock().progress.corruption.is_empty() {
                scrubbed = strays.await.map(|found| request.lock().progress.stray_keys = found);
            }
            let progress = &mut request.lock().progress;
            progress.done = true;
            progress.error = scrubbed.err().map(|it| it.to_string()).unwrap_or_default();
        });
        Ok(ScrubProgress::default())
    }
}

async fn run_request(
    engine: &Arc<dyn Engine>,
    peers: Vec<(Arc<Peer>, NamespaceId)>,
    request: &Mutex<Request>,
) -> Result<(), Error> {
    clear_cache(engine).await?;
    for (peer, namespace) in peers {
        let mut scrub = Scrub::with_audit(peer.descriptor(), namespace);
        while let Some((advanced, bytes)) = step(engine, &peer, scrub).await? {
            scrub = advanced;
            let mut request = request.lock();
            request.progress.read_bytes += bytes;
            if let Some(report) = scrub.take_report() {
                request.add_findings(peer.id().0, report);
            }
            if request.is_abandoned() {
                return Err(Error::new(Reason::DeadlineExceeded, "nobody polls the scrub"));
            }
        }
        // The rows may have been deleted, or have passed to a child, before they were read.
        peer.check_holds(namespace).map_err(|error| {
            Error::new(error.reason, "the namespace moved during the scrub; run it again")
        })?;
        recheck(engine, &peer).await?;
        if let Some(found) = peer.corruption().first() {
            let corruption = &mut request.lock().progress.corruption;
            corruption.insert(peer.id().0, found);
        }
    }
    Ok(())
}

fn scrub_of_replica(peer: &Peer) -> Scrub {
    let namespaces = peer.cell().with(|summary| Vec::from_iter(summary.namespaces.keys().copied()));
    Scrub::new(peer.descriptor(), &namespaces)
}

/// Scrubs a replica that is marked as corrupt up to the first finding, and clears the mark if there is none.
async fn recheck(engine: &Arc<dyn Engine>, peer: &Peer) -> Result<(), Error> {
    let corruption = peer.corruption();
    if corruption.first().is_none() {
        return Ok(());
    }
    let (found, mut scrub) = (corruption.found(), scrub_of_replica(peer));
    clear_cache(engine).await?;
    while corruption.found() == found
        && let Some((advanced, _)) = step(engine, peer, scrub).await?
    {
        scrub = advanced;
    }
    corruption.clear(found);
    Ok(())
}

/// Rechecks the replicas whose marks rest on disk errors or on an earlier process, less often as the marks age.
pub(crate) async fn recheck_disk_errors(
    scrubs: &Scrubs,
    context: &PeerContext,
    peers: impl Fn() -> Vec<Arc<Peer>>,
) {
    let mut checked_at = Instant::now();
    loop {
        sleep(RECHECK_INTERVAL).await;
        let pause = checked_at.elapsed();
        for peer in peers() {
            if peer.corruption().doubted_for().is_some_and(|age| pause >= FIRST_DELAY.min(age / 4))
            {
                let _reading = scrubs.reading.lock().await;
                if let Err(error) = recheck(&context.engine, &peer).await {
                    tracing::warn!(%error, "the scrub of a corrupt replica failed and will be retried");
                }
                checked_at = Instant::now();
            }
        }
    }
}

/// Scrubs all replicas soon after the store starts, and then once per `storage.scrub_interval`.
pub(crate) async fn run_in_background(
    scrubs: &Scrubs,
    context: &PeerContext,
    peers: impl Fn() -> Vec<Arc<Peer>>,
) {
    let (mut since, mut max_delay) = (Instant::now(), FIRST_DELAY);
    loop {
        let interval = context.config.load().storage.scrub_interval;
        let wait = match rate(context) {
            Some(_) => interval.min(max_delay).saturating_sub(since.elapsed()),
            None => RECHECK_INTERVAL,
        };
        if !wait.is_zero() {
            sleep(wait.min(RECHECK_INTERVAL)).await;
            continue;
        }
        (since, max_delay) = (Instant::now(), FIRST_DELAY);
        match scrub_store(scrubs, context, &peers).await {
            Ok(Some(bytes)) => {
                let elapsed_ms = since.elapsed().as_millis() as u64;
                tracing::info!(bytes, elapsed_ms, "background scrub completed");
                scrubs.completed_ms.store(context.clock.unix_ms(), Ordering::Relaxed);
                max_delay = Duration::MAX;
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "background scrub failed and will be retried");
                since = Instant::now();
            }
        }
    }
}

/// Bytes per second that the background scrub may read, or `None` if it is disabled.
fn rate(context: &PeerContext) -> Option<u64> {
    let storage = &context.config.load().storage;
    let rate = storage.scrub_rate.as_bytes();
    (rate > 0 && !storage.scrub_interval.is_zero()).then_some(rate)
}

/// Returns the bytes read, or `None` if the scrub was disabled meanwhile.
async fn scrub_store(
    scrubs: &Scrubs,
    context: &PeerContext,
    peers: impl Fn() -> Vec<Arc<Peer>>,
) -> Result<Option<u64>, Error> {
    let (engine, mut total) = (&context.engine, 0);
    clear_cache(engine).await?;
    for peer in peers() {
        // The caches may hide what was found since they were cleared.
        if peer.corruption().first().is_some() {
            clear_cache(engine).await?;
        }
        let (found, mut scrub) = (peer.corruption().found(), scrub_of_replica(&peer));
        let mut has_compared_digests = true;
        loop {
            let reading = scrubs.reading.lock().await;
            let Some((advanced, mut unthrottled_bytes)) = step(engine, &peer, scrub).await? else {
                break;
            };
            drop(reading);
            (scrub, total) = (advanced, total + unthrottled_bytes);
            // A second at a time, so that a very low rate delays neither a reload nor the snapshot's release.
            while unthrottled_bytes > 0 {
                let Some(rate) = rate(context) else {
                    return Ok(None);
                };
                let slice_bytes = unthrottled_bytes.min(rate);
                sleep(Duration::from_secs_f64(slice_bytes as f64 / rate as f64)).await;
                unthrottled_bytes -= slice_bytes;
                if let Some(namespace) = scrub.release_snapshot(MAX_SNAPSHOT_AGE) {
                    has_compared_digests = false;
                    tracing::info!(
                        region = peer.id().0,
                        namespace_id = namespace.0,
                        "the namespace is too large to recompute its digest at storage.scrub_rate; verifying checksums only"
                    );
                }
            }
        }
        if has_compared_digests {
            peer.corruption().clear(found);
        }
    }
    Ok(Some(total))
}

/// Reads one piece and records any corruption. Returns the scrub and the bytes read, or `None` at the end.
async fn step(
    engine: &Arc<dyn Engine>,
    peer: &Peer,
    mut scrub: Scrub,
) -> Result<Option<(Scrub, u64)>, Error> {
    let engine = engine.clone();
    let (step, scrub) = blocking(move || (scrub.step(engine.as_ref()), scrub)).await?;
    let bytes = match step {
        Ok(Step::Done) => return Ok(None),
        Ok(Step::Read(bytes)) => bytes,
        Ok(Step::Installing) => {
            sleep(RECHECK_INTERVAL).await;
            0
        }
        Err(error) if error.is_bad_read() => {
            peer.corruption().record_error(ReadKind::Scrub, &error);
            0
        }
        Err(error) => return Err(error.into()),
    };
    Ok(Some((scrub, bytes)))
}

async fn clear_cache(engine: &Arc<dyn Engine>) -> Result<(), Error> {
    let engine = engine.clone();
    blocking(move || engine.clear_cache()).await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let interrupted = |error| Error::new(Reason::NotReady, format!("the scrub stopped: {error}"));
    tasks::blocking(work).await.map_err(interrupted)
}
