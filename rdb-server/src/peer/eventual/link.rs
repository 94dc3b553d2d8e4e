//! Replication to one other replica: pushes entries as they are synced, polls its progress and backs off on
//! failure. If that replica cannot connect to this store, the link also fetches its entries.
//!
//! [`rdb_region::eventual::outbox`] selects the entries, [`rdb_region::eventual::window`] limits the bytes in
//! flight, [`rdb_region::eventual::shares`] lets quiet namespaces pass a flood, and the transport handles ordering.
//! Entries come from [`rdb_region::eventual::tail`], or else from disk.
//!
//! Invariant: only synced entries are read.

use super::reporting::report_from_wire;
use super::sealing::fetch_from;
use super::writer::Job;
use super::{ASLEEP_INTERVAL, POLL_SLOT_MS, Shared};
use crate::peer::corruption::ReadKind;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use rdb_proto::convert::vector;
use rdb_proto::raft::{self, OriginRun, peer_request, peer_response};
use rdb_raft::transport::{Lane, TransportError};
use rdb_region::eventual::applier::MAX_ENTRY_BYTES;
use rdb_region::eventual::outbox::{Held, Outbox, Run};
use rdb_region::eventual::shares::{PushSize, Shares};
use rdb_region::eventual::window::Window;
use rdb_region::layout::eventual as layout;
use rdb_runtime::disk_space::Level;
use rdb_storage::Family;
use rdb_types::{Epoch, NamespaceId, StoreId, VersionVector};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of entries in one push.
const PUSH_ENTRIES: usize = 1024;
/// The pause after a push that drained the log, so that the next one is batched. A push, and the batch and disk sync
/// that it causes on the receiver, cost the same for one write as for a hundred.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The interval between polls of the other replica's progress.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of a push. A push lost in a partition occupies the window for this long after the partition heals.
const PUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// A push has [`PUSH_TIMEOUT`] once more for each of these, because sending a large entry twice would delay it further.
const TIMED_BYTES: usize = 4 << 20;
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough for a full response on a slow link.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The initial and maximum backoff after a failure.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// The response to a push or a poll, or the end of a fetch.
enum Completion {
    Fetched,
    Pushed { runs: Vec<Run>, size: PushSize, reply: Result<peer_response::Body, TransportError> },
    Reports { sent_at: Instant, reply: Result<peer_response::Body, TransportError> },
}

/// Replicates to `to` until the region stops or `to` is no longer a member.
pub(super) async fn run(shared: Arc<Shared>, to: StoreId) {
    let mut link = Link {
        outbox: Outbox::new(),
        shared: shared.clone(),
        to,
        next_namespace: NamespaceId(0),
        backoff: BACKOFF.0,
        paused_until: None,
        window: Window::default(),
        shares: Shares::default(),
    };
    let mut synced = shared.synced.subscribe();
    let mut in_flight: FuturesUnordered<BoxFuture<'static, Completion>> = FuturesUnordered::new();
    let (mut is_polling, mut next_poll_at) = (false, Instant::now());
    let mut is_fetching = false;
    let (mut pacer, mut slot_offset) = (shared.core.sleep.pacer(), Duration::ZERO);
    loop {
        let now = Instant::now();
        let poll_at = match shared.core.sleep.is_asleep() {
            true => next_poll_at + (ASLEEP_INTERVAL - REPORT_INTERVAL) - slot_offset,
            false => next_poll_at,
        };
        if !is_polling && now >= poll_at {
            in_flight.push(link.poll_reports());
            is_polling = true;
            slot_offset = Duration::from_millis(shared.core.clock.unix_ms() % POLL_SLOT_MS);
        }
        link.paused_until.take_if(|until| now >= *until);
        while link.may_push()
            && let Some(push) = link.push()
        {
            in_flight.push(push);
        }
        // Considers only future deadlines. A poll in flight is not due again, and a past deadline would make this task
        // spin.
        let mut wake = now + PUSH_TIMEOUT;
        if !is_polling {
            wake = wake.min(poll_at);
        }
        if let Some(until) = link.paused_until {
            wake = wake.min(until);
        }
        tokio::select! {
            biased;
            () = shared.stop.cancelled() => return,
            Some(completion) = in_flight.next(), if !in_flight.is_empty() => match completion {
                Completion::Pushed { runs, size, reply } => link.on_push_reply(&runs, &size, reply),
                Completion::Reports { sent_at, reply } => {
                    is_polling = false;
                    next_poll_at = sent_at.max(Instant::now() - REPORT_INTERVAL) + REPORT_INTERVAL;
                    let runs = link.on_reports(sent_at, reply);
                    if !runs.is_empty() && !std::mem::replace(&mut is_fetching, true) {
                        in_flight.push(Box::pin(fetch(shared.clone(), to, runs)));
                    }
                }
                Completion::Fetched => is_fetching = false,
            },
            // New entries matter only while a push is allowed.
            changed = synced.changed(), if link.may_push() => if changed.is_err() { return },
            () = pacer.changed(), if poll_at > next_poll_at => {}
            () = tokio::time::sleep_until(wake) => {}
        }
        if !shared.other_replicas().contains(&to) && in_flight.is_empty() {
            // The store is no longer a member, or not yet one. Check again after a pause.
            tokio::select! {
                biased;
                () = shared.stop.cancelled() => return,
                () = tokio::time::sleep(BACKOFF.1) => {}
            }
            if !shared.other_replicas().contains(&to) {
                return;
            }
        }
    }
}

/// Fetches runs and merges them like a push. Whatever fails is selected again after a later report.
async fn fetch(shared: Arc<Shared>, from: StoreId, runs: Vec<(Epoch, Run)>) -> Completion {
    shared.core.sleep.wake();
    for (Epoch(epoch), run) in runs {
        let (namespace_id, origin) = (run.namespace.0, u32::from(run.origin.get()));
        let (mut first, last) = (run.first, run.last);
        while first <= last && shared.core.disk_levels.local() != Level::Full {
            let request = raft::FetchOrigins { namespace_id, epoch, origin, first, last };
            let Ok(entries) = fetch_from(&shared, from, request, FETCH_TIMEOUT).await else {
                break;
            };
            let runs = vec![OriginRun { namespace_id, epoch, origin, entries }];
            if !shared.fits(&runs) {
                break;
            }
            let merged =
                shared.do_job(|reply| Job::Push { from, runs, reply, _permit: None }).await;
            let applied = shared.durable_state(run.namespace).vector.get(run.origin);
            if merged.is_err() || applied < first {
                break;
            }
            first = applied + 1;
        }
    }
    Completion::Fetched
}

struct Link {
    shared: Arc<Shared>,
    to: StoreId,
    outbox: Outbox,
    /// The namespace that the next push starts with, so that a busy one cannot starve the others.
    next_namespace: NamespaceId,
    backoff: Duration,
    /// No pushes are sent until this time.
    paused_until: Option<Instant>,
    window: Window,
    shares: Shares,
}

impl Link {
    fn call(
        &self,
        lane: Lane,
        request: peer_request::Body,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer_response::Body, TransportError>> {
        let shared = &self.shared;
        shared.core.transport.call(self.to, lane, shared.region, request, timeout)
    }

    fn poll_reports(&self) -> BoxFuture<'static, Completion> {
        let sent_at = Instant::now();
        // The control lane keeps the poll from queueing behind pushes.
        let request = peer_request::Body::Reports(raft::ReportsRequest {});
        let reply = self.call(Lane::Control, request, REPORT_TIMEOUT);
        Box::pin(async move { Completion::Reports { sent_at, reply: reply.await } })
    }

    /// Records the other replica's reports, and returns the runs to fetch from it.
    fn on_reports(
        &mut self,
        sent_at: Instant,
        reply: Result<peer_response::Body, TransportError>,
    ) -> Vec<(Epoch, Run)> {
        let Ok(peer_response::Body::Reports(reply)) = reply else {
            // Any pushes in flight will get no response either.
            return Vec::new();
        };
        let mut to_fetch = Vec::new();
        let shared = self.shared.clone();
        let mut reports = shared.reports.lock();
        for wire in &reply.reports {
            // A malformed report is ignored.
            let Some((namespace, report)) = report_from_wire(wire) else {
                continue;
            };
            if shared.serving_state(namespace).is_none_or(|served| served.epoch != report.epoch) {
                self.outbox.reset(namespace);
                continue;
            }
            let (me, state) = (shared.core.me, shared.state(namespace));
            // Pushed writes are already in the durable state, but the writer may publish the readable state slightly
            // later.
            let durable = shared.durable_state(namespace);
            let last = state.vector.get(me).max(durable.vector.get(me));
            let remote_last = report.vector.get(me);
            // A restart skips sequence numbers, which hides where this disk's log ended. No other replica's log should
            // end within the skipped range, or have a skip that starts later in it.
            let skipped_there = report.skipped.iter().filter(|(origin, ..)| *origin == me);
            let lost_before = skipped_there
                .map(|(_, first, _)| first - 1)
                .chain([remote_last])
                .find_map(|end| durable.skipped.lost_before(me, end));
            if let Some(last) = lost_before.or((remote_last > last).then_some(last)) {
                let _ = shared.core.fatal.send(Some(format!(
                    "store {} holds write {remote_last} of this store in namespace {namespace}, and this disk ends at {last}: it is older than what the cluster has seen. Was it restored from an older copy? Bring back the directory that was used last, or replace this store: start one with a new --store-id, --join and --replace",
                    self.to
                ).into()));
                return Vec::new();
            }
            self.outbox.acknowledged(namespace, &report.vector);
            reports.record_report(namespace, self.to, report, reply.applied_index, sent_at);
            reports.applied(namespace, &state.vector);
            let runs = reports.runs_to_fetch(namespace, self.to, &state.vector);
            to_fetch.extend(runs.into_iter().map(|run| (Epoch(wire.epoch), run)));
        }
        to_fetch
    }

    fn on_push_reply(
        &mut self,
        runs: &[Run],
        size: &PushSize,
        reply: Result<peer_response::Body, TransportError>,
    ) {
        self.shares.ended(size);
        match &reply {
            Ok(_) => self.window.answered(size.bytes()),
            Err(_) => self.window.failed(size.bytes()),
        }
        let mut pause = self.backoff;
        if let Err(TransportError::Refused(error)) = &reply
            && error.reason == rdb_types::Reason::NoSpace
        {
            // The replica receives a push before it rejects it, so a large one would keep the link full.
            pause *= (1 + size.bytes() / TIMED_BYTES) as u32;
            if self.backoff == BACKOFF.0 {
                tracing::warn!(%error, "a replica accepts no eventual writes");
            }
        }
        if let Ok(peer_response::Body::PushOrigins(reply)) = reply {
            for part in &reply.vectors {
                let namespace = NamespaceId(part.namespace_id);
                let served = self.shared.serving_state(namespace);
                match vector(&part.vector) {
                    Some(vector) if served.is_some_and(|served| served.epoch.0 == part.epoch) => {
                        self.acknowledged(namespace, &vector);
                        let mut reports = self.shared.reports.lock();
                        reports.acknowledged(namespace, self.to, vector, Instant::now());
                    }
                    // The replica is in an earlier or later epoch. Its next report shows which.
                    _ => self.outbox.reset(namespace),
                }
            }
        }
        if self.outbox.answered(runs) {
            self.backoff = BACKOFF.0;
        } else {
            self.paused_until = Some(Instant::now() + pause);
            // Doubles the backoff once for all pushes that were in flight together.
            if self.outbox.is_open() {
                self.backoff = (self.backoff * 2).min(BACKOFF.1);
            }
        }
    }

    fn may_push(&self) -> bool {
        self.paused_until.is_none()
            && !self.outbox.is_recovering()
            && (self.is_window_open() || self.shares.allows_extra_push())
    }

    fn is_window_open(&self) -> bool {
        self.outbox.is_open() && self.window.is_open()
    }

    /// Sends the next push, if there is anything to send.
    fn push(&mut self) -> Option<BoxFuture<'static, Completion>> {
        let shared = self.shared.clone();
        let served = shared.served();
        let push_bytes = self.window.push_bytes();
        let after = served.range(self.next_namespace..);
        let order: Vec<_> = after
            .chain(served.range(..self.next_namespace))
            .map(|(namespace, served)| (*namespace, *served))
            .collect();
        let (mut runs, mut wire, mut bytes, mut count) = (Vec::new(), Vec::new(), 0, 0);
        let is_extra = !self.is_window_open();
        let mut push_size = PushSize { is_extra, runs: Vec::new() };
        for (namespace, served) in order {
            if bytes >= push_bytes || count >= PUSH_ENTRIES {
                break;
            }
            if is_extra && !self.shares.is_light(namespace, push_bytes) {
                continue;
            }
            let durable = shared.durable_state(namespace);
            let written = shared.state(namespace);
            let held = Held {
                vector: &durable.vector,
                // Rows are deleted when the truncation is written, not when it is synced.
                truncated: &written.truncated,
            };
            let wanted = {
                let reports = shared.reports.lock();
                self.outbox.runs(namespace, shared.core.me, held, |origin| {
                    origin != self.to
                        && reports.needs_relay(namespace, self.to, origin, held.vector)
                })
            };
            for run in wanted {
                let Some((entries, size, last)) =
                    self.read(run, served.last_seal, push_bytes.saturating_sub(bytes))
                else {
                    continue;
                };
                // A run gives at least one entry, and two of the largest do not fit in a message.
                if bytes > 0 && bytes + size > MAX_ENTRY_BYTES {
                    continue;
                }
                bytes += size;
                push_size.runs.push((namespace, size));
                count += entries.len();
                runs.push(Run { last, ..run });
                wire.push(OriginRun {
                    namespace_id: namespace.0,
                    epoch: served.epoch.0,
                    origin: u32::from(run.origin.get()),
                    entries,
                });
            }
            // An extra push skips the busy namespaces, which must not lose their turn.
            if !is_extra {
                self.next_namespace = NamespaceId(namespace.0 + 1);
            }
        }
        if wire.is_empty() {
            return None;
        }
        self.outbox.sent(&runs);
        self.window.sent(bytes);
        self.shares.sent(&push_size);
        if !is_extra && bytes < push_bytes && count < PUSH_ENTRIES {
            self.paused_until = Some(Instant::now() + BATCH_DELAY);
        }
        let push = peer_request::Body::PushOrigins(raft::PushOrigins {
            runs: wire,
            accepting_data: shared.core.disk_levels.local() == Level::Normal,
        });
        let reply = self.call(Lane::Origins, push, PUSH_TIMEOUT * (1 + bytes / TIMED_BYTES) as u32);
        Some(Box::pin(
            async move { Completion::Pushed { runs, size: push_size, reply: reply.await } },
        ))
    }

    /// Reads about `max_bytes` bytes from the start of a run. Returns the entries, their size and the last sequence number.
    fn read(&self, run: Run, last_seal: Epoch, max_bytes: usize) -> Option<Piece> {
        let shared = &self.shared;
        if run.origin == shared.core.me {
            let tail = shared.tail.lock();
            if let Some(piece) = take_piece(tail.read(run, last_seal), max_bytes) {
                return Some(piece);
            }
        }
        let range = layout::entries(shared.home, run.namespace, run.origin, run.first, run.last);
        let rows = shared.core.engine.scan(Family::OriginLog, &range, false);
        let entries = rows.map_while(|row| match row {
            Ok((key, value)) => Some((layout::sequence_of(&key)?, value)),
            // An unreadable entry is not sent. A replica that already has it relays it.
            Err(error) => {
                shared.core.corruption.record_error(ReadKind::Sent, &error);
                None
            }
        });
        take_piece(entries, max_bytes)
    }

    /// Records that the other replica has everything in `vector`.
    fn acknowledged(&mut self, namespace: NamespaceId, vector: &VersionVector) {
        self.outbox.acknowledged(namespace, vector);
        let (others, own_last) = (self.shared.other_replicas(), vector.get(self.shared.core.me));
        self.shared.tail.lock().acknowledged(namespace, (self.to, own_last), &others);
    }
}

/// Encoded entries, their size and the last sequence number.
type Piece = (Vec<Bytes>, usize, u64);

/// Takes about `max_bytes` bytes of numbered entries, and at least one if there is any.
fn take_piece(numbered: impl Iterator<Item = (u64, Bytes)>, max_bytes: usize) -> Option<Piece> {
    let (mut entries, mut size, mut last) = (Vec::new(), 0, None);
    for (sequence, entry) in numbered.take(PUSH_ENTRIES) {
        size += entry.len();
        last = Some(sequence);
        entries.push(entry);
        if size >= max_bytes {
            break;
        }
    }
    last.map(|last| (entries, size, last))
}
