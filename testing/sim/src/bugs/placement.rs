//! Planted bugs of placement. Like those of [`crate::bugs`], they alter batches, messages or a caller, never the server.
//!
//! Invariant: if no bug is selected, everything passes unchanged.

use super::Bug;
use crate::network::{Answer, Envelope, Tap};
use crate::operator::Operator;
use crate::replica_observer::vote_key;
use crate::write_observer::replica_row;
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::change_placement::{Change, Removal};
use rdb_proto::raft::peer_request::Body;
use rdb_proto::raft::{
    EventualRow, HoldWritesReply, ReadIndexReply, RegionNamespaceRow, RegionRow, backup_step,
    forward, peer_response,
};
use rdb_raft::transport::TransportError;
use rdb_region::layout::{self, eventual};
use rdb_region::placement::{Role, members};
use rdb_region::replicas;
use rdb_runtime::store_keys;
use rdb_storage::{Family, KeyRange, Op, View, WriteBatch};
use rdb_types::{GlobalKey, NamespaceId, Record, RegionId, StoreId, Timestamp};
use std::collections::BTreeSet;

/// The first data region, which is the parent of most splits.
const PARENT: RegionId = RegionId(2);

pub(crate) struct Planted {
    bug: Option<Bug>,
    operator: Operator,
    asleep: Mutex<BTreeSet<RegionId>>,
}

/// The namespaces that [`PARENT`] has handed over.
fn split_off(disk: &dyn View) -> Vec<NamespaceId> {
    let rows =
        disk.scan(Family::Region, &KeyRange::prefix(&layout::region(PARENT)), false).flatten();
    let children = rows.filter_map(|(key, row)| {
        let namespace = layout::namespace_of(&key)?;
        RegionNamespaceRow::decode(row).ok()?.split.map(|_| namespace)
    });
    children.collect()
}

impl Planted {
    pub(crate) fn new(bug: Option<Bug>, operator: Operator) -> Planted {
        Planted {
            bug: bug.filter(|it| it.is_about_placement()),
            operator,
            asleep: Mutex::default(),
        }
    }

    /// Returns the batch to write in place of `batch`, if a bug is selected.
    pub(crate) fn rewrite(
        &self,
        store: StoreId,
        disk: &dyn View,
        batch: &WriteBatch,
    ) -> Option<WriteBatch> {
        let (bug, mut rewritten) = (self.bug?, batch.ops().collect());
        for op in batch.ops() {
            add_ops(bug, (store, disk), (batch, op), &mut rewritten);
        }
        Some(rewritten)
    }

    /// Acts as a region's leader with the bug would.
    pub(crate) fn act(&self) {
        let tables = self.operator.tables();
        for (region, plan) in
            tables.plans.iter().filter(|_| self.bug == Some(Bug::DeletedBeforeFence))
        {
            let Some((_, leader)) = self.operator.leader(*region) else { continue };
            for (store, replica) in members(plan).filter(|(_, it)| it.role() == Role::Leaving) {
                if !leader.quorum().voters().contains(&store) {
                    let (store_id, replica_id) = (replica.store_id, replica.id);
                    let index = leader.cell().applied_index();
                    let removal = Removal { region_id: plan.id, store_id, replica_id, index };
                    let operator = self.operator.clone();
                    tokio::spawn(
                        async move { operator.change(Change::RecordRemoval(removal)).await },
                    );
                }
            }
        }
    }

    /// The index of the split that created a region.
    fn split_index(&self, region: RegionId) -> Option<u64> {
        let tables = self.operator.tables();
        tables.plans.get(&region).filter(|plan| plan.home_id != 0).map(|plan| plan.min_index)
    }
}

/// The region of the shard that an operation creates by a split.
fn new_shard(op: Op<'_>, disk: &dyn View) -> Option<RegionId> {
    let (key, row) = replica_row(op).filter(|(_, row)| row.parent_id != 0)?;
    disk.get(Family::Region, key).ok()?.is_none().then_some(RegionId(row.descriptor?.id))
}

/// The first namespace of a region whose state a batch writes.
fn namespace_in(batch: &WriteBatch, region: RegionId) -> Option<NamespaceId> {
    batch.ops().find_map(|op| match op {
        Op::Put { family: Family::Region, key, .. } if key.starts_with(&region.0.to_be_bytes()) => {
            layout::namespace_of(key)
        }
        _ => None,
    })
}

/// Appends to `out` what the bug writes because of one operation of a batch.
fn add_ops(
    bug: Bug,
    (store, disk): (StoreId, &dyn View),
    (batch, op): (&WriteBatch, Op<'_>),
    out: &mut WriteBatch,
) -> Option<()> {
    let Op::Put { family: Family::Region, key, value } = op else { return None };
    match bug {
        Bug::ChildWithoutRequestIds => {
            let child = replica_row(op)?.1.descriptor.filter(|it| it.home_id != 0)?;
            let namespace = namespace_in(batch, RegionId(child.id))?;
            for (key, _) in disk.scan(Family::RequestIds, &KeyRange::prefix(&[]), false).flatten() {
                if key.get(16..20) == Some(&namespace.0.to_be_bytes()) {
                    out.delete(Family::RequestIds, key);
                }
            }
        }
        Bug::ShardWithoutRequestIds => {
            let child = new_shard(op, disk)?;
            for region in [child.0, child.0 | 1 << 63] {
                out.delete_range(
                    Family::RequestIds,
                    region.to_be_bytes(),
                    (region + 1).to_be_bytes(),
                );
            }
        }
        Bug::ShardLacksLateWrite => {
            let namespace = namespace_in(batch, new_shard(op, disk)?)?;
            let rows =
                disk.scan(Family::Data, &KeyRange::prefix(&namespace.0.to_be_bytes()), false);
            let (key, _) = rows
                .flatten()
                .max_by_key(|(_, it)| Record::decode(it.clone()).ok().map(|it| it.timestamp))?;
            out.delete(Family::Data, key);
        }
        Bug::ParentKeepsMovedKeys => {
            new_shard(op, disk)?;
            let parent = namespace_in(batch, RegionId(replica_row(op)?.1.parent_id))?;
            for (key, value) in
                disk.scan(Family::Data, &KeyRange::prefix(&parent.0.to_be_bytes()), false).flatten()
            {
                out.put(Family::Data, key, value);
            }
        }
        Bug::ParentExpiresChildKeys if key == layout::region(PARENT) => {
            let now_ms = Timestamp(RegionRow::decode(value).ok()?.last_timestamp).unix_ms();
            for namespace in split_off(disk) {
                let at = |ms| layout::expiring(PARENT, ms, &GlobalKey::new(namespace, b""));
                let prefix = at(0).len() - GlobalKey::new(namespace, b"").as_bytes().len();
                for (row, _) in
                    disk.scan(Family::Expiry, &KeyRange::new(at(0), at(now_ms)), false).flatten()
                {
                    out.delete(Family::Data, &row[prefix..]);
                    out.delete(Family::Expiry, row);
                }
            }
        }
        Bug::VoteForgotten => {
            let row = Some(replica_row(op)?.1).filter(|row| row.is_deleted)?;
            out.delete(Family::RaftState, vote_key(RegionId(row.descriptor?.id)));
        }
        Bug::SequenceReused if key.starts_with(&store_keys::row("eventual/")) => {
            let namespace = eventual::namespace_of(key)?;
            let records = replicas::load_all(disk).ok()?;
            let is_installing = |id| {
                disk.get(Family::Region, &store_keys::installing(id)).is_ok_and(|it| it.is_some())
            };
            records.iter().find(|(id, it)| {
                it.sequence_bounds.contains_key(&namespace.0) && is_installing(**id)
            })?;
            let mut row = EventualRow {
                sequence_bound: 0,
                causally_stable: None,
                ..EventualRow::decode(value).ok()?
            };
            for vector in [&mut row.vector, &mut row.truncated, &mut row.gc_watermark] {
                vector.retain(|part| part.origin != u32::from(store.get()));
            }
            out.put(Family::Region, key, row.encode_to_vec());
        }
        Bug::OverlappingSnapshot if key == store_keys::installing(PARENT) => {
            for namespace in split_off(disk) {
                let (start, end) =
                    (GlobalKey::namespace_start(namespace), GlobalKey::namespace_end(namespace)?);
                out.delete_range(Family::Data, start, end);
            }
        }
        _ => {}
    }
    Some(())
}

impl Tap for Planted {
    fn request(&self, envelope: &mut Envelope) -> Option<Answer> {
        let (region, to) = (envelope.region, envelope.to);
        match (self.bug?, &mut envelope.body) {
            (Bug::ParentServesChildReads, Body::ReadIndex(_)) => {
                let reply = ReadIndexReply { index: self.split_index(region)? };
                return Some(Ok(peer_response::Body::ReadIndex(reply)));
            }
            (Bug::OlderEpochServed, Body::Forward(forward)) => {
                (forward.min_epoch, forward.metadata_index) = (0, 0);
                let receiver = self.operator.process(to)?.core.namespaces().tables();
                forward.row =
                    receiver.row(NamespaceId(forward.namespace_id))?.encode_to_vec().into();
            }
            (Bug::RetryAtOtherReplica, Body::Forward(forward)) => forward.doubt_through_ms = 0,
            (
                bug @ (Bug::AncestorTokenIgnored | Bug::ShardIgnoresToken),
                Body::Forward(forward),
            ) => {
                let tables = self.operator.tables();
                let plan = tables
                    .plans
                    .get(&RegionId(tables.row(NamespaceId(forward.namespace_id))?.region_id))?;
                (if bug == Bug::ShardIgnoresToken { plan.parent_id } else { plan.home_id } != 0)
                    .then_some(())?;
                if let Some(forward::Request::Reads(it)) = &mut forward.request {
                    it.reads
                        .iter_mut()
                        .flat_map(|get| &mut get.read)
                        .for_each(|read| read.session.clear());
                }
            }
            (Bug::BackupHoldUnconfirmed, Body::HoldWrites(_)) => {
                return Some(Ok(peer_response::Body::HoldWrites(HoldWritesReply {})));
            }
            (Bug::FollowerNeverWakes, Body::StoreHeartbeat(it)) => {
                self.asleep.lock().extend(it.regions.iter().map(|idle| RegionId(idle.region_id)));
            }
            (Bug::FollowerNeverWakes, Body::PreVote(_) | Body::Vote(_)) => {
                let error = TransportError::Unreachable { to, why: "it sleeps".to_owned() };
                return self.asleep.lock().contains(&region).then_some(Err(error));
            }
            (
                Bug::FollowerNeverWakes,
                Body::Append(_) | Body::Forward(_) | Body::Write(_) | Body::ReadIndex(_),
            ) => {
                self.asleep.lock().remove(&region);
            }
            _ => {}
        }
        None
    }

    fn answer(&self, envelope: &Envelope, answer: &mut Answer) {
        if let (Body::Backup(request), Ok(peer_response::Body::Backup(reply))) =
            (&envelope.body, answer)
            && let Some(backup_step::Step::Confirm(_)) = request.step
        {
            reply.is_confirmed |= self.bug == Some(Bug::BackupHoldUnconfirmed);
        }
    }
}
