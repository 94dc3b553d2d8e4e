//! Counts the conflicts that the logs had no space for, until an operator acknowledges them.

use super::ConflictService;
use crate::stores::Query;
use rdb_proto::raft::{self, DroppedConflicts, NamespaceRow, command};
use rdb_runtime::error::Error;
use rdb_types::RegionId;
use tokio::time::Instant;

impl ConflictService {
    /// The totals of the replicas that respond.
    pub(super) async fn dropped_by_replica(&self, row: &NamespaceRow) -> Vec<DroppedConflicts> {
        let tables = self.namespaces.tables();
        let regions = tables.regions_of(row);
        let holders = regions.iter().flat_map(|region| tables.holders(*region));
        let holders = std::collections::BTreeSet::from_iter(
            holders.filter(|it| !self.regions.is_silent(*it)),
        );
        let statuses = self.stores.query(holders, &Query::default().of(regions)).await;
        let statuses =
            statuses.iter().filter_map(|(store, it)| Some((store.get().into(), it.as_ref().ok()?)));
        row.dropped_by_replica(statuses)
    }

    /// Returns how many it has acknowledged.
    pub(super) async fn acknowledge_dropped(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<u64, Error> {
        let row = self.catalog.find_namespace(name, deadline).await?;
        let totals = self.dropped_by_replica(&row).await;
        let count = row.unacknowledged(&totals);
        let acknowledge = raft::AcknowledgeDropped { namespace_id: row.id, totals };
        let meta = self.regions.require(RegionId::META)?;
        meta.propose(command::Kind::AcknowledgeDropped(acknowledge), deadline).await.map(|_| count)
    }
}
