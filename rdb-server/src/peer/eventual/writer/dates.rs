//! Postpones the dates that are [due](rdb_region::dates::Due), before a batch would find them expired.
//!
//! Every replica does this for itself, because a write to an expired collection clears it everywhere. The moves do not
//! advance the time, so a store can make them while its clock is skewed or unconfirmed.

use super::{Job, Shared, WriterState, do_batch, reserve};
use rdb_runtime::disk_space::Level;
use rdb_types::NamespaceId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// Returns once the time may advance in these namespaces. An `Err` is fatal to the store.
pub(super) async fn postpone(
    shared: &Arc<Shared>,
    state: &mut WriterState,
    namespaces: BTreeSet<NamespaceId>,
) -> Result<(), String> {
    let (clock, view) = (&shared.core.clock, shared.core.engine.as_ref());
    'namespaces: for namespace in namespaces {
        // The other stores may know of a clock lead, or that this store's is a mistake.
        clock.compared_for_writes().await;
        let is_open = || shared.serving_state(namespace).is_some_and(|it| it.open);
        while let Some(due) = (state.postponed.get(&namespace).copied().unwrap_or_default())
            .next(clock.lead(), clock.hybrid_ms().max(clock.next_timestamp_ms()))
        {
            let passed_ms = shared.state(namespace).expired_through_ms.max(clock.advanced_ms());
            // The maintenance worker reports a corrupt index.
            let batches =
                due.batches(view, shared.home, namespace, passed_ms).map_while(Result::ok);
            for rows in batches {
                if shared.core.disk_levels.local() == Level::Full || !is_open() {
                    break;
                }
                shared.is_postponing.store(true, Ordering::Release);
                reserve(shared, state, BTreeMap::from([(namespace, rows.len() as u64)])).await?;
                let (lead, reply) = (Some(due.lead), oneshot::channel().0);
                let job = Job::MoveDates { namespace, rows, lead, is_due: true, reply };
                do_batch(shared, state, vec![job], None).await?;
            }
            if !is_open() {
                continue 'namespaces;
            }
            state.postponed.insert(namespace, due);
        }
        shared.unpostponed.lock().remove(&namespace);
    }
    shared.is_postponing.store(false, Ordering::Release);
    Ok(())
}
