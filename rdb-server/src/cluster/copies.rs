//! Tells a copy of a running store from a store that has moved or restarted. No I/O.
//!
//! Both continue the store's incarnations, so a handshake cannot tell them apart. But one directory admits one process. If
//! the store's known address answers a probe *after* the newcomer has started, and has no record of that start, there are two
//! directories. The one at the known address is the **original**.

use super::handshake::{HandshakeInfo, refused, same_disk};
use super::incarnations::{continues, latest};
use super::roster;
use rdb_proto::raft::{Member, Start};
use rdb_runtime::error::Error;

/// Whether `found`, which has answered a probe, is the original of `newcomer`. It is not if it lacks the start that the
/// probing member has `seen`.
pub(super) fn is_original(
    found: &HandshakeInfo,
    newcomer: &HandshakeInfo,
    seen: Option<Start>,
) -> bool {
    same_disk(&found.member, &newcomer.member)
        && latest(&newcomer.incarnations).is_some_and(|it| !continues(&found.incarnations, it))
        && seen.is_none_or(|it| continues(&found.incarnations, it))
}

/// The members that a caller's newer roster has moved, as `me` lists them. If one still runs like that, the roster is that
/// of copies which formed a quorum of their own.
pub(super) fn displaced<'m>(me: &'m HandshakeInfo, caller: &HandshakeInfo) -> Vec<&'m Member> {
    let is_newer = caller.cluster_id() == me.cluster_id() && caller.revision() > me.revision();
    let is_moved = |known: &&Member| {
        known.store_id != caller.member.store_id
            && known.store_id != me.member.store_id
            && roster::find(caller.members(), known.store_id).is_some_and(|it| it != *known)
    };
    me.members().iter().filter(|_| is_newer).filter(is_moved).collect()
}

/// The reason why a copy stops.
pub(super) fn error(original: &Member, cluster_id: &str) -> Error {
    refused(format!(
        "this data directory is a copy of store {}, which was running at {} when the copy started, so it cannot be a member of cluster {cluster_id}. To move the store, stop it before you copy its directory. To run a clone, or if the originals are lost, run `rdb-server --recover` on the copies, with --survivors if there are several. Start a clone with --separate-from {cluster_id}",
        original.store_id, original.address
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::incarnations::started;
    use crate::cluster::tests::member;

    fn process(uuid: &str, starts: &[u64]) -> HandshakeInfo {
        let incarnations = starts.iter().copied().fold(Default::default(), started);
        HandshakeInfo { member: member(1, uuid), incarnations, ..HandshakeInfo::default() }
    }

    #[test]
    fn an_original_is_the_same_disk_without_the_start_of_the_newcomer() {
        let (newcomer, seen) = (process("u", &[1, 2, 3, 4]), Start { count: 2, incarnation: 2 });
        for (found, expected, what) in [
            (process("u", &[1, 2, 3]), true, "copied during this run"),
            (process("u", &[1, 2]), true, "the copy has restarted"),
            (process("u", &[1, 2, 7, 8, 9]), true, "both have restarted"),
            (process("u", &[1, 2, 3, 4]), false, "the newcomer, under another name"),
            (process("u", &[1, 2, 3, 4, 5]), false, "the newcomer has restarted meanwhile"),
            (process("u", &[1, 7]), false, "an older copy at the old address"),
            (process("v", &[1, 2]), false, "another disk has taken the address"),
        ] {
            assert_eq!(is_original(&found, &newcomer, Some(seen)), expected, "{what}");
        }
    }
}
