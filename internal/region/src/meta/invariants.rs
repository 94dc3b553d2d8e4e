//! Checks the invariants of switches, shards and moves across one command. It reads all tables, so only debug builds run it.

use super::map::{Role, member, members};
use super::modes::is_switching;
use super::{MetaState, shards};
use bytes::Bytes;
use rdb_types::NamespaceId;

/// The invariant that does not hold.
type Checked = Result<(), &'static str>;

pub(crate) fn check(old: &MetaState, new: &MetaState) -> Checked {
    check_switches(old, new).and(check_shards(new)).and(check_moves(old, new))
}

fn check_switches(old: &MetaState, new: &MetaState) -> Checked {
    for row in new.namespaces.values() {
        ensure(row.settled_attempt <= row.attempt, "an attempt begins before it ends")?;
        ensure(!is_switching(row) || row.votes.is_empty(), "a switch clears the votes")?;
        let Some(was) = old.row(NamespaceId(row.id)) else { continue };
        ensure(row.attempt >= was.attempt, "an attempt number is never reused")?;
        ensure(row.target == was.target || row.attempt > was.attempt, "an attempt has one target")?;
        let has_ended = row.settled_attempt > was.settled_attempt;
        ensure(row.mode == was.mode || has_ended, "a mode changes only when a switch ends")?;
        ensure(row.deleted || !was.deleted, "a deletion is final")?;
    }
    Ok(())
}

fn check_shards(tables: &MetaState) -> Checked {
    for root in tables.namespaces.values().filter(|row| !row.deleted) {
        let mut next = Some(Bytes::new());
        for shard in tables.shards_of(root) {
            let keys = shards::span(shard);
            ensure(next == Some(keys.start), "shards have no gap and no overlap")?;
            let follows = (shard.target, shard.attempt) == (root.target, root.attempt);
            ensure(follows, "a shard has the target of its namespace")?;
            next = keys.end;
        }
        ensure(next.is_none(), "the last shard has no end")?;
    }
    Ok(())
}

fn check_moves(old: &MetaState, new: &MetaState) -> Checked {
    for (region, plan) in &new.plans {
        ensure(!old.is_deleted_region(*region), "a region id is never reused")?;
        let is_distinct = plan.members.is_sorted_by(|one, next| one.store_id < next.store_id);
        ensure(is_distinct, "a store has one replica of a region")?;
        let Some(was) = old.plans.get(region).filter(|was| *was != plan) else { continue };
        ensure(plan.generation > was.generation, "a changed plan has a new generation")?;
        ensure(plan.min_index >= was.min_index, "a new replica starts after every removal")?;
        for (store, left) in members(was).filter(|(_, it)| it.role() >= Role::Leaving) {
            let leaves =
                member(plan, store).is_none_or(|it| it.id == left.id && it.role() >= left.role());
            ensure(leaves, "a replica never goes back to an earlier state")?;
        }
    }
    Ok(())
}

fn ensure(holds: bool, invariant: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(invariant) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::{NamespaceRow, PlannedReplica, RegionPlan, Shard};
    use rdb_types::RegionId;

    fn tables(mode: i32, end: &'static str, role: Role, generation: u64) -> MetaState {
        let mut tables = MetaState::default();
        let shard = Some(Shard { root_id: 1, end: end.into(), ..Shard::default() });
        tables.insert_namespace(NamespaceRow { id: 1, mode, shard, ..Default::default() });
        let members = vec![PlannedReplica { store_id: 1, role: role.into(), ..Default::default() }];
        tables.plans.insert(RegionId(3), RegionPlan { members, generation, ..Default::default() });
        tables
    }

    #[test]
    fn a_broken_switch_split_or_move_is_named() {
        let after =
            |mode, end, role| check(&tables(1, "", Role::Leaving, 1), &tables(mode, end, role, 2));
        assert_eq!(after(1, "", Role::Removed), Ok(()));
        assert_eq!(after(2, "", Role::Leaving), Err("a mode changes only when a switch ends"));
        assert_eq!(after(1, "m", Role::Leaving), Err("the last shard has no end"));
        assert_eq!(after(1, "", Role::Voter), Err("a replica never goes back to an earlier state"));
    }
}
