//! Postpones the dates that are [due](Due), before a batch or a reader would find them expired.
//!
//! Every replica does this for itself, because a write to an expired collection clears it everywhere. The moves do not
//! advance the time, so a store can make them while its clock is skewed or unconfirmed.
//!
//! Invariant: a namespace that is being sealed moves no date. If one is due, readers wait, and the seal aborts.

use super::{Job, SealWork, Shared, WriterState, do_batch, reserve};
use bytes::Bytes;
use rdb_region::dates::{self, Due};
use rdb_runtime::disk_space::Level;
use rdb_runtime::error::Error;
use rdb_types::{Epoch, NamespaceId, Reason, Shift};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

/// How often a reader asks again while the namespace is being sealed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Shared {
    fn last_postponed(&self, namespace: NamespaceId) -> Due {
        self.postponed.lock().get(&namespace).copied().unwrap_or_default()
    }

    /// The latest time that a read or a write may use.
    fn latest_ms(&self) -> u64 {
        self.core.clock.hybrid_ms().max(self.core.clock.next_timestamp_ms())
    }

    fn has_postponed(&self, namespace: NamespaceId) -> bool {
        let lead = self.core.clock.lead();
        lead == Shift(0) || self.last_postponed(namespace).covers(lead, self.latest_ms())
    }

    /// Makes the writer postpone the dates that are due, and fails if it cannot.
    pub(in crate::peer::eventual) async fn postpone_dates(
        &self,
        namespace: NamespaceId,
    ) -> Result<(), Error> {
        if !self.has_postponed(namespace) {
            let (epoch, work) = (Epoch(0), SealWork::Barrier);
            // The writer postpones them before the job, whose own result does not matter.
            drop(self.do_job(|reply| Job::Seal { namespace, epoch, work, reply }).await);
        }
        self.has_postponed(namespace).then_some(()).ok_or_else(|| self.not_postponed())
    }

    /// Waits until a reader may use the present time.
    pub(in crate::peer::eventual) async fn await_dates(
        &self,
        namespace: NamespaceId,
        deadline: Instant,
    ) -> Result<(), Error> {
        if self.has_postponed(namespace) {
            return Ok(());
        }
        let postponed = async {
            while self.postpone_dates(namespace).await.is_err() {
                sleep(POLL_INTERVAL).await;
            }
        };
        Box::pin(timeout_at(deadline, postponed)).await.map_err(|_| self.not_postponed())
    }

    /// Fails on the leader until it has moved all dates of the namespace. Those that come due during a seal could not move.
    pub(in crate::peer::eventual) fn check_dates_moved(
        &self,
        namespace: NamespaceId,
    ) -> Result<(), Error> {
        let (view, lead) = (self.core.engine.as_ref(), self.core.clock.lead());
        // Another replica keeps the index rows that a split has left behind. An unreadable date never moves.
        let is_moving = lead != Shift(0)
            && self.core.quorum.is_leader()
            && dates::pending(view, self.home, [(namespace, 0)], |of| of.0 < lead.0)
                .is_ok_and(|it| it.is_some());
        if is_moving { Err(self.not_postponed()) } else { Ok(()) }
    }

    fn not_postponed(&self) -> Error {
        let why = "this store must move expiry dates, because the clocks were set back; try again";
        Error::new(Reason::NotReady, why).with("region", self.region)
    }
}

/// Returns once the time may advance in these namespaces. An `Err` is fatal to the store.
pub(super) async fn postpone(
    shared: &Arc<Shared>,
    state: &mut WriterState,
    namespaces: BTreeSet<NamespaceId>,
) -> Result<(), String> {
    let (clock, view) = (&shared.core.clock, shared.core.engine.as_ref());
    // No search finds a date that has arrived behind the last one.
    for (namespace, mut rows) in std::mem::take(&mut state.stale_dates) {
        let now_ms = shared.latest_ms();
        let Some(due) = Due::default().next(clock.lead(), now_ms) else { break };
        rows.retain(|row| due.includes(row, now_ms, clock.advanced_ms()));
        move_dates(shared, state, (namespace, due), Vec::from_iter(rows)).await?;
    }
    'namespaces: for namespace in namespaces {
        // The other stores may know of a clock lead, or that this store's is a mistake.
        clock.compared_for_writes().await;
        while let Some(due) =
            shared.last_postponed(namespace).next(clock.lead(), shared.latest_ms())
        {
            let passed_ms = shared.state(namespace).expired_through_ms.max(clock.advanced_ms());
            // The maintenance worker reports a corrupt index.
            for rows in due.batches(view, shared.home, namespace, passed_ms).map_while(Result::ok) {
                if is_full(shared) {
                    break;
                }
                move_dates(shared, state, (namespace, due), rows).await?;
                if !shared.serving_state(namespace).is_some_and(|it| it.open) {
                    continue 'namespaces;
                }
            }
            shared.postponed.lock().insert(namespace, due);
        }
    }
    Ok(())
}

fn is_full(shared: &Shared) -> bool {
    shared.core.disk_levels.local() == Level::Full
}

async fn move_dates(
    shared: &Arc<Shared>,
    state: &mut WriterState,
    (namespace, due): (NamespaceId, Due),
    rows: Vec<Bytes>,
) -> Result<(), String> {
    if rows.is_empty() || is_full(shared) {
        return Ok(());
    }
    reserve(shared, state, BTreeMap::from([(namespace, rows.len() as u64)])).await?;
    let (lead, reply) = (Some(due.lead), oneshot::channel().0);
    let job = Job::MoveDates { namespace, rows, lead, is_due: true, reply };
    do_batch(shared, state, vec![job], None).await
}
