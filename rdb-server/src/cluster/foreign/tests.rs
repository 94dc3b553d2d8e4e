//! Tests which handshakes between two clusters stop a store, and which must not.

use crate::cluster::tests::{dial, member};
use crate::cluster::{Cluster, Configured, StoredMembership};
use rdb_proto::raft::{BootstrapConfig, Member, Recovery, RemovedStore, Roster};
use rdb_raft::transport::Handshake;
use std::sync::Arc;

/// A cluster's bootstrap config and roster.
#[derive(Clone)]
struct Fixture(BootstrapConfig, Roster);

impl Fixture {
    /// Each disk is named after the cluster and the store.
    fn new(cluster: &str, ids: &[u32]) -> Fixture {
        let members = ids.iter().map(|id| member(*id, &format!("{cluster}{id}")));
        let bootstrap = BootstrapConfig {
            cluster_id: cluster.into(),
            members: members.collect(),
            ..BootstrapConfig::default()
        };
        let roster = crate::cluster::roster::of_bootstrap_config(&bootstrap);
        Fixture(bootstrap, roster)
    }

    fn without(mut self, ids: &[u32]) -> Fixture {
        self.1.members.retain(|it| !ids.contains(&it.store_id));
        self.1
            .removed
            .extend(ids.iter().map(|id| RemovedStore { store_id: *id, ..RemovedStore::default() }));
        self
    }

    fn with(mut self, member: Member) -> Fixture {
        self.1.members.push(member);
        self
    }

    fn recovered(&self, survivor: u32, cluster: &str) -> Fixture {
        self.recovered_at(1, &[survivor], cluster)
    }

    fn recovered_at(&self, begun_unix_ms: u64, survivors: &[u32], cluster: &str) -> Fixture {
        let ids = self.1.members.iter().map(|it| it.store_id);
        let others: Vec<u32> = ids.filter(|id| !survivors.contains(id)).collect();
        let Fixture(mut bootstrap, roster) = self.clone().without(&others);
        bootstrap.recoveries.push(Recovery {
            from_cluster_id: std::mem::replace(&mut bootstrap.cluster_id, cluster.into()),
            survivor: survivors[0],
            survivors: survivors.to_vec(),
            former: self.1.members.clone(),
            begun_unix_ms,
            is_separate: false,
        });
        bootstrap.members.clone_from(&roster.members);
        Fixture(bootstrap, roster)
    }

    fn store(&self, id: u32) -> Arc<Cluster> {
        let me = self.1.members.iter().find(|it| it.store_id == id).unwrap();
        self.start(me.clone(), Configured::default())
    }

    fn start(&self, me: Member, configured: Configured) -> Arc<Cluster> {
        let stored = StoredMembership {
            bootstrap: Some(self.0.clone()),
            roster: Some(self.1.clone()),
            ..StoredMembership::default()
        };
        Cluster::new(me, configured, stored, Box::new(|_| ())).unwrap()
    }
}

/// Whether the caller and the called store have stopped after a handshake.
fn stopped(caller: &Cluster, called: &Cluster) -> (bool, bool) {
    assert!(dial(caller, called).is_err());
    (caller.outdated().is_some(), called.outdated().is_some())
}

fn separate_from(cluster: &str) -> Configured {
    Configured { separate_from: vec![cluster.into()], ..Configured::default() }
}

#[test]
fn a_lone_store_stops_when_a_cluster_that_lists_it_dials() {
    let (first, second) = (Fixture::new("a", &[1, 2, 3]), Fixture::new("b", &[1]));
    let lone = second.store(1);
    assert_eq!(stopped(&first.store(2), &lone), (false, true));
    assert_eq!(lone.claimed_by().as_deref(), Some("a"));
    assert!(lone.check_serving().is_err());

    for (configured, stops) in [("a", false), ("another", true)] {
        let lone = second.start(member(1, "b1"), separate_from(configured));
        assert_eq!(stopped(&first.store(2), &lone), (false, stops));
    }
}

#[test]
fn separate_from_lets_an_empty_directory_bootstrap() {
    let (stored, persist) = (StoredMembership::default(), Box::new(|_| ()));
    let empty = Cluster::new(member(1, "b1"), separate_from("a"), stored, persist).unwrap();
    assert!(dial(&Fixture::new("a", &[1, 2]).store(2), &empty).is_err());
    assert!(empty.next_step().is_ok());
}

#[test]
fn a_reused_address_alone_stops_nobody() {
    let caller = Fixture::new("a", &[1, 2, 3]).store(2);
    let elsewhere = Member { address: "elsewhere:1".into(), ..member(1, "b1") };
    let lone = Fixture::new("b", &[1]);
    for called in [
        lone.start(elsewhere, Configured::default()),
        Fixture::new("b", &[7]).store(7),
        Fixture::new("b", &[1, 7]).store(1),
        Fixture::new("b", &[1, 7]).without(&[7]).store(1),
    ] {
        assert_eq!(stopped(&caller, &called), (false, false));
    }
    let has_removed_it = Fixture::new("a", &[1, 2]).without(&[1]).store(2);
    assert_eq!(stopped(&has_removed_it, &lone.store(1)), (false, false));
}

#[test]
fn a_cluster_of_several_yields_only_to_a_majority_outside_it() {
    let (first, called) =
        (Fixture::new("a", &[1, 2, 3, 4, 5]), Fixture::new("b", &[1, 2]).store(1));
    for caller in [2, 3, 3, 4] {
        assert_eq!(stopped(&first.store(caller), &called), (false, false));
    }
    assert_eq!(stopped(&first.store(5), &called), (false, true));
}

#[test]
fn a_second_cluster_that_has_grown_yields_to_a_majority() {
    let first = Fixture::new("a", &[1, 2, 3]);
    let grown = Fixture::new("b", &[1]).with(member(4, "b4")).store(1);
    assert_eq!(stopped(&first.store(2), &grown), (false, false));
    assert_eq!(stopped(&first.store(3), &grown), (false, true));
}

#[test]
fn old_members_stop_at_a_recovered_store_and_never_stop_it() {
    let old = Fixture::new("a", &[1, 2, 3]);
    let once = old.recovered(1, "b");
    let mut by_release_0_2 = once.clone();
    by_release_0_2.0.recoveries.clear();
    for new in [once.recovered(1, "c"), by_release_0_2, once.clone()] {
        let survivor = new.store(1);
        for id in [2, 3] {
            assert_eq!(stopped(&old.store(id), &survivor), (true, false));
        }
        assert_eq!(stopped(&survivor, &old.store(2)), (false, false));
    }
    let unknown_to_survivor = old.with(member(4, "a4")).store(4);
    assert_eq!(stopped(&unknown_to_survivor, &once.store(1)), (true, false));
}

#[test]
fn an_old_member_stops_at_a_store_that_replaced_the_survivor() {
    let old = Fixture::new("a", &[1, 2, 3]);
    let new = old.recovered(1, "b").with(member(4, "b4")).without(&[1]);
    let (caller, called, to) = (old.store(2), new.store(4), old.store(1).me);
    let greeting = called.accept(&caller.hello(to)).unwrap();
    assert!(!greeting.served && caller.check_reply(to, &greeting.reply).is_err());
    assert!(caller.outdated().is_some() && called.outdated().is_none());
}

#[test]
fn recovering_a_removed_store_does_not_stop_its_cluster() {
    let before = Fixture::new("a", &[1, 2, 3]);
    let salvaged = before.recovered(3, "b").store(3);
    let remaining_member = before.without(&[3]).store(1);
    assert_eq!(stopped(&remaining_member, &salvaged), (false, false));
}

#[test]
fn the_same_one_of_two_recoveries_stops_whichever_dials() {
    let old = Fixture::new("a", &[1, 2, 3]);
    let at = |unix_ms, survivors: &[u32], cluster| old.recovered_at(unix_ms, survivors, cluster);
    let by_release_0_3 = |mut it: Fixture| {
        let Recovery { from_cluster_id, survivor, .. } = it.0.recoveries.remove(0);
        it.0.recoveries.push(Recovery { from_cluster_id, survivor, ..Recovery::default() });
        it
    };
    let (apart, file) = ("not recovered together", "same copy of the survivors file");
    for (first, second, mistake) in [
        (at(1, &[3], "c"), at(2, &[2], "b"), apart),
        (at(1, &[3], "b"), at(1, &[2], "c"), apart),
        (at(1, &[3], "c"), at(2, &[1, 2, 3], "b"), apart),
        (at(1, &[3], "c").recovered_at(9, &[3], "d"), at(2, &[2], "b"), apart),
        (by_release_0_3(at(2, &[3], "c")), at(1, &[2], "b"), apart),
        (at(1, &[1, 2, 3], "c"), at(1, &[1, 2], "b"), file),
        (by_release_0_3(at(1, &[1, 2, 3], "c")), by_release_0_3(at(1, &[1, 2], "b")), file),
    ] {
        assert_eq!(stopped(&second.store(2), &first.store(3)), (true, false));
        let yielding = second.store(2);
        assert_eq!(stopped(&first.store(3), &yielding), (false, true));
        let why = yielding.outdated().unwrap().message;
        assert!(why.contains(mistake) && why.contains("Keep this data directory"), "{why}");
        for cluster in yielding.claimed_by().unwrap().split(',') {
            let separate = second.start(member(2, "a2"), separate_from(cluster));
            assert_eq!(stopped(&first.store(3), &separate), (false, false));
        }
    }
}

#[test]
fn a_clone_and_a_recovered_removed_store_replace_nothing() {
    let old = Fixture::new("a", &[1, 2, 3]);
    let clone = old.recovered(3, "b").start(member(3, "a3"), separate_from("a"));
    let salvaged = old.recovered(3, "b").store(3);
    for (one, other) in [
        (&clone, old.store(1)),
        (&clone, old.recovered_at(2, &[1], "c").store(1)),
        (&salvaged, old.clone().without(&[3]).recovered_at(2, &[1], "c").store(1)),
    ] {
        assert_eq!([stopped(one, &other), stopped(&other, one)], [(false, false); 2]);
    }
}
