//! The announced primary and owners of shards for Redis clients, and the addresses of the stores that can be those.
//!
//! Invariant: an epoch has one primary.

use super::{MetaState, Rows, not_initialised};
use rdb_proto::raft::{RedisAddresses, RedisPrimary, SetRedisAddresses, SlotOwners};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, StoreId};

impl MetaState {
    /// The epoch of the last announcement, or 0.
    pub fn primary_epoch(&self) -> u64 {
        self.cluster.as_ref().and_then(|it| it.redis_primary).map_or(0, |it| it.epoch)
    }

    /// The announced primary, unless it has been removed or has closed its ports.
    pub fn primary(&self) -> Option<(StoreId, &RedisAddresses)> {
        let store = StoreId::new(self.cluster.as_ref()?.redis_primary?.store_id.into())?;
        Some((store, self.stores.get(&store)?.redis.as_ref()?))
    }

    pub(crate) fn announce_primary(&mut self, primary: RedisPrimary) -> Result<Rows, Error> {
        let (mut cluster, mut rows) =
            (self.cluster.clone().ok_or_else(not_initialised)?, Rows::new());
        if primary.epoch != self.primary_epoch() + 1 {
            let error = Error::new(Reason::Refused, "another primary was announced meanwhile");
            return Err(error.outcome(Outcome::NotApplied));
        }
        cluster.redis_primary = Some(primary);
        self.put_cluster(&mut rows, cluster);
        Ok(rows)
    }

    /// The last announcement of the owners of shards. Its namespace may no longer be database 0.
    pub fn slot_owners(&self) -> Option<&SlotOwners> {
        self.cluster.as_ref()?.slot_owners.as_ref()
    }

    pub(crate) fn announce_owners(&mut self, owners: &SlotOwners) -> Result<Rows, Error> {
        let (mut cluster, mut rows) =
            (self.cluster.clone().ok_or_else(not_initialised)?, Rows::new());
        if owners.epoch != self.slot_owners().map_or(0, |it| it.epoch) + 1 {
            let error = Error::new(Reason::Refused, "other owners were announced meanwhile");
            return Err(error.outcome(Outcome::NotApplied));
        }
        cluster.slot_owners = Some(owners.clone());
        self.put_cluster(&mut rows, cluster);
        Ok(rows)
    }

    pub(crate) fn set_redis_addresses(&mut self, set: &SetRedisAddresses) -> Rows {
        let mut rows = Rows::new();
        if let Some(id) = StoreId::new(set.store_id.into())
            && let Some(mut row) = self.stores.get(&id).cloned()
        {
            row.redis.clone_from(&set.addresses);
            self.put_store(&mut rows, id, row);
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_announcement_of_the_next_epoch_applies() {
        let mut tables = MetaState { cluster: Some(Default::default()), ..Default::default() };
        let applied = [(1, 1), (2, 1), (2, 3), (3, 2)].map(|(store_id, epoch)| {
            tables.announce_primary(RedisPrimary { store_id, epoch }).is_ok()
        });
        assert_eq!(applied, [true, false, false, true]);
    }
}
