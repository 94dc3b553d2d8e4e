//! Decides the results of the log entries that only releases up to 0.5.0 proposed, and migrates their metadata.
//!
//! A replica can replay such an entry years after the others, from a log that a stopped store has kept. It must get the result that they got.
//! So nothing here may change, and no other module may ask which release wrote an entry.

use crate::meta::map::MAX_VOTERS_OF_ALL;
use crate::meta::members::{is_abandoned, refused};
use crate::meta::{MetaState, Rows, not_initialised, spread};
use crate::sharding::Bounds;
use rdb_proto::raft::change_member::Add;
use rdb_proto::raft::change_placement::Enable;
use rdb_proto::raft::{BootstrapConfig, RegisterStore, SetQuotaCommand, WriteOp};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;
use std::collections::BTreeSet;

/// The minor versions of wire version 1 that added placement, inherited certificates, and passwords.
const PLACEMENT_MINOR: u32 = 7;
const REBUILDS_MINOR: u32 = 8;
const USERS_MINOR: u32 = 9;

/// Whether a cluster was created without a map of regions.
pub(crate) fn starts_without_map(bootstrap: &BootstrapConfig) -> bool {
    bootstrap.wire_version == 0
}

/// The bounds that a shard checks a write against, unless those are all of its own. Releases up to 0.4.0 checked neither its start nor listings.
pub(crate) fn looser_bounds(bounds: &Bounds, op: &WriteOp) -> Option<Bounds> {
    (!op.checks_start).then(|| Bounds { start: Default::default(), ..bounds.clone() })
}

/// Whether a quota applies although it makes a protected namespace evict.
pub(crate) fn ignores_protection(command: &SetQuotaCommand) -> bool {
    !command.respects_protection
}

impl MetaState {
    /// Whether the tables have a map of regions. Those of an older cluster lack it until a store has registered since the upgrade.
    pub(crate) fn has_map(&self) -> bool {
        self.cluster.as_ref().is_some_and(|it| it.placement.is_some())
    }

    /// Fails until the tables have a map.
    pub(crate) fn require_map(&self) -> Result<(), Error> {
        let text = "the cluster is still completing its start or its upgrade; try again";
        match self.has_map() {
            true => Ok(()),
            false => Err(Error::new(Reason::NotReady, text).outcome(Outcome::NotApplied)),
        }
    }

    /// Gives an older cluster its map, with the first registration since its upgrade. It keeps all its voters, because fewer
    /// would tolerate fewer failures.
    pub(crate) fn migrate(&mut self, rows: &mut Rows, registration: &RegisterStore) {
        if registration.wire_version != 0 && !self.has_map() {
            self.plan_first_regions(rows, &self.voters());
        }
    }

    /// Applies `flaredb cluster enable-placement`. A repeat changes only the default number of replicas.
    pub(crate) fn enable_placement(
        &mut self,
        rows: &mut Rows,
        enable: &Enable,
    ) -> Result<(), Error> {
        self.cluster.as_ref().ok_or_else(not_initialised)?;
        self.require_minor(PLACEMENT_MINOR)?;
        self.check_replicas(enable.default_replicas)?;
        if !self.has_map() {
            let mut candidates = self.voters();
            if !enable.voters.is_empty() {
                candidates.retain(|store| enable.voters.contains(&store.get().into()));
            }
            let voters =
                spread::fill(self, BTreeSet::new(), &candidates, MAX_VOTERS_OF_ALL, |it| it);
            if voters.is_empty() {
                return Err(refused("none of the proposed voters is a voting member".to_owned()));
            }
            self.plan_first_regions(rows, &voters);
        }
        self.change_settings(rows, |settings| settings.default_replicas = enable.default_replicas);
        Ok(())
    }

    /// Rejects a store that was too old for the cluster that it asked to join. `assigns_id` tells whether it asked for an id.
    pub(crate) fn check_old_join(&self, add: &Add, assigns_id: bool) -> Result<(), Error> {
        let request = add.request.clone().unwrap_or_default();
        let store = request.store.unwrap_or_default();
        if store.wire_version != 0 {
            return Ok(());
        }
        if assigns_id && request.certificate_id != 0 {
            self.require_minor(REBUILDS_MINOR)?;
        }
        let has_users = self.auth.has_users() || self.auth.salts().next().is_some();
        if (!assigns_id && self.has_map() && store.wire_minor < PLACEMENT_MINOR)
            || (has_users && store.wire_minor < USERS_MINOR)
        {
            return Err(refused("upgrade the new store first".to_owned()));
        }
        Ok(())
    }

    fn require_minor(&self, minor: u32) -> Result<(), Error> {
        match self.stores.iter().any(|(id, row)| !is_abandoned(*id, row) && row.wire_minor < minor)
        {
            true => Err(refused("a member runs an older release".to_owned())),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
