//! Decides which of two recoveries of one cluster continues. No I/O.
//!
//! Stores recover offline, so nothing prevents two **rivals**: clusters that both replace the same one. A **clone** is a
//! recovery that is marked as separate. It replaces nothing, and has no rivals.
//!
//! # Invariants
//!
//! - A cluster that is starting yields to a running one, so an abandoned recovery does not stop its successor.
//! - Running rivals, and those from one file, are ranked by what their recoveries recorded, so all their stores agree on which one stops.
//!   The recovery that began first continues, so an old disk that is recovered later does not stop a running cluster.

use super::handshake::{HandshakeInfo, refused};
use super::roster;
use rdb_diagnostics::events::store_list;
use rdb_proto::raft::{BootstrapConfig, Recovery};
use rdb_runtime::error::Error;
use std::cmp::Reverse;

/// The recoveries by which a cluster replaces other ones: those since it was last cloned.
pub(super) fn replacing(bootstrap: &BootstrapConfig) -> &[Recovery] {
    bootstrap.recoveries.rsplit(|it| it.is_separate).next().unwrap_or_default()
}

/// Marks the recoveries from these clusters as clones. Returns whether that changed any.
pub(super) fn separate(bootstrap: &mut BootstrapConfig, from: &[String]) -> bool {
    let mut has_changed = false;
    for recovery in bootstrap.recoveries.iter_mut().filter(|it| from.contains(&it.from_cluster_id))
    {
        has_changed |= !std::mem::replace(&mut recovery.is_separate, true);
    }
    has_changed
}

/// Whether the cluster of `new` was recovered from that of `old`.
pub(super) fn descends_from(new: &HandshakeInfo, old: &HandshakeInfo) -> bool {
    let mut recoveries = new.bootstrap.iter().flat_map(|it| &it.recoveries);
    recoveries.any(|it| it.from_cluster_id == old.cluster_id())
}

/// If `me` must stop for its rival `them`: the reason, and the ids with which `--separate-from` lets it start again.
pub(super) fn yields_to(
    me: &HandshakeInfo,
    them: &HandshakeInfo,
    is_starting: bool,
) -> Option<(Error, String)> {
    let (own, other) = (me.cluster_id(), them.cluster_id());
    if own == other || descends_from(me, them) || descends_from(them, me) {
        return None;
    }
    let all_theirs = replacing(them.bootstrap.as_ref()?);
    let (mine, theirs) = replacing(me.bootstrap.as_ref()?).iter().rev().find_map(|mine| {
        Some((mine, all_theirs.iter().find(|it| it.from_cluster_id == mine.from_cluster_id)?))
    })?;
    let (my_stores, their_stores) = (survivors(me, mine), survivors(them, theirs));
    // All copies of one file of survivors began at the same time, and the last one is the longest.
    let is_first = (mine.begun_unix_ms, Reverse(my_stores.len()), &own)
        < (theirs.begun_unix_ms, Reverse(their_stores.len()), &other);
    let continues = is_first && !(is_starting && mine.begun_unix_ms != theirs.begun_unix_ms);
    if continues || had_removed(me, mine, &their_stores) || had_removed(them, theirs, &my_stores) {
        return None;
    }
    let (id, old) = (me.member.store_id, &mine.from_cluster_id);
    let (mistake, remedy) = match their_stores.contains(&id) {
        true => (
            "This store was not recovered with the same copy of the survivors file as the others",
            "here, and then `rdb-server --recover --survivors FILE --yes` with their copy",
        ),
        false => (
            "The survivors were not recovered together",
            "on the survivors of both, and recover them with one --survivors file",
        ),
    };
    let why = format!(
        "store {id} has stopped because cluster {old} was recovered twice: as cluster {own} from {}, and as cluster {other} from {}, which continues at {}. {mistake}. Keep this data directory: both clusters may have acknowledged writes that the other lacks. To redo the recovery, run `rdb-server --recover --undo` {remedy}. To export what was written here, or to keep this cluster instead, start with --separate-from {other}",
        store_list(my_stores),
        store_list(their_stores),
        them.member.address,
    );
    Some((refused(why), format!("{other},{old}")))
}

/// Release 0.3.0 recorded only the survivors of the last recovery, as the initial members.
fn survivors(store: &HandshakeInfo, recovery: &Recovery) -> Vec<u32> {
    match recovery.survivors.is_empty() {
        true => store.bootstrap.iter().flat_map(|it| &it.members).map(|it| it.store_id).collect(),
        false => recovery.survivors.clone(),
    }
}

/// Whether the old cluster had removed all of `others`. Recovering their directories does not replace it.
fn had_removed(store: &HandshakeInfo, recovery: &Recovery, others: &[u32]) -> bool {
    let had_left =
        |id: &u32| store.has_removed(*id) && roster::find(&recovery.former, *id).is_none();
    !recovery.former.is_empty() && others.iter().all(had_left)
}
