//! Enforces the disk space policy of [`rdb_runtime::disk_space`] on a replica.
//!
//! The replica checks it before accepting writes from clients or other stores, and to decide whether to keep
//! leadership or purge the Raft log early. It also keeps that log within its size limit.
//!
//! Invariant: a write rejected here was never queued.

use super::Peer;
use rdb_proto::raft::{WriteOp, WriteResult, peer_request};
use rdb_raft::{LogRetention, RetentionInputs};
use rdb_region::leaders;
use rdb_runtime::disk_space::{Level, NoSpace, Voter, WriteFilter, grows, region_has_space};
use rdb_runtime::error::Error;
use rdb_types::{Mode, Reason, StoreId};
use std::pin::pin;
use std::time::Duration;
use tokio::time::Instant;

/// A store with no contact for this long counts as unreachable. Stores poll each other every second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Entries retained by an early log purge, for followers that lag slightly.
const RETAINED_ENTRIES: u64 = 64;
/// The wait for a triggered snapshot to register. A snapshot is only a view, so it is ready at once.
const SNAPSHOT_WAIT: Duration = Duration::from_millis(200);

impl Peer {
    /// Handles strong writes, local or forwarded. The leader rejects those that add data if no quorum has disk space.
    pub(super) async fn write_strong(
        &self,
        mut ops: Vec<WriteOp>,
        forwarded: bool,
        deadline: Instant,
    ) -> Result<Vec<WriteResult>, Error> {
        self.wake();
        let _ticket = self.take_ticket(&mut ops, deadline).await;
        let Some(no_space) = self.no_space_in_region() else {
            let write = pin!(self.write_deduplicated(ops, forwarded, deadline));
            return self.unless_interrupted(Reason::OutcomeUnknown, write).await;
        };
        let (write_filter, admitted) = WriteFilter::new(ops, no_space);
        let written = match admitted.is_empty() {
            true => Vec::new(),
            false => self.write_deduplicated(admitted, forwarded, deadline).await?,
        };
        Ok(write_filter.answers(written))
    }

    /// Handles clients' eventual writes; see [`super::eventual::Eventual::write`]. Rejects those that add data if the
    /// local disk is full.
    pub(crate) async fn write_eventual(
        &self,
        mut ops: Vec<WriteOp>,
        deadline: Instant,
    ) -> Result<Vec<WriteResult>, Error> {
        self.wake();
        self.eventual.await_sweep(&ops, deadline).await;
        let _ticket = self.take_ticket(&mut ops, deadline).await;
        let (disk, me, region) = (&self.disk_levels, self.me, self.id());
        let is_too_large = |op: &WriteOp| !disk.fits_write(op);
        let (write_filter, admitted) = match disk.local() {
            _ if disk.stalled() => {
                WriteFilter::new(ops, NoSpace::stalled(me, region).of_eventual())
            }
            Level::Normal if !ops.iter().any(is_too_large) => {
                // Only this store could answer a retry, so the reason is one that ends the call.
                let write = pin!(self.eventual.write(ops, deadline));
                return self.unless_interrupted(Reason::DeadlineExceeded, write).await;
            }
            level => {
                let is_low = level != Level::Normal;
                let no_space = match is_low && ops.iter().any(grows) {
                    true => NoSpace::here(me, region),
                    false => NoSpace::too_large(me, region),
                };
                let is_rejected = |op: &WriteOp| is_low && grows(op) || is_too_large(op);
                WriteFilter::rejecting(ops, no_space.of_eventual(), is_rejected)
            }
        };
        let written = match admitted.is_empty() {
            true => Vec::new(),
            false => self.eventual.write(admitted, deadline).await?,
        };
        Ok(write_filter.answers(written))
    }

    pub(super) fn no_space_in_region(&self) -> Option<NoSpace> {
        let stalled = self.disk_levels.stalled();
        if (self.view.accepting_data() && !stalled) || !self.quorum.is_leader() {
            return None;
        }
        if stalled {
            return Some(NoSpace::stalled(self.me, self.id()));
        }
        let voters = self.quorum.voters().into_iter();
        let short: Vec<StoreId> =
            voters.filter(|store| self.level_of(*store) != Level::Normal).collect();
        Some(NoSpace::in_region(self.id(), &short))
    }

    fn level_of(&self, store: StoreId) -> Level {
        match store == self.me {
            true => self.disk_levels.local(),
            false => self.disk_levels.of(store),
        }
    }

    /// Whether there has been no recent contact with another store.
    pub(super) fn is_silent(&self, store: StoreId) -> bool {
        self.contacts.age(store).is_none_or(|age| age > SILENCE_TIMEOUT)
    }

    fn voter(&self, store: StoreId) -> Voter {
        if store != self.me && self.is_silent(store) {
            return Voter::Silent;
        }
        match self.level_of(store) {
            Level::Normal => Voter::Normal,
            Level::AlmostFull | Level::Full => Voter::AlmostFull,
        }
    }

    /// Updates whether a quorum has disk space. The result gates writes and is sent to followers.
    pub(super) fn check_disk_space(&self) {
        // The common case: no store is low on space.
        let all_have_space =
            self.disk_levels.local() == Level::Normal && !self.disk_levels.any_low_on_space();
        let accepts_data = all_have_space || {
            let voters = self.quorum.voters().into_iter();
            let voters: Vec<Voter> = voters.map(|store| self.voter(store)).collect();
            // A full leader that cannot transfer leadership must not use up its remaining space.
            region_has_space(&voters) && self.disk_levels.local() != Level::Full
        };
        if self.view.accepting_data() != accepts_data {
            self.view.set_accepting_data(accepts_data);
            if self.quorum.is_leader() {
                self.log_change(accepts_data);
            }
        }
    }

    fn log_change(&self, accepts_data: bool) {
        let region = self.id().0;
        if accepts_data {
            tracing::info!(region, "a quorum has disk space again: accepting writes");
            return;
        }
        let voters = self.quorum.voters().into_iter();
        let short: Vec<u16> = voters
            .filter(|store| self.level_of(*store) != Level::Normal)
            .map(StoreId::get)
            .collect();
        tracing::warn!(
            region,
            ?short,
            "no quorum has disk space: writes are rejected (NO_SPACE); deletes and reads continue"
        );
    }

    /// If the leader's disk is full and a quorum has space, transfers leadership to a voter with space. New writes then
    /// need not be stored here. `was_logged` records that the transfer was logged.
    pub(super) async fn step_down_if_full(&self, was_logged: &mut bool) {
        if self.disk_levels.local() == Level::Normal {
            *was_logged = false;
            return;
        }
        let voters = self.quorum.voters();
        let with_space: Vec<StoreId> =
            voters.iter().copied().filter(|store| self.voter(*store) == Voter::Normal).collect();
        if with_space.len() < voters.len() / 2 + 1 {
            return;
        }
        let mut successors = self.successors();
        successors.retain(|it| with_space.contains(&it.store) && self.is_fit_to_lead(it.store));
        let Some(target) = leaders::choose(successors).map(|it| it.store) else { return };
        let region = self.id().0;
        match self.transfer_leader(Some(target)).await {
            Ok(true) if !std::mem::replace(was_logged, true) => tracing::warn!(
                region,
                to = target.get(),
                "transferring leadership because the local disk is full"
            ),
            Ok(_) => {}
            Err(error) => tracing::debug!(region, %error, "could not transfer leadership"),
        }
    }

    /// Returns `NO_SPACE` for another store's request that does not fit on this disk. The sender retries it.
    pub(super) fn reject_if_no_space(&self, request: &peer_request::Body) -> Option<Error> {
        let level = self.disk_levels.local();
        let is_rejected = match request {
            // Heartbeats are always accepted.
            peer_request::Body::Append(append) => {
                level == Level::Full && append.accepting_data && !append.entries.is_empty()
            }
            peer_request::Body::PushOrigins(push) => {
                level == Level::Full && push.accepting_data || !self.eventual.fits(&push.runs)
            }
            // Installing a snapshot needs twice the region's size.
            peer_request::Body::SnapshotChunk(_) if level != Level::Normal => {
                self.inbound.give_up_snapshot();
                true
            }
            peer_request::Body::SnapshotChunk(_) => self.inbound.did_not_fit(),
            _ => false,
        };
        is_rejected.then(|| {
            let why = match level {
                Level::Normal if matches!(request, peer_request::Body::PushOrigins(_)) => {
                    "a large write does not fit on it until space is freed"
                }
                Level::Normal => {
                    "a snapshot did not fit on it; the transfer is retried after a few minutes"
                }
                Level::AlmostFull | Level::Full => {
                    "it is full and accepts no data until space is freed"
                }
            };
            let message = format!("the disk of store {}, region {}: {why}", self.me, self.id());
            Error::new(Reason::NoSpace, message)
                .with("limit", "storage.reserve")
                .with("region", self.id())
        })
    }

    /// Applies the [`LogRetention`] policy. Called once a second.
    pub(super) async fn trim_log(&self, retention: &mut LogRetention) {
        let status = self.raft.status();
        let mut replicas = status.replicas().into_iter();
        let all_reachable = replicas.all(|store| store == self.me || !self.is_silent(store));
        // After a snapshot resync the log can end before the applied index.
        let applied = self.cell.applied_index().min(self.position().last_index);
        // Only a leader has followers.
        let matched = status.followers().into_iter();
        let slowest = matched.map(|(_, index)| index.unwrap_or(0)).min();
        let inputs = RetentionInputs {
            applied,
            replicated: all_reachable.then_some(slowest.unwrap_or(applied)),
            region_bytes: self.data_bytes(),
        };
        let Some(purge) = self.log.purge_due(retention, &inputs) else {
            return;
        };
        // A purge stops at the last snapshot. If a new one is needed, the next call purges the rest.
        if status.snapshot_index() < Some(purge.through) {
            if purge.overrides_transfers {
                self.snapshots_in_flight.force();
            }
            self.raft.trigger_snapshot().await;
        }
        self.raft.purge_log(purge.through).await;
    }

    /// The size of this replica's live keys and values.
    fn data_bytes(&self) -> u64 {
        let namespaces: Vec<_> = self.cell.with(|summary| {
            let states = summary.namespaces.iter();
            states.map(|(id, it)| (*id, it.mode, it.bytes)).collect()
        });
        let bytes = namespaces.into_iter().map(|(id, mode, bytes)| match mode {
            Mode::Strong => bytes,
            Mode::Eventual => self.eventual.state(id).bytes,
        });
        bytes.sum()
    }

    /// Frees space on a full disk by purging the log entries that no active replica needs, however few they are.
    pub(crate) async fn shorten_log(&self) {
        let followers = self.raft.status().followers().into_iter();
        let slowest = followers
            // A replica whose disk is full will need a snapshot anyway.
            .filter(|(store, _)| {
                self.voter(*store) != Voter::Silent && self.disk_levels.of(*store) != Level::Full
            })
            .map(|(_, matched)| matched.unwrap_or(0))
            .min();
        let last = self.position().last_index;
        // After a snapshot resync the log can end before the applied index.
        let applied = self.cell.applied_index().min(last);
        let purge_through = slowest.unwrap_or(applied).min(applied);
        self.snapshots_in_flight.force();
        self.raft.trigger_snapshot().await;
        tokio::time::sleep(SNAPSHOT_WAIT).await;
        let purge_through = purge_through.saturating_sub(RETAINED_ENTRIES);
        self.raft.purge_log(purge_through).await;
    }
}
