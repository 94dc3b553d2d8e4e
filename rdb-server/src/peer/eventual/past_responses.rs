//! Deduplicates retries of eventual writes after the namespace has become strong, or has stopped allowing them.
//!
//! A retry is answered from this replica's local request-id table, so it does not overwrite later writes.
//!
//! Invariant: this replica does not propose a write that may have been acknowledged without its knowledge.

use super::Eventual;
use crate::peer::quorum::QuorumWatch;
use rdb_proto::raft::write_result::Applied;
use rdb_proto::raft::{WriteOp, WriteResult, write_result};
use rdb_region::eventual::state::load_ids;
use rdb_region::layout::eventual as layout;
use rdb_region::request_ids::{
    FreshIds, IdTable, IdentifiedWrite, Known, fingerprint, is_in_doubt,
};
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::{Durability, Engine, WriteBatch};
use rdb_types::{NamespaceId, Reason, RegionId, RequestId, Timestamp};
use std::sync::Arc;

/// A namespace's recorded responses to eventual writes.
pub(crate) struct PastResponses {
    engine: Arc<dyn Engine>,
    region: RegionId,
    namespace: NamespaceId,
    ids: IdTable,
    /// The request-id table of the region's Raft log.
    log_ids: IdTable,
    /// See `EventualState::unanswered_through_ms`.
    unanswered_through_ms: u64,
    quorum: Arc<QuorumWatch>,
    clock_lead: rdb_types::Shift,
}

impl Eventual {
    /// Returns the response to an eventual write that this replica has applied, once that write is synced.
    ///
    /// # Errors
    /// Reading or syncing failed.
    pub(crate) async fn earlier_response(&self, op: &WriteOp) -> Result<Option<Applied>, Error> {
        let Some(id) = RequestId::new(op.request_id.clone()) else {
            return Ok(None);
        };
        let write = IdentifiedWrite {
            region: layout::with_top_bit(self.0.home),
            namespace: NamespaceId(op.namespace_id),
            fingerprint: fingerprint(op),
            op: Some(op),
            id: &id,
            now: Timestamp::ZERO,
        };
        let core = &self.0.core;
        let ids = load_ids(self.0.region, core.engine.as_ref())?;
        let known = ids.look_up(
            core.engine.as_ref(),
            &FreshIds::default(),
            write,
            (u64::MAX, core.clock.lead()),
        )?;
        let applied = match known {
            Ok(Known::AlreadyApplied(applied)) => applied,
            Err(error) if is_in_doubt(&error) => return Err(error),
            _ => return Ok(None),
        };
        core.committer.commit(WriteBatch::new(), Durability::Synced).await?;
        Ok(Some(applied))
    }

    /// Returns this replica's recorded responses for a namespace, or `None` if it was never eventual.
    ///
    /// # Errors
    /// Reading failed.
    pub(crate) fn past_responses(
        &self,
        namespace: NamespaceId,
    ) -> Result<Option<PastResponses>, Error> {
        let (was_eventual, log_ids) = self.0.core.cell.with(|summary| {
            let state = summary.namespaces.get(&namespace);
            let was_eventual = state.is_some_and(|state| !state.fences.is_empty());
            (was_eventual, summary.ids)
        });
        if !was_eventual {
            return Ok(None);
        }
        let engine = self.0.core.engine.clone();
        Ok(Some(PastResponses {
            region: self.0.home,
            namespace,
            ids: load_ids(self.0.region, engine.as_ref())?,
            log_ids,
            unanswered_through_ms: self.0.state(namespace).unanswered_through_ms,
            quorum: self.0.core.quorum.clone(),
            clock_lead: self.0.core.clock.lead(),
            engine,
        }))
    }
}

impl PastResponses {
    /// Whether a write of any kind was applied under this id.
    ///
    /// # Errors
    /// Reading failed.
    pub(crate) fn contains(&self, id: &[u8]) -> Result<bool, Error> {
        let region = layout::with_top_bit(self.region);
        Ok(self.ids.applied_at(self.engine.as_ref(), region, self.namespace, id)?.is_some())
    }

    /// Returns the earlier response to a write, or `None` if the write is new as far as this replica knows.
    ///
    /// # Errors
    /// Reading failed, or this replica was unreachable when the write may have been answered.
    pub(crate) fn response_to(&self, op: &WriteOp) -> Result<Option<WriteResult>, Error> {
        let Some(id) = RequestId::new(op.request_id.clone()) else {
            return Ok(None);
        };
        let look_up = |ids: &IdTable, region| {
            let write = IdentifiedWrite {
                region,
                namespace: self.namespace,
                fingerprint: fingerprint(op),
                op: Some(op),
                id: &id,
                now: Timestamp::ZERO,
            };
            ids.look_up(
                self.engine.as_ref(),
                &FreshIds::default(),
                write,
                (u64::MAX, self.clock_lead),
            )
        };
        let outcome = match look_up(&self.ids, layout::with_top_bit(self.region))? {
            Ok(Known::AlreadyApplied(applied)) => write_result::Outcome::Applied(applied),
            Err(error) if error.reason == Reason::InvalidArgument || is_in_doubt(&error) => {
                write_result::Outcome::Error(error.to_wire())
            }
            // An id that is too old for this table is checked against the Raft log's table.
            Ok(Known::New) | Err(_) => {
                let made_ms = id.cluster_ms(self.clock_lead);
                let unknown_through_ms =
                    self.unanswered_through_ms.max(self.ids.evicted_through_ms);
                if made_ms.is_none_or(|made_ms| made_ms > unknown_through_ms)
                    || !matches!(look_up(&self.log_ids, self.region)?, Ok(Known::New))
                {
                    return Ok(None);
                }
                if !self.quorum.is_leader() {
                    // The leader may know.
                    return Err(self.quorum.not_leader());
                }
                return Err(Error::new(
                    Reason::RequestIdExpired,
                    "this write may have been applied while the namespace was eventual, but this replica was unreachable or its record has expired: the outcome is not known here; read the key, then write with a fresh id",
                )
                .outcome(Outcome::Unknown));
            }
        };
        Ok(Some(WriteResult { outcome: Some(outcome) }))
    }
}
