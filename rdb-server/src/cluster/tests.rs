//! Tests cluster bootstrap in memory, without disk or network.

use super::*;
use rdb_raft::transport::Handshake;

pub(super) fn member(id: u32, uuid: &str) -> Member {
    Member { store_id: id, store_uuid: uuid.into(), address: format!("host{id}:1") }
}

fn peers() -> Configured {
    let peer = |id| (StoreId::new(id).unwrap(), format!("host{id}:1"));
    Configured { peers: (1..=3).map(peer).collect(), ..Configured::default() }
}

/// A new store with this disk UUID, whose configured peers are 1, 2 and 3.
fn store(id: u32, uuid: &str) -> Arc<Cluster> {
    let stored = StoredMembership {
        incarnations: incarnations::started(IncarnationHistory::default(), 1),
        ..StoredMembership::default()
    };
    Cluster::new(member(id, uuid), peers(), stored, Box::new(|_| ())).unwrap()
}

/// Runs a handshake as on the wire. `Ok` means that requests are served.
pub(super) fn dial(caller: &Cluster, called: &Cluster) -> Result<(), Error> {
    let greeting = called.accept(&caller.hello(called.me))?;
    let checked = caller.check_reply(called.me, &greeting.reply);
    if checked.is_ok() {
        assert!(
            greeting.served,
            "the caller accepted the handshake, but the callee does not serve it"
        );
    }
    checked
}

/// Simulates persisting the store's next step.
fn persist_next_step(store: &Cluster) {
    match store.next_step() {
        Ok(Step::Promise(to)) => store.promised(to),
        Ok(Step::Adopt(bootstrap, roster)) => store.joined(bootstrap, roster),
        _ => {}
    }
}

fn dial_and_persist(caller: &Cluster, called: &Cluster) {
    let _ = dial(caller, called);
    persist_next_step(caller);
}

/// Restarts a store from its persisted state, or from a copy of it.
fn restart_as(store: &Cluster, incarnation: u64) -> Arc<Cluster> {
    let handshake = store.handshake_for(0);
    let stored = StoredMembership {
        promised: handshake.promised.filter(|to| to.store_id != handshake.member.store_id),
        bootstrap: handshake.bootstrap,
        roster: handshake.roster,
        incarnations: incarnations::started(handshake.incarnations, incarnation),
        seen: store.state.lock().seen.clone(),
    };
    let persist = Box::new(|_| ());
    Cluster::new(handshake.member, peers(), stored, persist).unwrap()
}

fn restarted(store: &Cluster) -> Arc<Cluster> {
    let count = store.handshake_for(0).incarnations.count;
    restart_as(store, count + 1)
}

/// Stores 1, 2 and 3 of one cluster.
fn cluster() -> [Arc<Cluster>; 3] {
    let bootstrap = BootstrapConfig {
        cluster_id: "c".into(),
        members: (1..=3).map(|id| member(id, &format!("u{id}"))).collect(),
        ..BootstrapConfig::default()
    };
    [1, 2, 3].map(|id| {
        let store = store(id, &format!("u{id}"));
        store.joined(bootstrap.clone(), None);
        store
    })
}

/// Bootstraps a cluster, if that is the coordinator's next step.
fn try_bootstrap(coordinator: &Cluster, cluster_id: &str) -> Option<BootstrapConfig> {
    let Ok(Step::Bootstrap(members)) = coordinator.next_step() else {
        return None;
    };
    let bootstrap =
        BootstrapConfig { cluster_id: cluster_id.into(), members, ..BootstrapConfig::default() };
    coordinator.joined(bootstrap.clone(), None);
    Some(bootstrap)
}

#[test]
fn smallest_id_bootstraps_once_all_have_promised() {
    let (one, two, three) = (store(1, "u1"), store(2, "u2"), store(3, "u3"));
    for other in [&two, &three] {
        let _ = dial(&one, other);
    }
    match one.next_step() {
        Ok(Step::Ask { missing, coordinator }) => {
            assert_eq!((missing, coordinator), (vec![2, 3], 1))
        }
        other => panic!("nobody has promised anything: {other:?}"),
    }
    // A promise is not announced before it is persisted.
    let _ = dial(&two, &one);
    assert!(matches!(two.next_step(), Ok(Step::Promise(to)) if to.store_uuid == "u1"));
    assert_eq!(two.hello(one.me).promised, None);
    let _ = dial(&one, &two);
    dial_and_persist(&two, &one);
    dial_and_persist(&three, &one);
    let _ = dial(&one, &two);
    match one.next_step() {
        Ok(Step::Ask { missing, .. }) => assert_eq!(missing, [3]),
        other => panic!("{other:?}"),
    }
    let _ = dial(&one, &three);
    let _ = dial(&two, &three);
    assert!(matches!(two.next_step(), Ok(Step::Ask { .. })));
    let bootstrap = try_bootstrap(&one, "c").unwrap();
    let disks: Vec<_> = bootstrap.members.iter().map(|it| it.store_uuid.as_str()).collect();
    assert_eq!(disks, ["u1", "u2", "u3"]);
    // No store is served before it has joined. Store 3 learns of the cluster from store 2.
    assert!(dial(&one, &two).is_err());
    dial_and_persist(&two, &one);
    assert!(dial(&one, &two).is_ok() && dial(&two, &one).is_ok());
    dial_and_persist(&three, &two);
    assert!(dial(&three, &one).is_ok());
}

#[test]
fn only_the_current_listener_counts_as_agreed() {
    let (one, three) = (store(1, "u1"), store(3, "u3"));
    for uuid in ["old", "new"] {
        let two = store(2, uuid);
        let _ = dial(&one, &two);
        assert!(matches!(one.next_step(), Ok(Step::Ask { missing, .. }) if missing.contains(&2)));
        dial_and_persist(&two, &one);
        let _ = dial(&one, &two);
        assert!(matches!(one.next_step(), Ok(Step::Ask { missing, .. }) if missing == [3]));
    }
    dial_and_persist(&three, &one);
    let _ = dial(&one, &three);
    let bootstrap = try_bootstrap(&one, "c").unwrap();
    assert_eq!(bootstrap.members[1].store_uuid, "new");
}

/// Two disks of the coordinator, two of store 2 and one of store 3 dial each other in random order, with random
/// restarts. An address may lead to either disk.
#[test]
fn no_two_bootstrap_configs_share_a_disk() {
    let disks = [(1, "1a"), (1, "1b"), (2, "2a"), (2, "2b"), (3, "3")];
    let (mut bootstrapped, mut split_brains) = (0, 0);
    for seed in 0..600u64 {
        let mut all = disks.map(|(id, uuid)| store(id, uuid));
        let mut configs: Vec<BootstrapConfig> = Vec::new();
        let mut rng_state = seed;
        let mut draw = |below: usize| {
            rng_state =
                rng_state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (rng_state >> 33) as usize % below
        };
        for _ in 0..80 {
            let (a, b) = (draw(disks.len()), draw(disks.len()));
            let _ = dial(&all[a], &all[b]);
            // The process keeps running, or crashes before or after the write.
            let crash_point = draw(4);
            if crash_point != 0 {
                persist_next_step(&all[a]);
                configs.extend(try_bootstrap(&all[a], &format!("of {}", disks[a].1)));
            }
            if crash_point <= 1 {
                all[a] = restarted(&all[a]);
            }
        }
        bootstrapped += usize::from(!configs.is_empty());
        split_brains += usize::from(configs.len() > 1);
    }
    assert!(bootstrapped > 100, "too few seeds bootstrapped a cluster: {bootstrapped}");
    assert_eq!(split_brains, 0, "store 3 has one disk");
}

#[test]
fn wiped_store_finds_the_cluster_instead_of_bootstrapping() {
    let known = BootstrapConfig {
        cluster_id: "c".into(),
        members: vec![member(1, "old"), member(2, "u2"), member(3, "u3")],
        ..BootstrapConfig::default()
    };
    let (one, two) = (store(1, "u1"), store(2, "u2"));
    two.joined(known, None);
    assert!(dial(&one, &two).is_err());
    let error = one.next_step().unwrap_err();
    assert!(error.message.contains("wiped"), "{error}");
    // The wiped store also finds out when it is dialled.
    let one = store(1, "u1");
    assert!(dial(&two, &one).is_err());
    assert!(one.next_step().is_err());
}

#[test]
fn joining_overrides_an_earlier_fatal_verdict() {
    let (two, stranger) = (store(2, "u2"), store(3, "u3"));
    let named = |cluster: &str, uuid: &str| BootstrapConfig {
        cluster_id: cluster.into(),
        members: vec![member(1, "u1"), member(2, uuid), member(3, "u3")],
        ..BootstrapConfig::default()
    };
    stranger.joined(named("other", "another disk"), None);
    assert!(dial(&two, &stranger).is_err());
    assert!(two.next_step().is_err());
    two.joined(named("c", "u2"), None);
    assert!(matches!(two.next_step(), Ok(Step::Run(_))));
    let error = dial(&two, &stranger).unwrap_err();
    assert!(error.message.contains("to cluster other"), "{error}");
}

#[test]
fn dialling_the_wrong_store_reports_both_ids() {
    let (one, two) = (store(1, "u1"), store(2, "u2"));
    let error = two.accept(&one.hello(StoreId::new(3).unwrap())).map(|_| ()).unwrap_err();
    assert!(
        error.message.contains("you dialled store 3, but this is store 2"),
        "{}",
        error.message
    );
}

/// Store 2 restarted after the copy was made, and store 3 has seen that incarnation.
#[test]
fn an_older_copy_of_a_disk_is_refused_at_both_ends_and_its_store_ends() {
    for dials in [true, false] {
        let [one, two, three] = cluster();
        assert!(dial(&two, &three).is_ok() && dial(&three, &two).is_ok());
        let copied = restart_as(&two, 77);
        let two = restarted(&two);
        assert!(dial(&two, &three).is_ok());
        // Store 3 has persisted the incarnation that it saw.
        let three = restarted(&three);
        let rejection = if dials {
            dial(&copied, &three).unwrap_err()
        } else {
            assert!(dial(&three, &copied).is_err() && copied.outdated().is_none());
            dial(&copied, &three).unwrap_err()
        };
        for part in [
            "data directory of store 2 (UUID u2, start 2) is an older copy",
            "store 3 has seen start 2",
            "Never start it again",
        ] {
            assert!(rejection.message.contains(part), "{part:?} in {rejection}");
        }
        assert_eq!(copied.outdated(), Some(rejection.clone()), "dials: {dials}");
        assert!(copied.next_step().is_err(), "the outdated copy must stop");
        assert_eq!(three.outdated(), None);
        // The original directory is still accepted by all stores.
        let two = restarted(&two);
        assert!(dial(&three, &two).is_ok() && dial(&two, &one).is_ok());
    }
}

/// A copy from before the bootstrap has no bootstrap config, and would adopt it a second time with an empty log.
#[test]
fn a_copy_from_before_the_cluster_began_is_an_older_copy_too() {
    let [_, two, three] = cluster();
    let two = restarted(&two);
    assert!(dial(&two, &three).is_ok());
    let copied = store(2, "u2");
    assert!(dial(&copied, &three).is_err());
    assert!(copied.outdated().is_some() && copied.next_step().is_err());
}

#[test]
fn store_without_incarnations_is_accepted() {
    let [_, two, three] = cluster();
    let two = restarted(&two);
    assert!(dial(&two, &three).is_ok());
    let mut hello = two.hello(three.me);
    (hello.incarnations, hello.seen) = (None, None);
    assert!(three.accept(&hello).unwrap().served);
}

#[test]
fn copies_that_have_met_neither_stop_an_original_nor_change_its_records() {
    let [one, two, _] = cluster();
    assert!(dial(&one, &two).is_ok());
    let copies = [restart_as(&one, 71), restart_as(&two, 72)];
    assert!(dial(&copies[0], &copies[1]).is_ok());
    let members = vec![member(1, "u1"), member(2, "u2")];
    copies[0].adopt_roster(Roster { revision: 9, members, ..Roster::default() });
    assert!(dial(&copies[0], &two).is_err());
    assert_eq!((two.outdated(), two.roster_revision()), (None, 0));
    assert!(dial(&restarted(&one), &two).is_ok());
}

#[test]
fn another_wire_version_is_refused_at_both_ends() {
    let ([first, second, _], new) = (cluster(), [store(1, "u1"), store(2, "u2")]);
    for (me, other) in
        [(&first, &second), (&new[0], &new[1]), (&new[1], &new[0]), (&new[0], &second)]
    {
        for (version, text) in
            [(WIRE_VERSION - 1, "an older release"), (WIRE_VERSION + 1, "a newer release")]
        {
            let mut hello = other.hello(me.me);
            let mut reply = other.accept(&me.hello(other.me)).unwrap().reply;
            (hello.wire_version, reply.wire_version) = (version, version);
            for result in [me.accept(&hello).map(drop), me.check_reply(other.me, &reply)] {
                let error = result.unwrap_err();
                assert_eq!(error.reason, Reason::Refused);
                assert!(error.message.contains(text), "{error}");
            }
        }
    }
    assert!(new.iter().all(|it| matches!(it.next_step(), Ok(Step::Ask { .. }))));
}
