//! Validates the handshake between two stores, as a pure function of what each reports about itself.
//!
//! Invariant: only [`Verdict::Member`] admits requests. It requires that both disks belong to the same cluster, are on
//! the newer of their rosters, and continue from the incarnation that the other last saw. Only a removal can change that
//! while both processes run, so each request is checked for that alone.

use super::incarnations::continues;
use super::roster;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::{BootstrapConfig, IncarnationHistory, Member, Roster, Start};
use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// The data that a store reports about itself in a handshake.
#[derive(Clone, Debug, Default)]
pub struct HandshakeInfo {
    /// See [`WIRE_VERSION`].
    pub wire_version: u32,
    /// The store's id, disk UUID and address.
    pub member: Member,
    /// The ids in the store's `--peer` list, including its own.
    pub peers: BTreeSet<u32>,
    /// The store's durable promise: the only coordinator disk that may name this disk in a bootstrap config. The
    /// coordinator names its own disk. `None` before any promise.
    pub promised: Option<Member>,
    /// The bootstrap config, or `None` if the store belongs to no cluster yet.
    pub bootstrap: Option<BootstrapConfig>,
    /// The known members. If `None`, they are those of the bootstrap config.
    pub roster: Option<Roster>,
    /// The incarnations of the store's data directory.
    pub incarnations: IncarnationHistory,
    /// The last incarnation that this store has seen of the other one.
    pub seen: Option<Start>,
    /// The address at which a caller reached the other store. Otherwise empty.
    pub dialed: String,
}

impl HandshakeInfo {
    /// The bootstrap coordinator: the store with the smallest id in the peer list.
    pub fn coordinator(&self) -> Option<u32> {
        self.peers.first().copied()
    }

    /// The revision of its roster.
    pub(super) fn revision(&self) -> u64 {
        self.roster.as_ref().map_or(0, |roster| roster.revision)
    }

    /// The id of its cluster. Empty before it belongs to one.
    pub(super) fn cluster_id(&self) -> String {
        let id = self.bootstrap.as_ref().map(|bootstrap| bootstrap.cluster_id.clone());
        id.unwrap_or_default()
    }

    /// The current members. Empty before it belongs to a cluster.
    pub(super) fn members(&self) -> &[Member] {
        match (&self.roster, &self.bootstrap) {
            (Some(roster), _) => &roster.members,
            (None, Some(bootstrap)) => &bootstrap.members,
            (None, None) => &[],
        }
    }

    pub(super) fn has_removed(&self, id: u32) -> bool {
        let mut removed = self.roster.iter().flat_map(|roster| &roster.removed);
        removed.any(|removed| removed.store_id == id)
    }

    /// Whether this store's cluster has removed `other`, or is another than its own.
    pub(super) fn excludes(&self, other: &HandshakeInfo) -> bool {
        let clusters = self.bootstrap.as_ref().zip(other.bootstrap.as_ref());
        self.has_removed(other.member.store_id)
            || clusters.is_some_and(|(own, other)| own.cluster_id != other.cluster_id)
    }

    fn is_coordinator(&self) -> bool {
        self.coordinator() == Some(self.member.store_id)
    }
}

/// This store's side of the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// This store dialled, so the other is the one process that listens at its listed address.
    Caller,
    /// This store was dialled, possibly from any address.
    Called,
}

/// The result of a handshake.
#[derive(Debug)]
pub enum Verdict {
    /// Both belong to the same cluster, and may exchange requests.
    Member,
    /// The other store is acceptable, but at least one of the two has no cluster yet.
    Wait,
    /// Like `Wait`, and the other store counts toward the bootstrap. It has no cluster, lists the same peers and, if
    /// this store is the coordinator, has promised itself to it.
    Agree,
    /// Like `Agree`, and this store may promise itself to the other, which is the coordinator.
    Promise(Member),
    /// Like `Wait`, and this store joins the other's cluster.
    Adopt(Box<BootstrapConfig>, Option<Roster>),
    /// The other store is not a member of this cluster. It receives the bootstrap config, which makes it stop.
    NotMember(Error),
    /// The other belongs to another cluster. A caller gets a reply, from which it may learn of a recovery.
    Foreign(Error),
    /// This store must stop: it has taken the place of a member of the cluster with this id.
    SecondCluster(Error, String),
    /// The stores must not exchange requests.
    Refuse(Error),
    /// This store must stop: the other's cluster does not know its disk.
    Fatal(Error),
    /// This store must never run with this disk again: it was removed, or the disk is an older copy.
    Outdated(Error),
}

/// Fails unless a store speaks this store's wire version.
pub(crate) fn check_wire_version(store: &str, version: u32) -> Result<(), Error> {
    let (age, remedy) = match version.cmp(&WIRE_VERSION) {
        Ordering::Equal => return Ok(()),
        Ordering::Less => ("an older", "upgrade it"),
        Ordering::Greater => ("a newer", "upgrade all stores together"),
    };
    Err(refused(format!(
        "{store} runs {age} release (wire version {version}, not {WIRE_VERSION}), so it is refused: {remedy}"
    )))
}

pub(super) fn refused(message: String) -> Error {
    Error::new(Reason::Refused, message)
}

/// Decides how `me` treats `them`.
pub fn validate(me: &HandshakeInfo, them: &HandshakeInfo, end: End) -> Verdict {
    let (mine, theirs) = (me.member.store_id, them.member.store_id);
    if let Err(error) = check_wire_version(&format!("store {theirs}"), them.wire_version) {
        return Verdict::Refuse(error);
    }
    if mine == theirs {
        return Verdict::Refuse(refused(format!(
            "both ends say they are store {mine}: give every store an id of its own, and check the addresses of --peer"
        )));
    }
    match (&me.bootstrap, &them.bootstrap) {
        (Some(bootstrap), Some(other)) if bootstrap.cluster_id != other.cluster_id => {
            Verdict::Foreign(refused(format!(
                "store {theirs} belongs to cluster {}, store {mine} to cluster {}: check the addresses of --peer and --join",
                other.cluster_id, bootstrap.cluster_id
            )))
        }
        (Some(bootstrap), Some(_)) => {
            let newer = if them.revision() > me.revision() { them } else { me };
            let removal = |id| roster::removal(newer.roster.as_ref()?, id);
            if let Some(error) = removal(mine) {
                return Verdict::Outdated(error);
            }
            match (removal(theirs), check_listed_member(bootstrap, newer, them)) {
                (Some(error), _) => Verdict::NotMember(error),
                (None, Ok(())) => check_incarnations(me, them, end).unwrap_or(Verdict::Member),
                (None, Err(error)) => Verdict::Refuse(error),
            }
        }
        (Some(bootstrap), None) => match check_listed_member(bootstrap, me, them) {
            Ok(()) => check_incarnations(me, them, end).unwrap_or(Verdict::Wait),
            Err(error) => Verdict::NotMember(error),
        },
        (None, Some(bootstrap)) => match check_listed_member(bootstrap, them, me) {
            Ok(()) => check_incarnations(me, them, end)
                .unwrap_or_else(|| Verdict::Adopt(bootstrap.clone().into(), them.roster.clone())),
            Err(error) => Verdict::Fatal(Error {
                message: format!("{} (reported by store {theirs}, a member)", error.message),
                ..error
            }),
        },
        (None, None) => check_initial_members(me, them, end),
    }
}

/// Checks that each disk continues from the incarnation that the other store last saw. Returns `None` if both do.
///
/// A member stops only for a store that it has dialled. Any caller may be a copy that has met a copy of this store.
pub(super) fn check_incarnations(
    me: &HandshakeInfo,
    them: &HandshakeInfo,
    end: End,
) -> Option<Verdict> {
    if let Some(seen) = them.seen.filter(|seen| !continues(&me.incarnations, *seen)) {
        return Some(match end {
            End::Called if me.bootstrap.is_some() => Verdict::NotMember(refused(format!(
                "store {} at {} has seen start {} of store {}, which this data directory has no record of: either that store belongs to a copy of the cluster, or this directory is an older copy",
                them.member.store_id, them.member.address, seen.count, me.member.store_id
            ))),
            _ => Verdict::Outdated(older_copy(me, seen, them)),
        });
    }
    let seen = me.seen.filter(|seen| !continues(&them.incarnations, *seen))?;
    Some(Verdict::NotMember(older_copy(them, seen, me)))
}

/// The error for `outdated`, whose directory lacks an incarnation that `witness` has seen.
fn older_copy(outdated: &HandshakeInfo, seen: Start, witness: &HandshakeInfo) -> Error {
    let id = outdated.member.store_id;
    refused(format!(
        "the data directory of store {id} (UUID {}, start {}) is an older copy: store {} has seen start {} of store {id}, which this directory has no record of, so it lacks the writes and votes of store {id} since the copy was made. Never start it again; bring back the directory that store {id} used last, or replace store {id} (--join with --replace {id}): the others keep serving while they are a majority",
        outdated.member.store_uuid,
        outdated.incarnations.count,
        witness.member.store_id,
        seen.count
    ))
}

/// Decides the handshake between two stores without a cluster.
fn check_initial_members(me: &HandshakeInfo, them: &HandshakeInfo, end: End) -> Verdict {
    let (mine, theirs) = (me.member.store_id, them.member.store_id);
    if me.peers != them.peers || !me.peers.contains(&theirs) {
        return Verdict::Refuse(refused(format!(
            "store {theirs} lists the peers {:?}, store {mine} lists {:?}: give all initial members the same --peer list",
            them.peers, me.peers
        )));
    }
    match (&me.promised, &them.promised) {
        (Some(a), Some(b)) if !same_disk(a, b) => {
            return Verdict::Refuse(two_coordinators_error(me, a, them, b));
        }
        _ => {}
    }
    match end {
        End::Called => Verdict::Wait,
        End::Caller if me.is_coordinator() && them.promised.is_none() => Verdict::Wait,
        End::Caller if me.promised.is_none() && them.is_coordinator() => {
            Verdict::Promise(them.member.clone())
        }
        End::Caller => Verdict::Agree,
    }
}

pub(super) fn same_disk(a: &Member, b: &Member) -> bool {
    a.store_id == b.store_id && a.store_uuid == b.store_uuid
}

/// The error for a bootstrap that involves two data directories of the coordinator.
fn two_coordinators_error(
    me: &HandshakeInfo,
    mine: &Member,
    them: &HandshakeInfo,
    theirs: &Member,
) -> Error {
    // The coordinator is bound to its own directory. The other store is bound by its promise.
    let (bound, to) = if me.is_coordinator() { (them, theirs) } else { (me, mine) };
    let other = if me.is_coordinator() { mine } else { theirs };
    refused(format!(
        "store {} has promised itself to the data directory {} of store {} (at {}), but found another directory {} of that store (at {}): only one of the two may bootstrap the cluster. Run store {} with the directory that the promise was given to; if that one is permanently lost and no cluster was bootstrapped with it, remove the data directory of store {} as well (it holds nothing yet) and start both again",
        bound.member.store_id,
        to.store_uuid,
        to.store_id,
        to.address,
        other.store_uuid,
        other.address,
        to.store_id,
        bound.member.store_id,
    ))
}

/// Whether `info` is a member, with the right disk, according to the roster of `roster_holder`.
fn check_listed_member(
    bootstrap: &BootstrapConfig,
    roster_holder: &HandshakeInfo,
    info: &HandshakeInfo,
) -> Result<(), Error> {
    let id = info.member.store_id;
    let members = roster_holder.members();
    match roster::find(members, id) {
        None => {
            let members: BTreeSet<u32> = members.iter().map(|member| member.store_id).collect();
            Err(refused(format!(
                "store {id} is not a member of cluster {}, whose members are {members:?}: to add a store, start it with an unused --store-id and --join; otherwise check its id and the addresses of its --peer list",
                bootstrap.cluster_id
            )))
        }
        Some(member) if member.store_uuid != info.member.store_uuid => Err(refused(format!(
            "store {id} of cluster {} has another data directory (UUID {}, at {}); this one (UUID {}) is new or was wiped. Bring back the directory that was used last, or end this process if the other one runs; a store that lost its disk must not vote under its old id, so start its replacement with a new --store-id, --join and --replace {id}",
            bootstrap.cluster_id, member.store_uuid, member.address, info.member.store_uuid
        ))),
        Some(_) => Ok(()),
    }
}

/// Checks that a changed `--peer` list respects this store's promise. The store may bootstrap or wait for only a
/// cluster whose coordinator is the promised disk.
///
/// # Errors
/// The list has another coordinator. The message gives the remedy.
pub fn keeps_promise(me: &Member, peers: &BTreeSet<u32>, promised: &Member) -> Result<(), String> {
    let coordinator = peers.first().copied().unwrap_or(me.store_id);
    if coordinator == promised.store_id {
        return Ok(());
    }
    Err(format!(
        "this store has promised itself to the data directory {} of store {} (at {}), which bootstrapped or may still bootstrap its cluster, but the --peer list {peers:?} makes store {coordinator} the coordinator: restore the old list; if no cluster was bootstrapped with it, remove this store's data directory (it holds nothing yet)",
        promised.store_uuid, promised.store_id, promised.address
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u32, uuid: &str) -> Member {
        Member { store_id: id, store_uuid: uuid.into(), address: format!("host{id}:1") }
    }

    fn bootstrap_config(cluster: &str, members: &[(u32, &str)]) -> BootstrapConfig {
        BootstrapConfig {
            cluster_id: cluster.into(),
            members: members.iter().map(|(id, uuid)| member(*id, uuid)).collect(),
            ..BootstrapConfig::default()
        }
    }

    /// An initial member of the peer list 1, 2, 3. `promised` is a disk of store 1.
    fn initial_member(id: u32, uuid: &str, promised: Option<&str>) -> HandshakeInfo {
        HandshakeInfo {
            wire_version: WIRE_VERSION,
            member: member(id, uuid),
            peers: BTreeSet::from([1, 2, 3]),
            promised: promised.map(|uuid| member(1, uuid)),
            ..HandshakeInfo::default()
        }
    }

    fn in_cluster(id: u32, uuid: &str, bootstrap: BootstrapConfig) -> HandshakeInfo {
        HandshakeInfo { bootstrap: Some(bootstrap), ..initial_member(id, uuid, None) }
    }

    #[track_caller]
    fn refuses(verdict: Verdict, parts: &[&str]) {
        let (Verdict::Refuse(error)
        | Verdict::Foreign(error)
        | Verdict::NotMember(error)
        | Verdict::Fatal(error)) = verdict
        else {
            panic!("{verdict:?}");
        };
        for part in parts {
            assert!(error.message.contains(part), "{part:?} in {}", error.message);
        }
    }

    #[test]
    fn promise_is_given_only_to_the_dialled_coordinator() {
        let coordinator = initial_member(1, "u1", Some("u1"));
        let two = initial_member(2, "u2", None);
        let Verdict::Promise(to) = validate(&two, &coordinator, End::Caller) else {
            panic!("the coordinator answers at its address")
        };
        assert_eq!(to.store_uuid, "u1");
        assert!(matches!(validate(&two, &coordinator, End::Called), Verdict::Wait));
        let three = initial_member(3, "u3", Some("u1"));
        assert!(matches!(validate(&two, &three, End::Caller), Verdict::Agree));
        // A promise is given only once.
        let two = initial_member(2, "u2", Some("u1"));
        assert!(matches!(validate(&two, &coordinator, End::Caller), Verdict::Agree));
    }

    #[test]
    fn coordinator_counts_only_promises_to_its_own_disk() {
        let coordinator = initial_member(1, "u1", Some("u1"));
        let verdict = validate(&coordinator, &initial_member(2, "u2", None), End::Caller);
        assert!(matches!(verdict, Verdict::Wait), "{verdict:?}");
        let verdict = validate(&coordinator, &initial_member(2, "u2", Some("u1")), End::Caller);
        assert!(matches!(verdict, Verdict::Agree), "{verdict:?}");
        // An inbound connection may come from any address, so it does not count.
        let verdict = validate(&coordinator, &initial_member(2, "u2", Some("u1")), End::Called);
        assert!(matches!(verdict, Verdict::Wait), "{verdict:?}");
        refuses(
            validate(&coordinator, &initial_member(2, "u2", Some("twin")), End::Caller),
            &["store 2 has promised itself to the data directory twin"],
        );
    }

    #[test]
    fn second_coordinator_disk_is_rejected_at_both_ends() {
        let twin = initial_member(1, "twin", Some("twin"));
        let two = initial_member(2, "u2", Some("u1"));
        let parts = [
            "store 2 has promised itself to the data directory u1 of store 1 (at host1:1)",
            "another directory twin of that store",
            "remove the data directory of store 2",
        ];
        for end in [End::Caller, End::Called] {
            refuses(validate(&two, &twin, end), &parts);
            refuses(validate(&twin, &two, end), &parts);
            refuses(
                validate(&initial_member(3, "u3", Some("twin")), &two, end),
                &["store 3 has promised itself to the data directory twin"],
            );
        }
    }

    #[test]
    fn only_members_of_the_same_cluster_are_admitted() {
        let one = bootstrap_config("c", &[(1, "u1"), (2, "u2"), (3, "u3")]);
        let other = bootstrap_config("d", &[(1, "u1"), (2, "u2"), (3, "u3")]);
        let infos = [
            initial_member(2, "u2", None),
            initial_member(2, "u2", Some("u1")),
            in_cluster(2, "u2", other),
            in_cluster(2, "wiped", one.clone()),
        ];
        let mine = [
            initial_member(1, "u1", Some("u1")),
            in_cluster(1, "u1", one.clone()),
            initial_member(1, "twin", Some("twin")),
        ];
        for (me, them) in mine.iter().flat_map(|me| infos.iter().map(move |them| (me, them))) {
            for end in [End::Caller, End::Called] {
                assert!(!matches!(validate(me, them, end), Verdict::Member), "{me:?} {them:?}");
            }
        }
        let (me, them) = (in_cluster(1, "u1", one.clone()), in_cluster(2, "u2", one.clone()));
        assert!(matches!(validate(&me, &them, End::Called), Verdict::Member));
        // A store that has not joined yet adopts the bootstrap config that it receives.
        let new = initial_member(2, "u2", Some("u1"));
        assert!(matches!(validate(&me, &new, End::Called), Verdict::Wait));
        assert!(matches!(
            validate(&new, &me, End::Caller),
            Verdict::Adopt(adopted, _) if *adopted == one
        ));
    }

    #[test]
    fn non_member_is_rejected_and_stops() {
        let known = in_cluster(2, "u2", bootstrap_config("c", &[(1, "u1"), (2, "u2")]));
        let wiped = initial_member(1, "new", Some("new"));
        let fourth =
            HandshakeInfo { peers: BTreeSet::from([1, 2, 4]), ..initial_member(4, "u4", None) };
        for (info, part) in [(&wiped, "was wiped"), (&fourth, "not a member of cluster c")] {
            let verdict = validate(&known, info, End::Called);
            assert!(matches!(verdict, Verdict::NotMember(_)), "{verdict:?}");
            let verdict = validate(info, &known, End::Caller);
            assert!(matches!(verdict, Verdict::Fatal(_)), "{verdict:?}");
            refuses(verdict, &[part, "reported by store 2"]);
        }
    }

    #[test]
    fn older_copy_is_detected_by_both_stores() {
        let same_config = bootstrap_config("c", &[(1, "u1"), (2, "u2")]);
        let incarnations = |count, newest_first: &[u64]| IncarnationHistory {
            count,
            incarnations: newest_first.to_vec(),
            ..IncarnationHistory::default()
        };
        let seen = |count, incarnation| Some(Start { count, incarnation });
        let having_seen = |seen| HandshakeInfo { seen, ..in_cluster(1, "u1", same_config.clone()) };
        let cases = [
            // The incarnation that store 1 saw of store 2, the history of store 2, and whether that is an older copy.
            (None, incarnations(1, &[7]), false),
            (seen(2, 8), incarnations(2, &[8, 7]), false),
            (seen(2, 8), incarnations(3, &[9, 8, 7]), false),
            (seen(2, 8), incarnations(1, &[7]), true),
            (seen(2, 8), incarnations(2, &[9, 7]), true),
            (seen(2, 8), incarnations(3, &[10, 9, 7]), true),
            (seen(2, 8), IncarnationHistory::default(), false),
        ];
        for (seen, incarnations, older) in cases {
            for joined in [true, false] {
                let copy = HandshakeInfo {
                    incarnations: incarnations.clone(),
                    bootstrap: joined.then(|| same_config.clone()),
                    ..in_cluster(2, "u2", same_config.clone())
                };
                let (at_witness, at_copy) = (
                    validate(&having_seen(seen), &copy, End::Called),
                    validate(&copy, &having_seen(seen), End::Caller),
                );
                let what = format!(
                    "{seen:?} {incarnations:?} joined {joined}: {at_witness:?} {at_copy:?}"
                );
                let stranger = matches!(at_witness, Verdict::NotMember(_));
                let outdated = matches!(at_copy, Verdict::Outdated(_));
                assert_eq!((stranger, outdated), (older, older), "{what}");
                if older {
                    refuses(at_witness, &["store 2 (UUID u2", "is an older copy"]);
                } else if joined {
                    assert!(matches!(at_witness, Verdict::Member), "{what}");
                    assert!(matches!(at_copy, Verdict::Member), "{what}");
                }
            }
        }
    }

    #[test]
    fn strangers_are_refused() {
        let mine = in_cluster(1, "u1", bootstrap_config("a", &[(1, "u1"), (2, "u2")]));
        let cases = [
            (in_cluster(2, "u2", bootstrap_config("b", &[(2, "u2")])), "belongs to cluster b"),
            (initial_member(9, "u9", None), "not a member"),
            (initial_member(1, "u1", None), "both ends"),
            (HandshakeInfo { wire_version: 1, ..initial_member(2, "u2", None) }, "wire version"),
        ];
        for (them, part) in cases {
            refuses(validate(&mine, &them, End::Called), &[part]);
        }
        let me = initial_member(1, "u1", Some("u1"));
        let other_list =
            HandshakeInfo { peers: BTreeSet::from([2, 3]), ..initial_member(2, "u2", None) };
        for them in [other_list, initial_member(9, "u9", None)] {
            refuses(validate(&me, &them, End::Caller), &["the same --peer list"]);
        }
    }

    #[test]
    fn promise_survives_a_changed_peer_list() {
        let (me, promised) = (member(2, "u2"), member(1, "u1"));
        let keeps = |peers: &[u32]| keeps_promise(&me, &peers.iter().copied().collect(), &promised);
        assert_eq!((keeps(&[1, 2, 3]), keeps(&[1, 2])), (Ok(()), Ok(())));
        let error = keeps(&[2, 3]).unwrap_err();
        assert!(
            error.contains("the data directory u1 of store 1") && error.contains("remove"),
            "{error}"
        );
    }
}
