//! Tests that old entries keep their results, and that an old cluster gets its map.

use super::*;
use crate::meta::map::voters;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::change_member::Change;
use rdb_proto::raft::{self, ChangeMember, JoinRequest, Member, RegionDescriptor};

fn member(store_id: u32) -> Member {
    Member { store_id, store_uuid: format!("u{store_id}"), address: format!("a{store_id}") }
}

fn cluster(stores: u32, wire_version: u32) -> MetaState {
    let mut tables = MetaState::default();
    tables.init_cluster(&BootstrapConfig {
        members: (1..=stores).map(member).collect(),
        regions: [1, 2].map(|id| RegionDescriptor { id, ..Default::default() }).into(),
        wire_version,
        ..Default::default()
    });
    tables
}

fn registration(store: u32, wire_version: u32, wire_minor: u32) -> RegisterStore {
    RegisterStore { member: Some(member(store)), wire_version, wire_minor, ..Default::default() }
}

/// The planned and the wanted voters of each region.
fn voter_counts(tables: &MetaState) -> Vec<(usize, usize)> {
    tables.plans.values().map(|plan| (voters(plan).len(), tables.wanted_voters(plan))).collect()
}

#[test]
fn an_older_cluster_gets_its_map_from_the_first_new_registration_and_keeps_its_voters() {
    let mut tables = cluster(9, 0);
    tables.register_store(&registration(1, 0, 9)).unwrap();
    assert_eq!(tables.require_map().unwrap_err().reason, Reason::NotReady);
    tables.register_store(&registration(2, WIRE_VERSION, 0)).unwrap();
    assert_eq!(voter_counts(&tables), [(9, 9); 2]);
    assert_eq!((tables.placement().default_replicas, tables.placement().next_region_id), (0, 3));
    assert_eq!(voter_counts(&cluster(9, WIRE_VERSION)), [(5, 5); 2]);
}

#[test]
fn an_old_entry_enables_placement_only_if_every_member_supported_it() {
    let (mut tables, enable) = (cluster(1, 0), Enable::default());
    tables.register_store(&registration(1, 0, PLACEMENT_MINOR - 1)).unwrap();
    assert!(tables.enable_placement(&mut Rows::new(), &enable).is_err());
    tables.register_store(&registration(1, 0, PLACEMENT_MINOR)).unwrap();
    tables.enable_placement(&mut Rows::new(), &enable).unwrap();
    // The row must have the bytes that 0.5.0 wrote, or the replicas' digests would differ.
    let settings = raft::PlacementSettings { next_region_id: 3, ..Default::default() };
    assert_eq!((tables.placement(), voter_counts(&tables)), (settings, vec![(1, 1); 2]));
}

#[test]
fn only_an_old_join_depends_on_versions() {
    for (wire_version, minor, is_added) in [(0, 6, false), (0, 7, true), (WIRE_VERSION, 0, true)] {
        let store = Some(registration(2, wire_version, minor));
        let request = Some(JoinRequest { store, ..Default::default() });
        let change = Some(Change::Add(Add { request, replaced: None }));
        let added = cluster(1, WIRE_VERSION).change_member(&ChangeMember { store_id: 2, change });
        assert_eq!(added.is_ok(), is_added, "{wire_version}.{minor}");
    }
}
