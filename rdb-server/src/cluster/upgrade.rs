//! Decides when a store may open a data directory that an earlier release has left. No I/O.
//!
//! Opening it cannot be undone, and stores of different wire versions refuse each other. A store that an operator has restarted alone
//! therefore waits, while the rest of its cluster keeps serving.
//!
//! Invariant: the first store to go ahead has seen a majority of the meta region's voters run this release. Silence proves
//! nothing, because a restarted store often reaches nobody at first.

use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::{BootstrapConfig, JoinReply, Upgrading};
use std::collections::{BTreeMap, BTreeSet};

/// What runs at a member's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// Its first probe has not ended.
    Pending,
    /// Nothing that belongs to this cluster responds.
    Nothing,
    /// A store of another wire version, which may belong to this cluster.
    OtherVersion,
    /// The member with this id, which waits too.
    Waiting(u32),
    /// A member that has opened its directory with this release.
    Upgraded,
}

impl Seen {
    /// Interprets the reply to a probe.
    pub(crate) fn of(reply: &JoinReply, cluster_id: &str) -> Seen {
        // After a recovery, this store must go ahead to learn that it is no member.
        let is_ours = |it: &BootstrapConfig| {
            it.cluster_id == cluster_id
                || it.recoveries.iter().any(|it| it.from_cluster_id == cluster_id)
        };
        match reply {
            JoinReply { candidate: Some(_), .. } => Seen::Nothing,
            JoinReply { bootstrap: Some(it), .. } if !is_ours(it) => Seen::Nothing,
            JoinReply { wire_version, .. } if *wire_version != WIRE_VERSION => Seen::OtherVersion,
            JoinReply { upgrading: Some(Upgrading { cluster_id: theirs, store_id }), .. }
                if theirs == cluster_id =>
            {
                Seen::Waiting(*store_id)
            }
            JoinReply { bootstrap: Some(_), .. } => Seen::Upgraded,
            _ => Seen::Nothing,
        }
    }
}

/// Why a store must still wait.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// Some addresses have not been tried yet.
    Probing,
    /// The reason, and what an operator can do.
    Stores(String),
}

/// Decides from what runs at the other members' addresses. `voters` is empty if the directory does not show them.
pub(crate) fn obstacle(
    me: u32,
    voters: &BTreeSet<u32>,
    seen: &BTreeMap<String, Seen>,
) -> Option<Obstacle> {
    let addresses = |wanted: Seen| {
        let found = seen.iter().filter(|(_, it)| **it == wanted);
        Vec::from_iter(found.map(|(address, _)| address.as_str())).join(", ")
    };
    let is_waiting = |id: &&u32| **id == me || seen.values().any(|it| *it == Seen::Waiting(**id));
    let waiting = voters.iter().filter(is_waiting).count();
    let older = addresses(Seen::OtherVersion);
    let why = if !addresses(Seen::Upgraded).is_empty() {
        return None;
    } else if !older.is_empty() {
        format!("the previous release still runs at {older}")
    } else if !addresses(Seen::Pending).is_empty() {
        return Some(Obstacle::Probing);
    } else if !voters.is_empty() && waiting * 2 <= voters.len() {
        format!(
            "only {waiting} of {} voters run this release, and no member responds at {} (--peer or --join supply new addresses; if most voters are lost for good, see --recover)",
            voters.len(),
            addresses(Seen::Nothing)
        )
    } else {
        return None;
    };
    Some(Obstacle::Stores(format!(
        "this store waits for the upgrade of its cluster, with its data directory unchanged: {why}. To upgrade, restart all stores together with this release. To go back, restart this store with the previous one"
    )))
}

#[cfg(test)]
mod tests {
    use super::Seen::*;
    use super::*;
    use rdb_proto::raft::Recovery;

    #[test]
    fn a_store_goes_ahead_only_with_a_majority_and_without_an_older_member() {
        for (voters, others, expected) in [
            (1..=1, vec![], "goes"),
            (1..=1, vec![Nothing, Nothing], "goes"),
            (1..=1, vec![OtherVersion], "previous release still runs at 0"),
            (1..=3, vec![Waiting(2), Waiting(3)], "goes"),
            (1..=3, vec![Waiting(2), Nothing], "goes"),
            (1..=3, vec![Waiting(2), Pending], "Probing"),
            (1..=3, vec![Waiting(2), OtherVersion], "previous release still runs at 1"),
            (1..=3, vec![Nothing, Nothing], "only 1 of 3 voters"),
            (1..=3, vec![Waiting(4), Nothing, Nothing], "only 1 of 3 voters"),
            (1..=5, vec![Waiting(2), Waiting(2)], "only 2 of 5 voters"),
            (2..=3, vec![Waiting(2), Nothing], "only 1 of 2 voters"),
            (1..=3, vec![Upgraded, OtherVersion, Pending], "goes"),
        ] {
            let seen =
                others.into_iter().enumerate().map(|(at, it)| (at.to_string(), it)).collect();
            let found = obstacle(1, &voters.collect(), &seen);
            let found = found.map_or("goes".to_owned(), |it| format!("{it:?}"));
            assert!(found.contains(expected), "{seen:?}: {found}");
        }
    }

    #[test]
    fn only_the_own_cluster_and_its_recoveries_count() {
        let current = JoinReply { wire_version: WIRE_VERSION, ..JoinReply::default() };
        let member = |cluster_id: &str, from: &str| {
            let recoveries = vec![Recovery { from_cluster_id: from.into(), ..Default::default() }];
            let config =
                BootstrapConfig { cluster_id: cluster_id.into(), recoveries, ..Default::default() };
            JoinReply { bootstrap: Some(config), ..current.clone() }
        };
        let waiting = |cluster_id: &str| JoinReply {
            upgrading: Some(Upgrading { cluster_id: cluster_id.into(), store_id: 2 }),
            ..current.clone()
        };
        for (reply, expected) in [
            (JoinReply::default(), OtherVersion),
            (JoinReply { wire_version: 0, ..member("ours", "") }, OtherVersion),
            (JoinReply { wire_version: 0, ..member("original", "") }, Nothing),
            (member("ours", ""), Upgraded),
            (member("recovered", "ours"), Upgraded),
            (member("other", ""), Nothing),
            (waiting("ours"), Waiting(2)),
            (waiting("other"), Nothing),
        ] {
            assert_eq!(Seen::of(&reply, "ours"), expected, "{reply:?}");
        }
    }
}
