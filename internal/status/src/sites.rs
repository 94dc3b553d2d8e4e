//! Groups the stores by zone, with the round trips and the replication lag between zones.

use crate::view::name;
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use std::collections::BTreeMap;

/// The stores of one zone.
#[derive(Debug)]
pub struct Zone<'a> {
    /// Empty for the stores without a zone.
    pub name: &'a str,
    /// Its position among the preferred zones, from 1.
    pub preference: Option<usize>,
    /// Its stores.
    pub stores: Vec<&'a StoreSummary>,
}

/// Another zone, as the stores of one zone see it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// The shortest round trip. `None` if no store there answers.
    pub round_trip_us: Option<u64>,
    /// The age of the oldest write that these stores have and a replica there lacks, in either mode.
    pub lag_ms: u64,
}

/// All zones: the preferred ones in their order, and then the others by name.
pub fn zones(answer: &ClusterStatusResponse) -> Vec<Zone<'_>> {
    let mut stores: BTreeMap<&str, Vec<&StoreSummary>> = BTreeMap::new();
    for store in &answer.stores {
        stores.entry(&store.zone).or_default().push(store);
    }
    let preference =
        |name| answer.preferred_zones.iter().position(|it| it == name).map(|it| it + 1);
    let zone = |(name, stores)| Zone { name, preference: preference(name), stores };
    let mut zones = Vec::from_iter(stores.into_iter().map(zone));
    zones.sort_by_key(|it| it.preference.unwrap_or(usize::MAX));
    zones
}

impl Zone<'_> {
    /// `None` if no store of this zone has reported.
    pub fn link(&self, to: &Zone) -> Option<Link> {
        let statuses = self.stores.iter().flat_map(|store| &store.status);
        statuses.clone().next()?;
        let is_there = |id: u32| to.stores.iter().any(|store| name(store).0 == id);
        let trips = statuses.clone().flat_map(|it| &it.round_trip_us).filter(|it| is_there(*it.0));
        let reports = statuses.flat_map(|it| &it.regions).flat_map(|it| &it.namespaces);
        let lags =
            reports.flat_map(|it| &it.lags).filter(|it| it.writes > 0 && is_there(it.store_id));
        Some(Link {
            round_trip_us: trips.map(|(_, us)| *us).min(),
            lag_ms: lags.map(|it| it.oldest_ms).max().unwrap_or(0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::{Member, NamespaceReport, RegionReport, ReplicaLag, StoreStatus};

    #[test]
    fn a_link_has_the_nearest_store_and_the_slowest_replica() {
        let lag = |(store_id, writes, oldest_ms)| ReplicaLag {
            store_id,
            writes,
            oldest_ms,
            ..Default::default()
        };
        let lags = [(2, 1, 70), (3, 0, 900), (4, 5, 8000)].map(lag).into();
        let namespaces = vec![NamespaceReport { lags, ..Default::default() }];
        let status = StoreStatus {
            round_trip_us: [(2, 41_000), (3, 40_000)].into(),
            regions: vec![RegionReport { namespaces, ..Default::default() }],
            ..Default::default()
        };
        let store = |(store_id, zone): (u32, &str)| StoreSummary {
            member: Some(Member { store_id, ..Default::default() }),
            zone: zone.to_owned(),
            status: (store_id == 1).then(|| status.clone()),
            ..Default::default()
        };
        let answer = ClusterStatusResponse {
            stores: (1..).zip(["c", "a", "a", "b"]).map(store).collect(),
            preferred_zones: vec!["c".to_owned()],
            ..Default::default()
        };
        let [c, a, b] = &zones(&answer)[..] else { panic!("three zones") };
        assert_eq!(
            [c, a, b].map(|it| (it.name, it.preference)),
            [("c", Some(1)), ("a", None), ("b", None)]
        );
        assert_eq!(c.link(a), Some(Link { round_trip_us: Some(40_000), lag_ms: 70 }));
        assert_eq!(c.link(b), Some(Link { round_trip_us: None, lag_ms: 8000 }));
        assert_eq!(b.link(c), None);
    }
}
