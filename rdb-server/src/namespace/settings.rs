//! Changes the settings of a namespace: policies, quotas, notifications and functions.

use super::Namespaces;
use rdb_proto::raft::{self, NamespaceRow, command};
use rdb_region::meta;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::RegionId;
use tokio::time::Instant;

impl Namespaces {
    /// Changes the policies named in `only`, or all if it is empty. They are in effect on this
    /// store when the call returns, and on the others once they apply the change.
    ///
    /// # Errors
    /// There is no such namespace or policy, or the meta region has no quorum.
    pub async fn update(
        &self,
        name: &str,
        policies: raft::Policies,
        only: &[String],
        deadline: Instant,
    ) -> Result<NamespaceRow, Error> {
        let mut update = raft::UpdateNamespaceCommand {
            name: Self::parse(name)?.as_str().to_owned(),
            policies: Some(policies.clone()),
            only: only.to_vec(),
        };
        if !only.is_empty() {
            let tables = self.refresh(deadline).await.map_err(not_applied)?;
            let row = tables.namespace(&update.name);
            let row = row.ok_or_else(|| meta::not_found(&update.name))?;
            update.policies = Some(meta::updated_policies(row, &update)?);
        }
        let row = self.change(command::Kind::UpdateNamespace(update), deadline).await?;
        tracing::info!(namespace = %row.name, id = row.id, ?policies, ?only, "namespace policies changed");
        Ok(row)
    }

    /// Changes the given limits of a namespace, and its eviction policy.
    ///
    /// # Errors
    /// The policy is unknown, protection forbids it, or the meta region rejects the change or lacks a quorum.
    pub async fn set_quota(&self, request: raft::SetQuota, deadline: Instant) -> Result<(), Error> {
        self.refresh(deadline).await.map_err(not_applied)?;
        let evict = request.evict.unwrap_or_default();
        let unknown = |_| Error::invalid("evict", format!("{evict} is not an eviction policy"));
        raft::Eviction::try_from(evict).map_err(unknown).map_err(not_applied)?;
        if request.evict_order != 0 {
            let has_order =
                matches!(request.evict(), raft::Eviction::AllkeysLru | raft::Eviction::VolatileLru);
            if !has_order || raft::EvictionOrder::try_from(request.evict_order).is_err() {
                let text = "evict_order is unknown, or is given without one of the LRU policies";
                return Err(not_applied(Error::invalid("evict_order", text)));
            }
        }
        // Apply decides, but a change that it would reject should not reach the log.
        let command = raft::SetQuotaCommand::from(request);
        self.tables().check_quota(&command)?;
        self.regions
            .require(RegionId::META)?
            .propose(command::Kind::SetQuota(command), deadline)
            .await
            .map(drop)
    }

    /// Selects the keyspace notifications of a namespace.
    ///
    /// # Errors
    /// The classes are invalid, or the meta region rejects the change or lacks a quorum.
    pub async fn set_keyspace_events(
        &self,
        name: &str,
        classes: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        let rdb_types::keyspace::Classes(classes) = classes
            .parse()
            .map_err(|why: &str| not_applied(Error::invalid("keyspace_events", why)))?;
        let command = command::Kind::SetKeyspaceEvents(raft::SetKeyspaceEvents {
            namespace: name.to_owned(),
            classes,
        });
        self.regions.require(RegionId::META)?.propose(command, deadline).await.map(drop)
    }

    /// Adds or removes libraries of Redis functions.
    ///
    /// # Errors
    /// The meta region rejects the change or lacks a quorum.
    pub async fn change_libraries(
        &self,
        change: raft::ChangeLibraries,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.regions
            .require(RegionId::META)?
            .propose(command::Kind::ChangeLibraries(change), deadline)
            .await
            .map(drop)
    }
}

fn not_applied(error: Error) -> Error {
    error.outcome(Outcome::NotApplied)
}
