//! On a region's leader, carries out the splits that the map asks for.

use super::StoreCore;
use crate::peer::Peer;
use rdb_proto::raft::change_placement::{Change, FinishSplit};
use rdb_proto::raft::{self, command, command_outcome};
use rdb_runtime::error::Error;
use rdb_types::NamespaceId;
use tokio::time::Instant;

impl StoreCore {
    /// A split of a region that the map has not recorded as finished, if it can proceed. A split waits for silent voters,
    /// because the child has no quorum until most of them have applied it.
    pub(super) fn due_split(&self, parent: &Peer) -> Option<raft::SplitOff> {
        let tables = self.namespaces.tables();
        let children =
            tables.plans.values().filter(|it| it.is_splitting && it.home_id == parent.id().0);
        let is_ready =
            || !parent.quorum().voters().into_iter().any(|it| self.manager.is_silent(it));
        let is_committed = |id| parent.cell().with(|it| it.splits.contains_key(&NamespaceId(id)));
        let is_live = |id| tables.namespaces.get(&NamespaceId(id)).is_some_and(|row| !row.deleted);
        let is_possible = |id| {
            let state = parent
                .cell()
                .with(|it| it.namespaces.get(&NamespaceId(id)).map(|it| it.sealing.is_none()));
            state == Some(true) && is_live(id) && is_ready()
        };
        let mut due =
            children.filter(|it| is_committed(it.namespace_id) || is_possible(it.namespace_id));
        due.next().map(|it| raft::SplitOff { namespace_id: it.namespace_id, child_id: it.id })
    }

    /// Commits a split, unless that was done, and records the child's members in the map.
    pub(super) async fn split(
        &self,
        parent: &Peer,
        child: raft::SplitOff,
        deadline: Instant,
    ) -> Result<(), Error> {
        let kind = Some(command::Kind::SplitOff(child));
        if let command_outcome::Outcome::Error(error) =
            parent.command(raft::Command { kind }, deadline).await?
        {
            return Err(Error::from_wire(error));
        }
        parent.barrier(deadline).await?;
        let namespace = NamespaceId(child.namespace_id);
        let split = parent.cell().with(|summary| summary.splits.get(&namespace).cloned());
        self.namespaces
            .change_placement(Change::FinishSplit(FinishSplit { split }), deadline)
            .await?;
        let namespace = self.policies.name_of(namespace);
        tracing::info!(
            region = parent.id().0,
            child = child.child_id,
            namespace,
            "split a namespace off"
        );
        Ok(())
    }
}
