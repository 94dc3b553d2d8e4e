//! Hands a namespace to a new region on the same stores. Its rows stay where they are.
//!
//! Invariant: one batch takes the namespace from the parent and creates the child, with its log position and vote.

use super::{Applier, done, refuse};
use crate::layout;
use crate::members::stores_to_wire;
use crate::{dropping, replicas};
use rdb_proto::raft;
use rdb_proto::raft::command_outcome::Outcome as Answer;
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::StorageError;
use rdb_types::{NamespaceId, Reason};

impl Applier<'_> {
    /// Describes a split at the current entry. The child starts with the parent's members.
    pub(super) fn record_of_split(&self, namespace: NamespaceId, child_id: u64) -> raft::Split {
        let configs = self.state.membership.membership().get_joint_config();
        assert!(configs.len() <= 1, "no region splits during a change of voters");
        assert!(!self.state.splits.contains_key(&namespace), "a child is created once");
        let members = self.state.members();
        raft::Split {
            namespace_id: namespace.0,
            child_id,
            index: self.state.applied.map_or(0, |id| id.index),
            voters: stores_to_wire(&members.voters),
            learners: stores_to_wire(&(&members.all - &members.voters)),
            retired: stores_to_wire(&(&members.all & &self.state.retired)),
            shard: None,
        }
    }

    /// The namespace's eventual writer must not be running.
    pub(super) fn split_off(&mut self, command: &raft::SplitOff) -> Result<Answer, StorageError> {
        let namespace = NamespaceId(command.namespace_id);
        if self.state.splits.contains_key(&namespace) {
            return Ok(done());
        }
        let Some(state) = self.state.namespaces.get(&namespace) else {
            return Ok(refuse(self.missing_namespace_error(namespace)));
        };
        if state.sealing.is_some()
            || self.state.membership.membership().get_joint_config().len() > 1
        {
            let error = Error::new(Reason::NotReady, "a seal or a change of voters is in progress");
            return Ok(refuse(error.outcome(Outcome::NotApplied)));
        }
        let split = self.record_of_split(namespace, command.child_id);
        if self.state.members().all.contains(&self.me) {
            replicas::create_child(&mut self.batch, self.view, self.me, self.state, &split)?;
        } else {
            // This replica was removed, and its store has yet to delete it.
            layout::ranges::delete(
                &mut self.batch,
                dropping::ranges(self.view, self.state, namespace)?,
            );
        }
        self.state.namespaces.remove(&namespace);
        self.state.unswept.remove(&namespace);
        self.state.splits.insert(namespace, split);
        self.touched.insert(namespace);
        Ok(done())
    }
}
