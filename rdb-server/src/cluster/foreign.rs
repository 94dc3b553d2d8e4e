//! Decides when a handshake with another cluster must stop this store. No I/O.
//!
//! Two clusters can end up serving one application in three ways:
//!
//! - **Recovery.** The old members return after `--recover`. An old member stops when a store that it dials belongs to a
//!   cluster that was recovered from its own.
//! - **A second cluster.** A member loses its directory and bootstraps again. It stops when the first cluster dials it.
//! - **Two recoveries** of the same cluster. See [`super::recoveries`].
//!
//! # Invariants
//!
//! - A caller stops a store only if its roster lists that store with the same id and another disk, at an address that it
//!   advertises or at which the caller reached it. A wrong `--peer` or `--join` address alone stops nobody.
//! - A recovered store keeps its disk, so its old cluster never stops it.

use super::handshake::{End, HandshakeInfo, Verdict, refused};
use super::{recoveries, roster};
use rdb_runtime::error::Error;
use std::collections::BTreeSet;

/// The reason to stop, if `them` belongs to a cluster that was recovered from this store's.
pub(super) fn superseded(me: &HandshakeInfo, them: &HandshakeInfo) -> Option<Error> {
    let (old, new) = (me.bootstrap.as_ref()?, them.bootstrap.as_ref()?);
    let id = me.member.store_id;
    // Recovering the directory of a store that had been removed does not replace the cluster.
    let is_recorded = recoveries::replacing(new)
        .iter()
        .any(|it| it.from_cluster_id == old.cluster_id && !me.has_removed(it.survivor));
    // Release 0.2.0 recorded no recoveries, but nothing else moves a member's disk to another cluster.
    let is_survivor = old.cluster_id != new.cluster_id
        && old.recoveries.is_empty()
        && new.recoveries.iter().all(|it| !it.is_separate)
        && them.has_removed(id)
        && roster::find(me.members(), them.member.store_id)
            .is_some_and(|known| known.store_uuid == them.member.store_uuid);
    let is_expected = roster::find(them.members(), id)
        .is_some_and(|known| known.store_uuid == me.member.store_uuid);
    if is_recorded && is_expected && !them.has_removed(id) {
        return Some(refused(format!(
            "store {id} is a survivor of cluster {}, which --recover has replaced with cluster {}: run `rdb-server --recover --survivors FILE --yes` on its data directory, with the file of that recovery",
            old.cluster_id, new.cluster_id
        )));
    }
    (is_recorded || is_survivor).then(|| {
        refused(format!(
            "store {id} was removed from the cluster by --recover and cannot rejoin: cluster {} has replaced cluster {old}. Keep its data directory, which may hold writes that the new cluster lacks: `flaredb member unreplicated DATA_DIR` exports the eventual ones, and after `rdb-server --recover` it serves all of them with --separate-from {old}. If it was left out by mistake, run `rdb-server --recover --undo` on the recovered stores, and recover all survivors together. To use this machine again, start it with another, empty directory, a new --store-id and --join {}",
            new.cluster_id, them.member.address, old = old.cluster_id
        ))
    })
}

/// This store's record of handshakes with other clusters.
#[derive(Debug, Default)]
pub(super) struct ForeignClusters {
    separate_from: Vec<String>,
    /// The last cluster that listed all of this one's members, and which of its other members have dialled.
    claim: (String, BTreeSet<u32>),
}

impl ForeignClusters {
    pub(super) fn new(separate_from: Vec<String>) -> ForeignClusters {
        ForeignClusters { separate_from, ..ForeignClusters::default() }
    }

    /// Like [`recoveries::yields_to`], unless `--separate-from` names the other cluster.
    pub(super) fn yields_to(
        &self,
        me: &HandshakeInfo,
        them: &HandshakeInfo,
        is_starting: bool,
    ) -> Option<(Error, String)> {
        recoveries::yields_to(me, them, is_starting).filter(|_| !self.is_separate_from(them))
    }

    /// Whether `--separate-from` names this store's cluster.
    pub(super) fn is_separate_from(&self, store: &HandshakeInfo) -> bool {
        self.separate_from.contains(&store.cluster_id())
    }

    /// Revises a verdict on a store of another cluster. Other verdicts pass unchanged.
    pub(super) fn review(
        &mut self,
        verdict: Verdict,
        me: &HandshakeInfo,
        them: &HandshakeInfo,
        end: End,
    ) -> Verdict {
        let is_separate = self.is_separate_from(them);
        match (verdict, end) {
            (Verdict::Foreign(error), End::Caller) => {
                superseded(me, them).map_or(Verdict::Foreign(error), Verdict::Outdated)
            }
            (Verdict::Foreign(_), End::Called) if !is_separate && self.is_claimed(me, them) => {
                Verdict::SecondCluster(second_cluster(me, them), them.cluster_id())
            }
            (Verdict::Fatal(error), _) if is_separate => Verdict::Refuse(error),
            (verdict, _) => verdict,
        }
    }

    /// Whether this store has taken the place of a member of the caller's cluster.
    ///
    /// A store that has always been alone may have bootstrapped by accident, so one caller is enough. Any other cluster was
    /// formed on purpose. It yields only to a majority of the first cluster, which can acknowledge strong writes too.
    fn is_claimed(&mut self, me: &HandshakeInfo, them: &HandshakeInfo) -> bool {
        let caller = them.member.store_id;
        let is_listed = roster::find(them.members(), me.member.store_id).is_some_and(|listed| {
            // One socket can have several names, such as 0.0.0.0 and a host name.
            [&me.member.address, &them.dialed].contains(&&listed.address)
                && listed.store_uuid != me.member.store_uuid
        });
        if !is_listed {
            return false;
        }
        if me.members().len() == 1 && me.roster.iter().all(|it| it.removed.is_empty()) {
            return true;
        }
        if self.claim.0 != them.cluster_id() {
            self.claim = (them.cluster_id(), BTreeSet::new());
        }
        if roster::find(me.members(), caller).is_none() {
            self.claim.1.insert(caller);
        }
        self.claim.1.len() * 2 > them.members().len()
    }
}

fn second_cluster(me: &HandshakeInfo, them: &HandshakeInfo) -> Error {
    let (id, first) = (me.member.store_id, them.cluster_id());
    refused(format!(
        "store {id} has stopped because it formed a second cluster ({}): store {} of cluster {first} lists store {id} at {} with another data directory, so this one is new or was wiped. Its data is kept. To rejoin, bring back the directory that store {id} used before, or start with an empty directory, a new --store-id and --join {} --replace {id}. To stay separate on purpose, or to export what was written here, start with --separate-from {first}",
        me.cluster_id(),
        them.member.store_id,
        me.member.address,
        them.member.address
    ))
}

#[cfg(test)]
mod tests;
