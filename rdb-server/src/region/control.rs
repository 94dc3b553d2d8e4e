//! Administrative operations on a region: log commands, barriers and leadership.

use super::Region;
use rdb_proto::raft::{self, NamespaceRow, command, command_outcome};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::StoreId;
use tokio::time::Instant;

impl Region {
    /// Commits a command and returns the result of applying it on the leader. This replica may lag.
    pub(crate) async fn command(
        &self,
        kind: command::Kind,
        deadline: Instant,
    ) -> Result<command_outcome::Outcome, Error> {
        self.peer.command(raft::Command { kind: Some(kind) }, deadline).await
    }

    /// Commits a command and waits until this replica has applied it.
    pub(crate) async fn propose(
        &self,
        kind: command::Kind,
        deadline: Instant,
    ) -> Result<(), Error> {
        match self.command(kind, deadline).await? {
            command_outcome::Outcome::Error(error) => Err(Error::from_wire(error)),
            _ => self.barrier(deadline).await.map_err(|error| error.outcome(Outcome::Unknown)),
        }
    }

    /// Waits until this replica has applied everything that is committed now.
    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<(), Error> {
        self.peer.barrier(deadline).await.map(drop)
    }

    /// Waits until this replica has applied the entry at `index`. That may never happen, so callers need a deadline.
    pub(crate) async fn wait_applied(&self, index: u64) {
        self.peer.cell().wait_applied(index).await;
    }

    /// Whether [`Region::install`] has nothing left to do.
    pub(crate) fn has_installed(&self, row: &NamespaceRow) -> bool {
        self.peer.cell().with(|summary| {
            let state = summary.namespaces.get(&rdb_types::NamespaceId(row.id));
            state.is_some_and(|state| state.shard.is_some() || row.shard.is_none())
        })
    }

    /// The earliest generation of a namespace's row that it serves.
    pub(crate) fn generation(&self, namespace: rdb_types::NamespaceId) -> u32 {
        self.peer.cell().with(|it| it.namespaces.get(&namespace).map_or(0, |it| it.generation))
    }

    /// A namespace's epoch, and the region's revision and time.
    pub(crate) fn counters(&self, namespace: rdb_types::NamespaceId) -> raft::Counters {
        self.peer.cell().with(|it| raft::Counters {
            epoch: it.namespaces.get(&namespace).map_or(0, |it| it.epoch.0),
            revision: it.revision,
            timestamp: it.last_timestamp.0,
        })
    }

    /// Installs a namespace in the region. Idempotent.
    pub(crate) async fn install(&self, row: &NamespaceRow, deadline: Instant) -> Result<(), Error> {
        let install = raft::InstallNamespace {
            namespace_id: row.id,
            mode: row.mode,
            first_epoch: row.first_epoch,
            shard: row.shard.clone(),
        };
        match self.command(command::Kind::InstallNamespace(install), deadline).await? {
            command_outcome::Outcome::Error(error) => Err(Error::from_wire(error).named(&row.name)),
            _ => Ok(()),
        }
    }

    /// Transfers leadership to the given store, or to any other voter. Returns false if this replica does not lead, or
    /// no voter can take over.
    pub(crate) async fn transfer_leader(&self, to: Option<StoreId>) -> Result<bool, Error> {
        self.peer.transfer_leader(to).await
    }
}
