//! A replica's background task: logs leader and quorum changes, stops the Raft timers during sleep, transfers leadership
//! when needed, and proposes the ticks that expire records.
//!
//! Quorum state comes from [`super::quorum`].

use super::Peer;
use super::corruption::ReadKind;
use super::eventual::PolicyTable;
use super::sleep::DORMANT_INTERVAL;
use super::takeover::Takeovers;
use rdb_proto::raft;
use rdb_raft::{LogRetention, RaftStatus};
use rdb_region::{dates, expiring, sweep};
use rdb_runtime::clock::{SkewState, StoreClock};
use rdb_runtime::error::Ending;
use rdb_storage::Family;
use rdb_types::{NamespaceId, RegionId, Shift, StoreId};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The interval between the passes of a replica that is awake.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval of the slowest work, and between the passes of a sleeping replica.
const SLOW_INTERVAL: Duration = Duration::from_secs(1);
/// How long a store with a skewed clock keeps a leadership that has returned to it.
const STEP_DOWN_INTERVAL: Duration = Duration::from_secs(60);
/// A follower needs each commit index at once for this long after its last request from a client.
const CLIENT_MEMORY: Duration = Duration::from_secs(10);

/// When a replica last served a client.
struct ClientActivity {
    requests: u64,
    at: Option<Instant>,
}

impl ClientActivity {
    /// Whether nobody would notice if the replica applied entries a little later.
    fn can_wait(&mut self, peer: &Peer) -> bool {
        let requests = peer.requests.load(Relaxed);
        if std::mem::replace(&mut self.requests, requests) != requests
            || peer.is_awaited.swap(false, Relaxed)
            || peer.cell.history().is_watched()
        {
            self.at = Some(Instant::now());
        }
        peer.id() != RegionId::META && self.at.is_none_or(|at| at.elapsed() >= CLIENT_MEMORY)
    }
}

impl Peer {
    /// Whether the ticks have rows of a strong namespace to place or to sweep.
    pub(crate) fn has_due_work(&self, namespace: NamespaceId) -> bool {
        let (has_rows, is_placing) = self.cell.with(|it| {
            it.namespaces.get(&namespace).map_or((false, false), |it| {
                (
                    it.collections.is_some(),
                    it.deferred.iter().any(rdb_region::deferred::is_committed),
                )
            })
        });
        let first_marker =
            || self.engine.scan(Family::Data, &sweep::markers(namespace), false).next();
        is_placing || (has_rows && matches!(first_marker(), Some(Ok(_))))
    }

    /// The earliest Unix expiry time of each strong namespace that has one.
    fn earliest_expiries(&self) -> Vec<(NamespaceId, u64)> {
        let first_owned =
            |from| self.cell.with(|it| it.namespaces.range(from..).next().map(|(id, _)| *id));
        expiring::earliest_per_namespace(self.engine.as_ref(), self.home(), first_owned)
            .map_while(|first| self.corruption.check(ReadKind::Expiry, first).ok())
            .filter(|(namespace, _)| self.is_strong(*namespace))
            .collect()
    }

    /// The earliest of those. Committed deferred rows are due at once.
    fn next_expiry_ms(&self, earliest: &[(NamespaceId, u64)]) -> Option<u64> {
        let deferred = self.cell.with(|it| {
            it.namespaces.values().flat_map(|it| &it.deferred).map(|it| it.expires_at_ms).min()
        });
        earliest.iter().map(|(_, at_ms)| *at_ms).chain(deferred).min()
    }

    /// The [dates] for the next tick. Those of a load wait for its end, because it may send a record again.
    fn pending_dates(
        &self,
        earliest: &[(NamespaceId, u64)],
        lead: Shift,
        now_ms: u64,
    ) -> Vec<bytes::Bytes> {
        let is_restoring =
            |id| self.cell.with(|it| it.namespaces.get(id).is_some_and(|it| it.is_restoring()));
        // The rows of later dates go with their records.
        let past = |(id, at_ms): &(NamespaceId, u64)| (*id, now_ms.min(at_ms.saturating_sub(1)));
        let namespaces = earliest.iter().filter(|(id, _)| !is_restoring(id)).map(past);
        let pending =
            dates::pending(self.engine.as_ref(), self.home(), namespaces, |it| it != lead);
        let pending = self.corruption.check(ReadKind::Expiry, pending).ok().flatten();
        pending.map_or_else(Vec::new, |(_, rows)| rows)
    }

    /// Whether this replica neither stands for election nor leads, because it could not serve the region.
    pub(super) fn abstains(&self) -> bool {
        self.is_resyncing() || self.yields_to_faster_disks()
    }

    async fn abstain_if_due(&self, is_abstaining: &mut bool) {
        let abstains = self.abstains();
        if abstains != *is_abstaining {
            self.raft.allow_elections(!abstains);
            *is_abstaining = abstains;
        }
        if abstains || self.leads_unreachably() {
            // Retried on the next iteration.
            let _ = self.transfer_leader(None).await;
        }
    }

    /// Transfers leadership while the local clock cannot be used for timestamps, because the region's time would stand
    /// still. If leadership returns, it waits before it does so again: the other stores may be no better, or gone.
    /// `stepped_down_at` records when it lost leadership after the clock was found wrong.
    async fn step_down_if_clock_skewed(
        &self,
        skew_state: SkewState,
        was_logged: &mut bool,
        stepped_down_at: &mut Option<Instant>,
    ) {
        let clock_problem = match skew_state {
            SkewState::Fine => None,
            SkewState::Unconfirmed(until) if Instant::now() < until => None,
            SkewState::Unconfirmed(_) => Some("not confirmed by a majority".to_owned()),
            SkewState::Skewed(skew) => Some(skew.to_string()),
        };
        let Some(clock_problem) = clock_problem else {
            (*was_logged, *stepped_down_at) = (false, None);
            return;
        };
        if stepped_down_at.take_if(|at| at.elapsed() >= STEP_DOWN_INTERVAL).is_some() {
            *was_logged = false;
        }
        if *was_logged && !self.quorum.is_leader() {
            stepped_down_at.get_or_insert_with(Instant::now);
        }
        if stepped_down_at.is_some() || self.quorum.voters().len() < 2 {
            return;
        }
        match self.transfer_leader(None).await {
            Ok(true) if !std::mem::replace(was_logged, true) => tracing::warn!(
                region = self.id().0,
                "transferring leadership because the local clock is {clock_problem}"
            ),
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(region = self.id().0, %error, "could not transfer leadership")
            }
        }
    }

    /// Transfers leadership away from a replica with corrupt data, because a leader serves everyone's reads and
    /// snapshots. The replica still votes, keeps the log and stands for election. It may be the only one with all
    /// acknowledged writes, and then leads until an intact one has them.
    async fn step_down_if_corrupt(&self) {
        let is_better = |it| it != self.me && !self.is_silent(it) && self.is_fit_to_lead(it);
        if self.corruption.first().is_none() || !self.quorum.voters().into_iter().any(is_better) {
            return;
        }
        match self.transfer_leader(None).await {
            Ok(true) => tracing::warn!(
                region = self.id().0,
                "transferring leadership because local data is corrupt"
            ),
            Ok(false) => {}
            Err(error) => {
                tracing::debug!(region = self.id().0, %error, "could not transfer leadership")
            }
        }
    }
}

/// Refreshes the quorum state sent to followers. Logs leader changes, quorum loss and recovery, and the failure of the
/// Raft node.
pub(super) async fn monitor_replica(
    peer: std::sync::Weak<Peer>,
    clock: Arc<StoreClock>,
    policies: Arc<PolicyTable>,
    mut takeovers: Takeovers,
    (fatal, cluster): (watch::Sender<Option<Ending>>, Arc<crate::cluster::Cluster>),
    stop: CancellationToken,
) {
    let (mut leader, mut available) = (None, true);
    // A leader remembered from before the start is not a new election, and may be long gone.
    let leader_at_start = peer.upgrade().map(|peer| (peer.quorum.leader(), peer.position().term));
    let (mut was_logged, mut stepped_down_at, mut is_abstaining) = (false, None, false);
    let (mut iteration, mut warned_of_space) = (0u32, false);
    let (mut retention, mut staleness_bound, mut last_move) = (LogRetention::default(), None, None);
    let mut status = peer.upgrade().map(|peer| peer.raft.status().clone());
    let Some(mut pacer) = peer.upgrade().map(|peer| peer.raft.sleep().pacer()) else { return };
    let (mut is_ticking, mut activity) = (true, ClientActivity { requests: 0, at: None });
    loop {
        let was_asleep = pacer.was_asleep();
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = pacer.wait(POLL_INTERVAL, SLOW_INTERVAL) => {}
        }
        let Some(peer) = peer.upgrade() else { return };
        let region = peer.id().0;
        peer.quorum.refresh_view();
        peer.inbound.let_commits_wait(activity.can_wait(&peer));
        if peer.raft.sleep().needs_ticks(peer.position().term) != is_ticking {
            is_ticking = !is_ticking;
            peer.raft.set_ticks(is_ticking).await;
        }
        iteration = iteration.wrapping_add(1);
        if iteration.is_multiple_of(5) || was_asleep {
            peer.check_disk_space();
            peer.sample_commit_index();
            peer.abstain_if_due(&mut is_abstaining).await;
            // A store that has just started is not ready before it has caught up.
            peer.reads.catch_up();
        }
        if iteration % 50 == 1 || was_asleep {
            staleness_bound = peer.tightest_bound(&policies);
        }
        if let Some(bound) = staleness_bound {
            peer.reads.keep_within(bound);
        }
        if iteration.is_multiple_of(50) || (was_asleep && pacer.was_asleep()) {
            // Confirms freshness once a second, so that a stale read during a partition can report its bound.
            peer.reads.staleness();
            if peer.snapshots_in_flight.take_deferred_compaction() {
                peer.raft.trigger_snapshot().await;
            }
            peer.keep_log_for_learners();
            peer.trim_log(&mut retention).await;
            peer.drop_abandoned_snapshots();
            peer.step_down_if_corrupt().await;
            peer.step_down_if_full(&mut warned_of_space).await;
            peer.step_down_if_clock_skewed(
                clock.skew_state(),
                &mut was_logged,
                &mut stepped_down_at,
            )
            .await;
            peer.move_to_preferred_zone(&mut last_move).await;
        }
        let current_leader = peer.quorum.leader();
        let term = peer.position().term;
        if current_leader != leader {
            match current_leader {
                Some(last)
                    if leader_at_start == Some((current_leader, term))
                        && !peer.quorum.is_leader() =>
                {
                    tracing::info!(region, term, leader = last.get(), "last known leader");
                }
                Some(elected) => tracing::info!(
                    region,
                    term,
                    leader = elected.get(),
                    here = peer.quorum.is_leader(),
                    "leader elected"
                ),
                None => {
                    tracing::info!(region, term, lost = leader.map(StoreId::get), "leader lost")
                }
            }
            if let Some(elected) = current_leader {
                takeovers.elected(&peer, elected);
            }
            leader = current_leader;
        }
        let has_quorum = peer.quorum.available();
        if has_quorum != available {
            let (reached, needed) = peer.quorum.reached_and_needed();
            if has_quorum {
                tracing::info!(region, term, reached, needed, "quorum restored");
            } else {
                tracing::warn!(
                    region,
                    term,
                    reached,
                    needed,
                    "no leader with a quorum: writes and linearizable reads are refused"
                );
            }
            available = has_quorum;
        }
        if peer.inbound.has_reverted() {
            let why = format!(
                "this data directory is an older copy: its log of region {region} lacks entries that this store has acknowledged. \
                 Never start a store from a copy or a disk snapshot. Keep its directories, and replace it with `rdb-server --join ... --replace`"
            );
            return cluster
                .end_outdated(&rdb_runtime::error::Error::new(rdb_types::Reason::Refused, why));
        }
        if let Some(why) = peer.log.contradicted() {
            tracing::error!(region, "{why}");
            let _ = fatal.send(Some(why.into()));
            return;
        }
        if let Some(error) = status.as_mut().and_then(RaftStatus::failure)
            && !stop.is_cancelled()
        {
            let why = format!("region {region} has stopped: {}", with_remedy(&error));
            tracing::error!(region, %error, "the region has stopped");
            let _ = fatal.send(Some(why.into()));
            return;
        }
    }
}

/// Adds a remedy to a Raft failure, unless it is corruption, which states its own. Raft keeps only the text of a storage error.
fn with_remedy(failure: &str) -> String {
    if failure.contains("stored data is corrupt") {
        return failure.to_owned();
    }
    format!(
        "{failure}. Free disk space or repair the disk if that is the cause, and start the store again"
    )
}

/// The interval between checks for expired records.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for applying a tick.
const TICK_TIMEOUT: Duration = Duration::from_secs(60);
/// A record that is overdue by more than this after a tick was left over by that tick.
const LONG_DUE_MS: u64 = 500;

/// On the leader, proposes a tick to advance the region's time when a record is due to expire and there are no writes,
/// or when dates must follow a corrected clock.
pub(super) async fn propose_ticks(
    peer: std::sync::Weak<Peer>,
    clock: Arc<StoreClock>,
    stop: CancellationToken,
) {
    let Some(mut pacer) = peer.upgrade().map(|peer| peer.raft.sleep().pacer()) else { return };
    let (mut has_overdue, mut asleep_delay) = (false, DORMANT_INTERVAL);
    let mut overdue_delay = Duration::ZERO;
    loop {
        let delay = if has_overdue { overdue_delay } else { EXPIRY_INTERVAL };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = pacer.wait(delay, asleep_delay) => {}
        }
        let Some(peer) = peer.upgrade() else { return };
        (has_overdue, asleep_delay) = (false, DORMANT_INTERVAL);
        if !peer.quorum.is_leader() {
            continue;
        }
        // Ticks also sweep the leftovers of an eventual period.
        let is_unswept = peer.cell.with(|summary| summary.unswept);
        let (earliest, lead) = (
            peer.earliest_expiries(),
            clock.agreed_lead().filter(|_| peer.no_space_in_region().is_none()),
        );
        let dates = lead.map(|it| peer.pending_dates(&earliest, it, clock.next_timestamp_ms()));
        let dates = dates.unwrap_or_default();
        let has_dates = !dates.is_empty();
        let due_ms = (is_unswept || has_dates).then_some(0);
        let Some(due_ms) = due_ms.or_else(|| peer.next_expiry_ms(&earliest)) else {
            continue;
        };
        // Compares with the time that the tick would carry, because an older tick would remove nothing.
        let left = Duration::from_millis(due_ms.saturating_sub(clock.next_timestamp_ms()));
        // The clock may be stepped or advanced during a long wait.
        asleep_delay = left.clamp(EXPIRY_INTERVAL, SLOW_INTERVAL);
        if left.is_zero() {
            // A failure is retried on the next iteration.
            let Ok(timestamp) = clock.reserve(1).await else {
                continue;
            };
            let clock_lead_ms = lead.unwrap_or_default().0;
            let tick = raft::Tick { timestamp: timestamp.0, dates, clock_lead_ms };
            let tick = raft::Command { kind: Some(raft::command::Kind::Tick(tick)) };
            // Ticks run one at a time. Each removes a limited number of records, so the next follows at once if overdue
            // ones remain.
            let applied = peer.command(tick, Instant::now() + TICK_TIMEOUT).await.is_ok();
            // The fields of a pinned hash stay overdue, and the dates of an upload's key stay too.
            let is_blocked = peer.cell.with(|it| {
                let mut deferred = it.namespaces.values().flat_map(|it| &it.deferred);
                deferred.any(|it| it.pinned_ms != 0 || has_dates)
            });
            overdue_delay = POLL_INTERVAL * u32::from(is_blocked);
            let long_due_ms = clock.next_timestamp_ms().saturating_sub(LONG_DUE_MS);
            let next_ms = || peer.next_expiry_ms(&peer.earliest_expiries());
            has_overdue = applied && (has_dates || next_ms().is_some_and(|ms| ms <= long_due_ms));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::with_remedy;
    use rdb_storage::StorageError;

    #[test]
    fn a_restart_is_not_suggested_for_corruption() {
        let corrupt = format!("when Write Apply: {}", StorageError::corruption("db", "bad footer"));
        assert_eq!(with_remedy(&corrupt), corrupt);
        let io = StorageError::Io { doing: "syncing", detail: "Input/output error".into() };
        assert!(with_remedy(&io.to_string()).ends_with("start the store again"));
    }
}
