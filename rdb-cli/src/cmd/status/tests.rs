//! Status output for healthy and unhealthy clusters.

mod namespaces;
mod placement;

use super::{document, exit_code, screen};
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use rdb_proto::raft::{
    ClockStatus, DeclaredNamespace, DiskStatus, Member, NamespaceReport, NamespaceRow,
    RegionDescriptor, RegionReport, ReplicaLag, StoreStatus, VectorPart,
};
use rdb_status::verdict::Verdict;
use rdb_status::view::Region;
use std::process::ExitCode;

fn store(id: u32, reports: &[(u32, u64, u64, bool)]) -> StoreSummary {
    let regions = reports
        .iter()
        .map(|&(leader, term, applied_index, quorum)| RegionReport {
            region_id: 2,
            leader,
            term,
            applied_index,
            quorum,
            namespaces: vec![NamespaceReport {
                namespace_id: 1,
                keys: applied_index,
                ..Default::default()
            }],
            ..Default::default()
        })
        .collect();
    StoreSummary {
        member: Some(Member { store_id: id, address: format!("s{id}:1"), ..Default::default() }),
        reachable: true,
        status: Some(StoreStatus { regions, version: "0.1.0".into(), ..Default::default() }),
        ..Default::default()
    }
}

fn gone(id: u32) -> StoreSummary {
    let member = Some(Member { store_id: id, address: format!("s{id}:1"), ..Default::default() });
    StoreSummary {
        member,
        error: format!("store {id} cannot be reached: connection refused"),
        ..Default::default()
    }
}

fn cluster(stores: Vec<StoreSummary>) -> ClusterStatusResponse {
    ClusterStatusResponse {
        cluster_id: "c1".into(),
        stores,
        regions: vec![RegionDescriptor { id: 2, ..Default::default() }],
        namespaces: vec![NamespaceRow {
            id: 1,
            name: "default".into(),
            mode: 1,
            target: 1,
            ..Default::default()
        }],
        answered_by: 1,
        ..Default::default()
    }
}

#[test]
fn reachable_store_without_a_leader_is_reported() {
    let answer = cluster(vec![
        store(1, &[(2, 7, 40, true)]),
        store(2, &[(2, 7, 42, true)]),
        store(3, &[(1, 6, 30, false)]),
    ]);
    let verdict = Verdict::of(&answer);
    assert_eq!(verdict.word(), "degraded");
    assert!(
        verdict.degraded[0]
            .starts_with("store 3 at s3:1 has no contact with the leader of region 2"),
        "{verdict:?}"
    );
}

#[test]
fn healthy() {
    let answer = cluster(vec![
        store(1, &[(2, 7, 40, true)]),
        store(2, &[(2, 7, 42, true)]),
        store(3, &[(1, 6, 30, true)]),
    ]);
    let verdict = Verdict::of(&answer);
    assert_eq!((verdict.word(), exit_code(&verdict)), ("healthy", ExitCode::SUCCESS));
    let region = Region::of(&answer, 2);
    assert_eq!((region.leader, region.term, region.applied), (2, 7, 42), "the newest term's word");
    let screen = screen(&answer, &verdict);
    for part in ["s3:1", "store 2", "default", "strong", "42", "healthy"] {
        assert!(screen.contains(part), "no {part:?} in:\n{screen}");
    }
    assert!(!screen.contains('\x1b'));
}

#[test]
fn unreachable_store_degrades_but_exits_with_0() {
    let answer =
        cluster(vec![store(1, &[(1, 7, 40, true)]), store(2, &[(1, 7, 40, true)]), gone(3)]);
    let verdict = Verdict::of(&answer);
    assert_eq!((verdict.word(), exit_code(&verdict)), ("degraded", ExitCode::SUCCESS));
    assert!(verdict.degraded[0].contains("store 3 at s3:1 is unreachable (connection refused)"));
    assert!(
        verdict.degraded[1].starts_with("2 of 3 stores are left, the minimum for a quorum"),
        "{verdict:?}"
    );
    let mut hung = answer.clone();
    hung.stores[0].status.as_mut().unwrap().slow_disk_ms = 20_000;
    assert!(Verdict::of(&hung).degraded.iter().any(|it| it.contains("strong writes wait")));
    let mut of_five = answer;
    of_five.stores.extend([store(4, &[(1, 7, 40, true)]), store(5, &[(1, 7, 40, true)])]);
    let verdict = Verdict::of(&of_five);
    assert_eq!(verdict.degraded.len(), 1, "one more may be lost: {verdict:?}");
}

#[test]
fn lost_meta_quorum_reports_the_impact_and_no_leader() {
    let mut answer = cluster(vec![store(1, &[(2, 9, 40, false)]), gone(2), gone(3)]);
    answer.regions[0].id = 1;
    for report in answer.stores[0].status.iter_mut().flat_map(|it| &mut it.regions) {
        report.region_id = 1;
    }
    let lost = &Verdict::of(&answer).lost[0];
    assert!(lost.contains("no namespace can be created"), "{lost}");
    assert_eq!(Region::of(&answer, 1).leader, 0);
}

#[test]
fn no_quorum_is_exit_code_4_and_says_what_to_do() {
    let answer = cluster(vec![store(1, &[(0, 9, 40, false)]), gone(2), gone(3)]);
    let verdict = Verdict::of(&answer);
    assert_eq!((verdict.word(), exit_code(&verdict)), ("no quorum", ExitCode::from(4)));
    assert!(verdict.lost[0].contains("region 2 has no quorum (1 of 3"), "{verdict:?}");
    assert_eq!(document(&answer, &verdict)["verdict"], "no quorum");
    assert_eq!(
        Verdict::of(&ClusterStatusResponse::default()).word(),
        "no quorum",
        "nothing formed yet"
    );
}

#[test]
fn unformed_cluster_waits_for_all_initial_members() {
    let answer = ClusterStatusResponse { answered_by: 1, ..Default::default() };
    let screen = screen(&answer, &Verdict::of(&answer));
    for part in ["no cluster yet, as store 1 sees it", "all initial members"] {
        assert!(screen.contains(part), "no {part:?} in:\n{screen}");
    }
    for part in ["majority", "REGION"] {
        assert!(!screen.contains(part), "{part} in:\n{screen}");
    }
}

#[test]
fn a_store_that_is_behind_its_leader_is_named() {
    let mut behind = store(3, &[(1, 7, 40, true)]);
    if let Some(status) = &mut behind.status {
        status.regions[0].behind = "a snapshot is being installed here".into();
    }
    let mut answer =
        cluster(vec![store(1, &[(1, 7, 80_000, true)]), store(2, &[(1, 7, 80_000, true)]), behind]);
    let verdict = Verdict::of(&answer);
    assert_eq!(verdict.word(), "degraded");
    let finding = &verdict.degraded[0];
    for part in ["store 3 at s3:1 is behind in region 2", "snapshot"] {
        assert!(finding.contains(part), "{finding}");
    }
    answer.stores[2].status.as_mut().unwrap().regions[0].is_new = true;
    assert_eq!(Verdict::of(&answer).degraded, [""; 0]);
}

#[test]
fn store_that_declares_another_mode_is_reported() {
    let mut odd = store(2, &[(1, 7, 40, true)]);
    if let Some(status) = &mut odd.status {
        status.declared = vec![DeclaredNamespace {
            name: "default".into(),
            keyspace_events: 0,
            mode: 2,
            policies: None,
        }];
    }
    let verdict = Verdict::of(&cluster(vec![store(1, &[(1, 7, 40, true)]), odd]));
    assert!(
        verdict.degraded[0].contains("namespace default is strong, but store 2"),
        "{verdict:?}"
    );
}

#[test]
fn skewed_clock_is_reported() {
    let mut odd = store(2, &[(1, 7, 40, true)]);
    if let Some(status) = &mut odd.status {
        status.clock =
            Some(ClockStatus { off: true, skew_ms: Some(-3_600_000), ..Default::default() });
    }
    let answer = cluster(vec![store(1, &[(1, 7, 40, true)]), odd]);
    let verdict = Verdict::of(&answer);
    assert_eq!(verdict.word(), "degraded");
    let part = "the clock of store 2 at s2:1 is 3600.0 s behind the others";
    assert!(verdict.degraded[0].contains(part), "{verdict:?}");
    let stores = &document(&answer, &verdict)["stores"];
    assert_eq!(stores[1]["clock_skew_ms"], -3_600_000);
}

#[test]
fn leader_known_to_only_some_stores_is_shown() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        let reports = [
            store(1, &[(0, 7, 40, true)]),
            store(2, &[(2, 7, 40, true)]),
            store(3, &[(3, 6, 40, true)]),
        ];
        let answer = cluster(order.map(|at| reports[at].clone()).to_vec());
        assert_eq!(Region::of(&answer, 2).leader, 2, "{order:?}");
    }
}

#[test]
fn the_verdict_comes_first_and_each_finding_says_what_to_do() {
    let there = [1, 3].map(|id| store(id, &[(1, 7, 40, true)]));
    let answer = cluster([there.into(), vec![gone(2)]].concat());
    let verdict = Verdict::of(&answer);
    let screen = screen(&answer, &verdict);
    let mut lines = screen.lines();
    assert_eq!(lines.next(), Some("degraded"));
    let finding = lines.next().unwrap();
    assert!(finding.starts_with("- store 2 at s2:1 is unreachable"), "{screen}");
    assert!(finding.contains("start it again"), "{screen}");
    assert!(screen.contains("cluster c1, as store 1 sees it"), "{screen}");
}

fn with(id: u32, change: impl FnOnce(&mut StoreStatus)) -> StoreSummary {
    let mut store = store(id, &[(1, 7, 40, true)]);
    change(store.status.as_mut().unwrap());
    store
}

#[test]
fn disk_warning_depends_on_free_space() {
    let found = |free_bytes| {
        let answer = cluster(vec![with(1, |status| {
            status.disk = Some(DiskStatus {
                free_bytes,
                total_bytes: 100 << 30,
                used_bytes: 7 << 30,
                ..DiskStatus::default()
            });
        })]);
        Verdict::of(&answer).degraded
    };
    assert!(found(10 << 30).is_empty());
    let filling = &found(9 << 30)[0];
    assert!(
        filling.contains("is filling (9.0 GiB of 100 GiB free, 7.0 GiB used by the database)"),
        "{filling}"
    );
    let full = &found(2 << 30)[0];
    assert!(full.contains("is nearly full") && full.contains("free space now"), "{full}");
}

#[test]
fn full_disk_reports_impact_and_remedy() {
    for (room, stalled, goes_on) in [
        (1, false, "rejects new data (NO_SPACE), but reads and deletes"),
        (2, false, "falls behind the other stores"),
        (2, true, "not even deletes"),
    ] {
        let full = with(1, |status| {
            status.disk = Some(DiskStatus {
                free_bytes: 100 << 20,
                total_bytes: 100 << 30,
                used_bytes: 99 << 30,
                reserve_bytes: 256 << 20,
                held_bytes: 64 << 20,
                room,
                stalled,
            });
        });
        let others = || [2, 3].map(|id| store(id, &[(1, 9, 40, true)]));
        let found = Verdict::of(&cluster([vec![full], others().into()].concat())).degraded;
        let [finding] = &found[..] else {
            panic!("one finding: {found:?}");
        };
        assert!(
            finding.contains("is full (100 MiB of 100 GiB free, 256 MiB reserved"),
            "{finding}"
        );
        assert!(finding.contains(goes_on), "{finding}");
        assert!(finding.contains("recovers automatically"), "{finding}");
        assert_eq!(finding.contains("delete unneeded data"), !stalled, "{finding}");
    }
}

#[test]
fn quorum_without_disk_space_is_no_space() {
    let full = |id| {
        with(id, |status| {
            status.disk =
                Some(DiskStatus { total_bytes: 100 << 30, room: 1, ..Default::default() });
        })
    };
    let (one, other) = (full(1), full(2));
    let two = Verdict::of(&cluster(vec![one.clone(), other, store(3, &[])]));
    assert_eq!((two.word(), exit_code(&two)), ("no space", ExitCode::from(4)));
    let first = two.findings().next().unwrap();
    assert!(first.starts_with("too many voters of region 2 are out of disk space"), "{first}");
    assert!(first.contains("free space on stores 1, 2"), "{first}");
    let others = [2, 3].map(|id| store(id, &[(1, 9, 40, true)]));
    let one = Verdict::of(&cluster([vec![one], others.into()].concat()));
    assert_eq!(one.word(), "degraded", "two of three take data");
}

/// A surviving store keeps reporting its old quorum until its requests have failed for long enough.
#[test]
fn unreachable_majority_overrides_a_reported_quorum() {
    let answer = cluster(vec![store(1, &[(2, 9, 40, true)]), gone(2), gone(3)]);
    assert_eq!(Verdict::of(&answer).word(), "no quorum");
    assert_eq!(Region::of(&answer, 2).leader, 0);
}

#[test]
fn corruption_and_snapshot_resync_are_reported() {
    let corrupted = with(1, |status| {
        status.regions[0].damage = "bad checksum in 12.sst".into();
    });
    let copying = with(2, |status| {
        status.regions[0].namespaces[0].fresh_copy_needed = true;
    });
    let found = Verdict::of(&cluster(vec![corrupted, copying])).degraded;
    assert!(
        found[0].contains("region 2 on store 1 at s1:1 is corrupt (bad checksum in 12.sst)"),
        "{found:?}"
    );
    assert!(found[1].contains("store 2 at s2:1 needs a snapshot resync of region 2"), "{found:?}");
}

#[test]
fn no_quorum_reports_missing_stores_and_blocked_namespaces() {
    let alone = |id, sealing| {
        let mut store = store(id, &[(0, 9, 40, false)]);
        for report in store.status.iter_mut().flat_map(|it| &mut it.regions) {
            report.namespaces[0].sealing = sealing;
        }
        store
    };
    let missing = Verdict::of(&cluster(vec![alone(1, false), gone(2), gone(3)]));
    assert!(missing.lost[0].contains("restart the missing stores"), "{missing:?}");
    let mut answer = cluster(vec![alone(1, true), alone(2, true), alone(3, false)]);
    answer.namespaces[0].mode = 2;
    let lost = &Verdict::of(&answer).lost[0];
    assert!(!lost.contains("missing"), "{lost}");
    for part in ["all voting stores are up", "network", "load", "nor to default, whose writes wait"]
    {
        assert!(lost.contains(part), "no {part} in: {lost}");
    }
}

#[test]
fn a_joining_first_endpoint_does_not_hide_the_cluster() {
    let member = cluster(vec![store(1, &[(1, 7, 40, true)])]);
    let views = [("s1:1".to_owned(), member.clone())].into();
    assert_eq!(super::fetch::diagnose(Default::default(), views).0, member);
}
