//! The current members of a cluster, and the addresses at which to dial them. No I/O.
//!
//! A [`Roster`] is a copy of the meta region's store table. Stores also pass it on in handshakes and clock probes, because a
//! store that missed a change could not otherwise accept the new member that would replicate the change to it.

use rdb_proto::raft::{ClusterPlan, Member, Roster};
use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::collections::{BTreeMap, BTreeSet};

/// The roster of a cluster whose members have not changed.
pub fn of_plan(plan: &ClusterPlan) -> Roster {
    Roster {
        members: plan.members.clone(),
        ..Roster::default()
    }
}

/// Whether stores have joined or left since the bootstrap.
pub fn has_changed(plan: &ClusterPlan, roster: &Roster) -> bool {
    !roster.removed.is_empty() || roster.members.len() != plan.members.len()
}

/// The entry of a store among `members`.
pub(super) fn find(members: &[Member], id: u32) -> Option<&Member> {
    members.iter().find(|member| member.store_id == id)
}

/// What to tell a store that the roster lists as removed. `None`: it does not.
pub fn removal(roster: &Roster, id: u32) -> Option<Error> {
    let removed = roster
        .removed
        .iter()
        .find(|removed| removed.store_id == id)?;
    let data = match removed.drained {
        true => "The cluster has all of its data, so its data directory can be deleted",
        false => {
            "Run `flaredb member unreplicated DATA_DIR` to export the eventual writes that only its data directory holds"
        }
    };
    Some(Error::new(
        Reason::Refused,
        format!(
            "store {id} was removed from the cluster and cannot rejoin. {data}. To use this machine again, start it with an empty directory, a new --store-id and --join"
        ),
    ))
}

/// Chooses between a store's `--peer` address and the one that it advertises.
///
/// The `--peer` address comes first, since it may be a proxy or a newer address. If the store has moved since the
/// bootstrap, either may be outdated, so each failure switches to the other.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    configured: BTreeMap<u32, String>,
    bootstrap: BTreeMap<u32, String>,
    advertised: BTreeMap<u32, String>,
    prefers_advertised: BTreeSet<u32>,
}

impl Addresses {
    pub(super) fn new(configured: BTreeMap<u32, String>) -> Addresses {
        Addresses {
            configured,
            ..Addresses::default()
        }
    }

    /// Records the addresses of the bootstrap config.
    pub(super) fn bootstrapped(&mut self, plan: &ClusterPlan) {
        for member in &plan.members {
            self.bootstrap
                .insert(member.store_id, member.address.clone());
            self.advertises(member);
        }
    }

    /// Records a store's address, from its handshake or from a roster.
    pub(super) fn advertises(&mut self, member: &Member) {
        self.advertised
            .insert(member.store_id, member.address.clone());
    }

    pub(super) fn of(&self, id: u32) -> Option<&String> {
        let advertised = self.advertised.get(&id);
        let moved = advertised.filter(|_| advertised != self.bootstrap.get(&id));
        let preferred = moved.filter(|_| self.prefers_advertised.contains(&id));
        preferred.or(self.configured.get(&id)).or(advertised)
    }

    pub(super) fn dial_failed(&mut self, id: u32, address: &str) {
        if self
            .configured
            .get(&id)
            .is_some_and(|configured| configured == address)
        {
            self.prefers_advertised.insert(id);
        } else {
            self.prefers_advertised.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(address: &str) -> Member {
        Member {
            store_id: 2,
            address: address.to_owned(),
            ..Member::default()
        }
    }

    #[test]
    fn a_peer_address_is_abandoned_only_after_the_store_has_moved() {
        let mut addresses = Addresses::new([(2, "proxy".to_owned())].into());
        addresses.bootstrapped(&ClusterPlan {
            members: vec![member("old")],
            ..ClusterPlan::default()
        });
        addresses.dial_failed(2, "proxy");
        assert_eq!(addresses.of(2).unwrap(), "proxy");
        addresses.advertises(&member("new"));
        assert_eq!(addresses.of(2).unwrap(), "new");
        addresses.dial_failed(2, "new");
        assert_eq!(addresses.of(2).unwrap(), "proxy");
    }
}
