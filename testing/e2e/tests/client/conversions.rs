//! Conversions between the protos and the plain types.

use rdb_proto::convert::*;
use rdb_proto::raft;
use rdb_types::{Mode, Policies, Skipped, StoreId};

#[test]
fn skipped_ranges_round_trip_and_invalid_ones_are_rejected() {
    let mut given = Skipped::default();
    given.add(StoreId::new(2).unwrap(), 6, 100);
    let mut wire = skipped_to_wire(&given);
    assert_eq!(skipped(&wire), Some(given));
    wire[0].last = 5;
    assert_eq!(skipped(&wire), None);
}

#[test]
fn modes_and_policies_survive_the_wire() {
    for value in [Mode::Strong, Mode::Eventual] {
        assert_eq!(mode(mode_to_wire(value)), Some(value));
    }
    assert_eq!(mode(0), None);
    assert_eq!(mode(77), None);
    let given = Policies { max_lag_ms: 5, ttl_ms: 7, ..Policies::default() };
    assert_eq!(policies(Some(&policies_to_wire(&given))), Ok(given));
    let bad = raft::Policies { ttl_ms: -1, ..Default::default() };
    assert_eq!(policies(Some(&bad)).unwrap_err().0, "policies.ttl_ms");
    let odd = raft::Policies { durability: "maybe".into(), ..Default::default() };
    assert_eq!(policies(Some(&odd)).unwrap_err().0, "policies.durability");
}
