//! Opens a region's Raft node with its log, state machine and network.

use super::corruption::{Corruption, ReadKind};
use super::resync::{Resync, Sources};
use super::{Peer, PeerContext};
use rdb_proto::raft;
use rdb_raft::{
    InFlightSnapshots, NetworkSettings, QuorumView, RaftLogStore, RegionNetwork, Replica, recovery,
};
use rdb_region::RegionMachine;
use rdb_region::machine::SummaryCell;
use rdb_runtime::error::Error;
use rdb_storage::{Durability, WriteBatch};
use rdb_types::{Reason, RegionId, StoreId};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// How to open a replica.
pub(crate) struct Opening {
    pub(crate) descriptor: raft::RegionDescriptor,
    /// The initial voters of a region in the bootstrap config. They start from an empty log.
    pub(crate) founders: Vec<StoreId>,
    /// The entry that a first snapshot must include.
    pub(crate) min_index: u64,
    /// The local replica of the region that it was split from.
    pub(crate) parent: Option<Arc<Peer>>,
    pub(crate) sources: Arc<Sources>,
    /// Ends the wait for a first snapshot.
    pub(crate) cancel: CancellationToken,
}

/// A region's Raft node, log and state machine.
pub(super) struct Consensus {
    pub(super) raft: Replica,
    /// The summary of the applied state, which the state machine publishes.
    pub(super) cell: Arc<SummaryCell>,
    pub(super) log: RaftLogStore,
    pub(super) snapshots_in_flight: InFlightSnapshots,
    /// The quorum state that the leader shares with its followers.
    pub(super) view: Arc<QuorumView>,
    pub(super) network: RegionNetwork,
}

impl Consensus {
    /// Loads the region from disk and applies the committed entries.
    pub(super) async fn open(
        context: &PeerContext,
        opening: &Opening,
        corruption: &Arc<Corruption>,
        stop: &CancellationToken,
    ) -> Result<Consensus, Error> {
        let (descriptor, region) = (&opening.descriptor, RegionId(opening.descriptor.id));
        let cannot_open =
            |error| Error::new(Reason::NotReady, format!("cannot open region {region}: {error}"));
        let mut machine = RegionMachine::open(
            context.me,
            descriptor.clone(),
            context.engine.clone(),
            context.committer.clone(),
            context.spool.clone(),
            Some(Box::new(Resync {
                sources: opening.sources.clone(),
                region,
                transport: context.transport.clone(),
                spool: context.spool.clone(),
                disk_levels: context.disk_levels.clone(),
                reserve: context.reserve.clone(),
                stop: stop.clone(),
            })),
        )
        .await
        .map_err(cannot_open)?;
        let events = context.events.clone();
        machine.observe_meta(Box::new(move |index, before, after| {
            events.record_metadata(index, before, after);
        }));
        machine.observe_splits(context.births.clone());
        if let Some(parent) = &opening.parent {
            // The parent's last eventual writes may not be synced, and this replica takes all that it finds as durable.
            context.committer.commit(WriteBatch::new(), Durability::Synced).await?;
            machine.cell().inherit(parent.cell());
        }
        if !opening.founders.contains(&context.me) {
            let filled = machine.take_first_snapshot(opening.min_index, opening.cancel.cancelled());
            filled.await.map_err(cannot_open)?;
        }
        if let Some(applied) = machine.applied().filter(|_| opening.founders.is_empty())
            && recovery::log_end(context.engine.as_ref(), region)?.term < applied.leader_id.term
        {
            // A replica that missed its split may vote, and must not help elect a leader in a term that has passed.
            let mut batch = WriteBatch::new();
            recovery::put_vote(&mut batch, region, context.me, applied.leader_id.term);
            context.committer.commit(batch, Durability::Synced).await?;
        }
        let cell = machine.cell();
        let log = RaftLogStore::open(context.engine.clone(), context.committer.clone(), region)?;
        log.applied(machine.applied());
        let snapshots_in_flight = machine.snapshots_in_flight();
        let view = Arc::new(QuorumView::new());
        let network = RegionNetwork::new(
            region,
            context.transport.clone(),
            view.clone(),
            NetworkSettings {
                election: context.raft.election_timers(),
                ..NetworkSettings::default()
            },
            {
                let corruption = corruption.clone();
                // Reports a failed read of data that was being sent to another store.
                Arc::new(move |error| corruption.record_error(ReadKind::Sent, error))
            },
        );
        let raft = Replica::start(
            context.me,
            region,
            &context.raft,
            network.clone(),
            log.clone(),
            machine.into_adapter(),
        )
        .await?;
        Ok(Consensus { raft, cell, log, snapshots_in_flight, view, network })
    }

    /// Whether the applied index is past the end of the log.
    pub(super) async fn is_ahead_of_log(&self) -> bool {
        self.log.last_index().await < self.cell.applied_index()
    }
}
