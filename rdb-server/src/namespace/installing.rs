//! Installs new namespaces in their regions, and drops deleted ones from them.
//!
//! The store that serves the request tries at once. Each region's leader repeats whatever is left.

use super::Namespaces;
use crate::region::Region;
use rdb_proto::raft::{self, NamespaceRow, command};
use rdb_region::meta::shards::root_id;
use rdb_region::placement::own_region;
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, Reason, RegionId};
use std::time::Duration;
use tokio::time::Instant;

/// How long a deletion waits for another store to drop the namespace.
const REMOTE_DROP_TIMEOUT: Duration = Duration::from_secs(2);

impl Namespaces {
    /// Installs a new namespace in its region, if this store holds that. Otherwise its first write does.
    pub(super) async fn install(&self, row: &NamespaceRow, deadline: Instant) {
        if let Some(region) = self.regions.get(own_region(row))
            && let Err(error) = region.install(row, deadline).await
        {
            tracing::warn!(namespace = %row.name, region = region.id().0, %error, "could not install the namespace in the region yet");
        }
    }

    /// Drops a deleted namespace from its regions, or waits a moment for their leaders to do so.
    pub(super) async fn await_deletion(
        &self,
        row: &NamespaceRow,
        deadline: Instant,
    ) -> Result<(), Error> {
        let result = self.finish_deletion(row, deadline).await;
        let until = deadline.min(Instant::now() + REMOTE_DROP_TIMEOUT);
        while result.is_err() && Instant::now() < until {
            let index = self.applied_index();
            let tables = self.tables();
            if tables.namespaces.get(&NamespaceId(row.id)).is_some_and(|row| row.last_epoch != 0) {
                return Ok(());
            }
            self.changed(index, until.saturating_duration_since(Instant::now())).await;
        }
        result
    }

    /// Drops a deleted namespace from its regions, and records that in the meta region.
    async fn finish_deletion(&self, row: &NamespaceRow, deadline: Instant) -> Result<(), Error> {
        let namespace = NamespaceId(row.id);
        // A region that never installed the namespace has no epoch for it.
        let mut last_epoch = row.first_epoch;
        let id = own_region(row);
        let region = self.regions.require(id)?;
        if region.dropped_in(namespace).is_none() {
            let drop = raft::DropNamespace { namespace_id: row.id };
            region.propose(command::Kind::DropNamespace(drop), deadline).await?;
        }
        let epoch = region.dropped_in(namespace).ok_or_else(|| {
            let text = format!("region {id} has not dropped it on this store");
            Error::new(Reason::NotReady, text)
        })?;
        last_epoch = epoch.0.max(last_epoch);
        let tables = self.tables();
        if tables.pending_child(row).is_some_and(|child| region.has_split(NamespaceId(child.id))) {
            return Err(Error::new(Reason::NotReady, "the map has yet to record a split"));
        }
        let settle = raft::SettleDeletion { namespace_id: row.id, last_epoch };
        self.change(command::Kind::SettleDeletion(settle), deadline).await.map(drop)
    }

    /// Installs and drops namespaces in the regions that this store leads. Level-triggered.
    pub(crate) async fn reconcile(&self, deadline: Instant) -> Result<(), Error> {
        let led = self.regions.all().into_iter().filter(Region::is_leader);
        let led = led.filter(|region| region.id() != RegionId::META);
        let results =
            futures::future::join_all(led.map(|it| self.reconcile_in(it, deadline))).await;
        results.into_iter().collect()
    }

    /// Opens a namespace that is closed for a load of which the tables know nothing.
    async fn reopen(
        &self,
        region: &Region,
        row: &NamespaceRow,
        deadline: Instant,
    ) -> Result<(), Error> {
        let generation = region.generation(NamespaceId(row.id));
        if generation <= row.generation || self.tables().is_publishing(root_id(row)) {
            return Ok(());
        }
        let reopen = raft::ReopenNamespace { namespace_id: row.id, generation };
        self.meta_region()?.propose(command::Kind::ReopenNamespace(reopen), deadline).await
    }

    /// Installs and drops namespaces in one region.
    pub(crate) async fn reconcile_in(
        &self,
        region: Region,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (tables, mut result) = (self.tables(), Ok(()));
        for row in tables.namespaces_in(region.id()) {
            let step = match row.deleted {
                true => self.finish_deletion(row, deadline).await,
                false if region.has_installed(row) => self.reopen(&region, row, deadline).await,
                false => region.install(row, deadline).await,
            };
            // A namespace that was split off is refused until the map shows that.
            result = result.and(step);
        }
        result
    }
}
