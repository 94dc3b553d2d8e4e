//! Samples the waits of this store's disk, and has the other stores measure theirs while it is suspect.
//! [`rdb_runtime::disk_health`] decides.
//!
//! Invariant: sampling waits for neither the disk nor another store.

use crate::peer::PeerContext;
use crate::peer_manager::PeerManager;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rdb_proto::raft::{ClockReadingRequest, peer_request, peer_response};
use rdb_raft::transport::Lane;
use rdb_runtime::disk_health::{DelayMonitor, DiskState, SUSPECT, TICK};
use rdb_runtime::store_keys;
use rdb_runtime::tasks::blocking;
use rdb_storage::{Durability, Family, IoWatch, WriteBatch};
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval, sleep};

/// The pause between probes of this store's disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between requests to one store.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// A slower disk takes over no work.
const USABLE: Duration = Duration::from_millis(1500);

/// Publishes the disk's state. Never returns.
pub(super) async fn monitor(manager: Arc<PeerManager>, io: Arc<IoWatch>) {
    let (context, mut monitor) = (manager.context(), DelayMonitor::default());
    let (mut delays, mut asked) = (BTreeMap::new(), FuturesUnordered::new());
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            Some((store, delay)) = asked.next() => {
                delays.insert(store, delay);
                asked.push(ask(context, store, ASK_INTERVAL));
                continue;
            }
            _ = ticks.tick() => {}
        }
        let mut responding = delays.clone();
        responding.retain(|store, _| !manager.is_silent(*store));
        let state = monitor.sample(TICK * io.tick(), &responding);
        log_change(&context.disk_health.replace(state.clone()), state);
        manager.peers().iter().for_each(|peer| peer.follow_disk(state));
        if state.delay < SUSPECT {
            delays.clear();
            asked.clear();
            continue;
        }
        for store in context.cluster.others() {
            delays.entry(store).or_insert_with(|| {
                asked.push(ask(context, store, Duration::ZERO));
                None
            });
        }
    }
}

fn log_change(before: &DiskState, now: &DiskState) {
    match now.problem() {
        _ if (before.is_slow, before.is_withdrawn()) == (now.is_slow, now.is_withdrawn()) => {}
        Some(problem) if now.is_withdrawn() => {
            tracing::error!(
                "the disk is {problem}: this store gives up leadership and rejects requests"
            )
        }
        Some(problem) => {
            tracing::warn!("the disk is {problem}, and too few other stores are faster")
        }
        None => tracing::info!("the disk is fast again"),
    }
}

/// Asks for another store's [`measure`].
async fn ask(
    context: &PeerContext,
    store: StoreId,
    pause: Duration,
) -> (StoreId, Option<Duration>) {
    sleep(pause).await;
    let request = ClockReadingRequest { roster_revision: u64::MAX, measures_disk: true };
    let request = peer_request::Body::ClockReading(request);
    match context.transport.call(store, Lane::Control, RegionId(0), request, ASK_TIMEOUT).await {
        Ok(peer_response::Body::ClockReading(it))
            if it.disk_delay_ms > 0 || context.disk_health.state().is_hung =>
        {
            (store, Some(Duration::from_millis(it.disk_delay_ms)))
        }
        _ => (store, None),
    }
}

/// This disk's delay after a read and a synced write. `None` if the store cannot take over another's work anyway.
pub(crate) async fn measure(manager: &PeerManager) -> Option<Duration> {
    let context = manager.context();
    let delay = || context.disk_health.state().delay;
    // The first two keep probes from piling up.
    let can_serve = delay() < USABLE
        && !context.disk_levels.stalled()
        && manager.tables().stores.get(&context.me)?.state() == rdb_proto::raft::MemberState::Up;
    (can_serve && probe(context, true).await).then(delay)
}

/// Gives an idle disk something to wait for. A suspect one must also complete writes to count as fast again. Never returns.
pub(super) async fn keep_probing(manager: Arc<PeerManager>) {
    let context = manager.context();
    loop {
        sleep(PROBE_INTERVAL).await;
        probe(context, context.disk_health.state().delay >= SUSPECT).await;
    }
}

/// Returns whether it succeeded.
async fn probe(context: &PeerContext, writes: bool) -> bool {
    let Some(io) = context.io.clone() else { return true };
    let is_read = matches!(blocking(move || io.probe()).await, Ok(Ok(())));
    // An empty batch would need no sync. The row never exists.
    let mut batch = WriteBatch::new();
    batch.delete(Family::Region, store_keys::row("probe"));
    is_read && (!writes || context.committer.commit(batch, Durability::Synced).await.is_ok())
}
