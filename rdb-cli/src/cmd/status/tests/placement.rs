//! Verdicts and output for clusters with zones and placement, from synthetic reports.

use super::*;
use crate::cmd::top::model::Model;
use prost::Message;
use rdb_proto::placement::RegionState;
use rdb_proto::raft::planned_replica::Role;
use rdb_proto::raft::{PlacementSettings, PlannedReplica, RegionPlan};
use rdb_status::regions;
use rdb_status::view::condense;

const EVENTUAL: i32 = 2;

fn zone_of(store: u32) -> String {
    ["c", "a", "b"][store as usize % 3].to_owned()
}

/// Stores in three zones. Regions 1 and 2 are on all of them, and each further region has a namespace and three replicas.
/// Region 2 holds `shared` eventual namespaces.
fn placed(stores: u32, regions: u64, shared: u32) -> ClusterStatusResponse {
    let mut answer = cluster((1..=stores).map(|id| store(id, &[])).collect());
    answer.placement = Some(PlacementSettings { default_replicas: 3, ..Default::default() });
    answer.regions = [1, 2].map(|id| RegionDescriptor { id, ..Default::default() }).into();
    answer.namespaces.clear();
    for id in 1..=regions {
        let first = (id as u32 % (stores / 3)) * 3 + 1;
        let (voters, holders, count) = match id {
            1 | 2 => (1..=5, 1..=stores, if id == 2 { shared } else { 0 }),
            _ => (first..=first + 2, first..=first + 2, 1),
        };
        let (replicas, region_id, mode) = if id > 2 { (3, id, 1) } else { (0, 0, EVENTUAL) };
        let members =
            voters.clone().map(|store_id| PlannedReplica { store_id, ..Default::default() });
        answer.plans.push(RegionPlan {
            id,
            replicas,
            members: members.collect(),
            ..Default::default()
        });
        let vector = holders.clone().map(|origin| VectorPart { origin, sequence: 1 << 30 });
        let lags = holders.clone().map(|store_id| ReplicaLag { store_id, ..Default::default() });
        let mut report = RegionReport {
            region_id: id,
            leader: *voters.start(),
            quorum: true,
            voters: voters.collect(),
            replicas: holders.clone().collect(),
            ..Default::default()
        };
        for _ in 0..count {
            let id = answer.namespaces.len() as u32 + 1;
            let row = NamespaceRow { id, name: format!("n{id}"), mode, ..Default::default() };
            answer.namespaces.push(NamespaceRow { target: mode, replicas, region_id, ..row });
            report.namespaces.push(NamespaceReport {
                namespace_id: id,
                keys: 7,
                vector: vector.clone().collect(),
                written: vector.clone().collect(),
                lags: lags.clone().collect(),
                ..Default::default()
            });
        }
        for store in holders {
            status(&mut answer, store).regions.push(report.clone());
        }
    }
    answer.stores.iter_mut().zip(1..).for_each(|(store, id)| store.zone = zone_of(id));
    answer
}

fn status(answer: &mut ClusterStatusResponse, store: u32) -> &mut StoreStatus {
    answer.stores[store as usize - 1].status.as_mut().unwrap()
}

fn stop(answer: &mut ClusterStatusResponse, stores: impl IntoIterator<Item = u32>) {
    for id in stores {
        answer.stores[id as usize - 1] = StoreSummary { zone: zone_of(id), ..gone(id) };
    }
}

#[track_caller]
fn assert_says(texts: &[String], part: &str) {
    assert!(texts.iter().any(|text| text.contains(part)), "no {part:?} in {texts:#?}");
}

#[test]
fn stores_that_hold_only_some_regions_are_healthy() {
    let answer = placed(9, 5, 1);
    assert_eq!(Verdict::of(&answer), Verdict::default());
    let json = document(&answer, &Verdict::default());
    assert_eq!(json["regions"][2]["stores"], serde_json::json!([1, 2, 3]));
    assert_eq!(
        (&json["namespaces"][3]["keys"], &json["stores"][0]["zone"]),
        (&"7".into(), &"a".into())
    );
}

#[test]
fn a_region_loses_replicas_and_then_its_quorum() {
    let mut answer = placed(9, 5, 0);
    stop(&mut answer, [7]);
    let verdict = Verdict::of(&answer);
    assert_eq!(verdict.word(), "degraded");
    assert_says(&verdict.degraded, "too few voters are available in region 5 ");
    assert_says(&verdict.degraded, "--zone=a --replace 7");
    for store in [8, 9] {
        stop(&mut answer, [store]);
        let verdict = Verdict::of(&answer);
        assert_eq!(verdict.lost.len(), 1);
        assert_says(
            &verdict.lost,
            "no quorum in region 5, which stops strong reads and writes of namespace n3",
        );
    }
}

#[test]
fn full_disks_stop_only_their_regions() {
    let mut answer = placed(9, 5, 0);
    for (store, word) in [(7, "degraded"), (6, "degraded"), (8, "no space")] {
        status(&mut answer, store).disk =
            Some(DiskStatus { room: 1, total_bytes: 1, ..Default::default() });
        assert_eq!(Verdict::of(&answer).word(), word);
    }
    assert_says(
        &Verdict::of(&answer).no_space,
        "too many voters of region 5 are out of disk space",
    );
    answer.namespaces[2].set_mode(rdb_proto::kv::Mode::Eventual);
    assert!(Verdict::of(&answer).no_space.is_empty());
}

#[test]
fn lost_shards_are_a_note() {
    let mut answer = placed(9, 3, 0);
    let row = answer.namespaces[0].clone();
    let shard = |is_lost| rdb_proto::raft::Shard { root_id: row.id, is_lost, ..Default::default() };
    answer.shards =
        [false, true].map(|it| NamespaceRow { shard: Some(shard(it)), ..row.clone() }).into();
    assert_says(&Verdict::of(&answer).notes, "a recovery emptied 1 of the shards of namespace n1");
    status(&mut answer, 1).regions[2].namespaces[0].is_restored = true;
    assert!(Verdict::of(&answer).notes.iter().all(|it| !it.contains("recovery")));
}

#[test]
fn too_many_replicas_are_a_move_and_fewer_than_three_a_note() {
    let mut answer = placed(9, 3, 0);
    answer.plans[2].replicas = 2;
    assert_eq!(regions::list(&answer)[2].state(), RegionState::Moving);
    assert_says(&Verdict::of(&answer).notes, "one store or zone can stop namespace n1");
}

#[test]
fn a_move_and_a_pause_are_notes() {
    let mut answer = placed(9, 3, 0);
    answer.plans[2].members[0].set_role(Role::Leaving);
    answer.plans[2].members.push(PlannedReplica { store_id: 4, ..Default::default() });
    status(&mut answer, 4).opening_regions.push(3);
    let region = regions::list(&answer).remove(2);
    assert_eq!((region.state(), region.is_copying), (RegionState::Moving, true));
    assert_eq!((region.stores, region.adding, region.removing), (vec![1, 2, 3], vec![4], vec![1]));
    // The new replica opens, and has no leader yet.
    let opened = RegionReport { region_id: 3, behind: "it lags".into(), ..Default::default() };
    status(&mut answer, 4).regions.push(opened);
    answer.placement.as_mut().unwrap().is_paused = true;
    let verdict = Verdict::of(&answer);
    assert_eq!(verdict.word(), "healthy", "{verdict:?}");
    assert_says(&verdict.notes, "in progress in region 3");
    assert_says(&verdict.notes, "resume-moves");
}

#[test]
fn a_zone_with_a_majority_is_a_note_and_its_name_stays_text() {
    let mut answer = placed(9, 5, 0);
    answer.stores[6..8].iter_mut().for_each(|store| store.zone = "\x1b[2J".into());
    let verdict = Verdict::of(&answer);
    assert_says(&verdict.notes, "would cost the quorum of region 5");
    assert!(!screen(&answer, &verdict).contains('\x1b'));
}

#[test]
fn fewer_replicas_are_suggested_for_more_than_five_stores() {
    for (stores, is_suggested) in [(5, false), (6, true)] {
        let answer = cluster((1..=stores).map(|id| store(id, &[(1, 7, 40, true)])).collect());
        assert_eq!(
            Verdict::of(&answer).notes.concat().contains("ns update --replicas"),
            is_suggested
        );
    }
}

#[test]
fn fifty_stores_and_a_thousand_regions_stay_readable() {
    let mut answer = placed(50, 1000, 20);
    stop(&mut answer, (1..=50).filter(|id| zone_of(*id) == "c"));
    for store in (1..=50).filter(|id| zone_of(*id) == "b") {
        status(&mut answer, store).regions.iter_mut().for_each(|it| it.behind = "it lags".into());
    }
    let full_verdict = Verdict::of(&answer);
    condense(&mut answer);
    // The default limit of gRPC clients.
    assert!(answer.encoded_len() < 4 << 20, "{}", answer.encoded_len());
    let verdict = Verdict::of(&answer);
    assert_eq!((verdict.word(), &verdict), ("degraded", &full_verdict));
    assert_says(
        &verdict.degraded,
        "no store of zone \"c\" is reachable (stores 3, 6, 9 and 13 more)",
    );
    assert_says(&verdict.degraded, "too few voters are available in regions 1, 2, 3 and 997 more");
    assert!(verdict.findings().count() <= 10, "{verdict:#?}");
    let screen = screen(&answer, &verdict);
    assert!(screen.lines().count() < 80, "{screen}");
    assert!(screen.contains("1000 regions: 1000 under-replicated"), "{screen}");
    let model = Model::of(None, &answer, &verdict);
    assert!(!model.stores[0].up && model.regions.len() == 1000);
}

#[test]
fn a_store_cannot_stop_while_any_of_its_regions_needs_its_vote() {
    let blocked = |answer: &ClusterStatusResponse, stopping: &[u32]| {
        let found = crate::cmd::member::can_stop::obstacles(answer, stopping).into_iter();
        Vec::from_iter(found.map(|(region, why)| format!("{}: {why}", region.id))).join("\n")
    };
    let mut answer = placed(9, 5, 0);
    assert_eq!(blocked(&answer, &[1, 4, 7]), "", "a whole zone");
    assert_eq!(blocked(&answer, &[7, 8]), "5: 1 of 3 voters would remain");
    status(&mut answer, 8).disk = Some(DiskStatus { room: 1, ..Default::default() });
    assert!(blocked(&answer, &[7]).contains("store 8 is out of disk space"));
    status(&mut answer, 8).disk = None;
    status(&mut answer, 9).regions[2].behind = "it applies its log".to_owned();
    assert_eq!(blocked(&answer, &[7]), "5: 1 of 3 voters would remain; store 9 is catching up");
    stop(&mut answer, [8, 9]);
    assert_eq!(blocked(&answer, &[1]), "", "it has no vote in the region that is down");
    answer.plans[2].members[2].store_id = 9;
    assert!(blocked(&answer, &[1]).starts_with("3: after its move, 1 of 3"));
}
