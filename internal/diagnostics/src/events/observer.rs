//! Turns samples of a store's state into events: elections, and the beginning and end of each fault. Pure.

use super::kind::{self, Kind};
use super::shared_id;
use rdb_proto::events::Event;
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// A condition that lasts for some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The region has no quorum.
    NoQuorum(RegionId),
    /// That store does not respond.
    Unreachable(StoreId),
    /// This store's disk is full.
    DiskFull,
    /// This store's disk is slow or hung.
    DiskSlow,
    /// This store's clock differs from the majority's.
    ClockSkewed,
    /// It lasts until the store is rebuilt, or a scrub finds the replica intact.
    Corrupt(RegionId),
}

/// The state in the previous sample.
pub struct Observer {
    me: StoreId,
    faults: BTreeSet<Fault>,
    /// The term of each region's last known leader.
    terms: BTreeMap<RegionId, u64>,
}

impl Observer {
    /// Starts with no faults.
    pub fn new(me: StoreId) -> Observer {
        Observer { me, faults: BTreeSet::new(), terms: BTreeMap::new() }
    }

    /// Takes a sample of a region's leader.
    ///
    /// Only the winner reports the first election that this store learns of. Any other may be long past, and its
    /// winner has reported it at the right time.
    pub fn leader(
        &mut self,
        cluster_id: &str,
        region: RegionId,
        term: u64,
        leader: StoreId,
    ) -> Option<Event> {
        let is_new = self.terms.insert(region, term).map_or(leader == self.me, |last| last < term);
        is_new.then(|| Event {
            id: shared_id(cluster_id, &format!("e{region}-{term:06}")),
            store_id: leader.get().into(),
            region_id: region.0,
            ..kind::ELECTION_WON.event(format!(
                "store {leader} became the leader of region {region} in term {term}"
            ))
        })
    }

    /// Forgets the regions that this store no longer holds.
    pub fn retain(&mut self, holds: impl Fn(RegionId) -> bool) {
        self.terms.retain(|region, _| holds(*region));
        self.faults.retain(|fault| match fault {
            Fault::NoQuorum(region) | Fault::Corrupt(region) => holds(*region),
            Fault::Unreachable(_) | Fault::DiskFull | Fault::DiskSlow | Fault::ClockSkewed => true,
        });
    }

    /// Takes a sample of a fault. `detail` is `None` while the fault is absent.
    pub fn fault(&mut self, fault: Fault, detail: Option<String>) -> Option<Event> {
        let has_changed =
            if detail.is_some() { self.faults.insert(fault) } else { self.faults.remove(&fault) };
        if !has_changed {
            return None;
        }
        let (kind, message) = self.describe(fault, detail);
        let (me, event) = (u32::from(self.me.get()), kind.event(message));
        Some(match fault {
            Fault::NoQuorum(region) => Event { region_id: region.0, seen_by: vec![me], ..event },
            Fault::Unreachable(store) => {
                Event { store_id: store.get().into(), seen_by: vec![me], ..event }
            }
            Fault::Corrupt(region) => Event { store_id: me, region_id: region.0, ..event },
            Fault::DiskFull | Fault::DiskSlow | Fault::ClockSkewed => {
                Event { store_id: me, ..event }
            }
        })
    }

    fn describe(&self, fault: Fault, detail: Option<String>) -> (Kind, String) {
        let me = self.me;
        match (fault, detail) {
            (Fault::NoQuorum(region), Some(_)) => {
                (kind::QUORUM_LOST, format!("region {region} has no leader with a quorum"))
            }
            (Fault::NoQuorum(region), None) => {
                (kind::QUORUM_RESTORED, format!("region {region} has a quorum again"))
            }
            (Fault::Unreachable(store), Some(age)) => {
                (kind::STORE_UNREACHABLE, format!("store {store} has not responded for {age}"))
            }
            (Fault::Unreachable(store), None) => {
                (kind::STORE_REACHABLE, format!("store {store} responds again"))
            }
            (Fault::DiskFull, Some(_)) => {
                (kind::STORE_DISK_FULL, format!("store {me} rejects new data: its disk is full"))
            }
            (Fault::DiskFull, None) => {
                (kind::STORE_DISK_FREED, format!("store {me} has disk space again"))
            }
            (Fault::DiskSlow, Some(problem)) => {
                (kind::STORE_DISK_SLOW, format!("the disk of store {me} is {problem}"))
            }
            (Fault::DiskSlow, None) => {
                (kind::STORE_DISK_RECOVERED, format!("the disk of store {me} is fast again"))
            }
            (Fault::ClockSkewed, Some(skew)) => {
                (kind::STORE_CLOCK_SKEWED, format!("the clock of store {me} is {skew}"))
            }
            (Fault::ClockSkewed, None) => (
                kind::STORE_CLOCK_CORRECTED,
                format!("the clock of store {me} agrees with the others again"),
            ),
            (Fault::Corrupt(region), Some(error)) => {
                (kind::STORE_CORRUPT, format!("store {me} cannot read region {region}: {error}"))
            }
            (Fault::Corrupt(region), None) => {
                (kind::STORE_INTACT, format!("a scrub found region {region} intact on store {me}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_agree_on_an_election_and_skip_one_before_their_start() {
        let [one, two] = [1, 2].map(|id| StoreId::new(id).unwrap());
        let mut observers = [one, two].map(Observer::new);
        let mut sample = |term, leader| {
            observers.each_mut().map(|it| it.leader("cluster", RegionId(2), term, leader))
        };
        assert_eq!(sample(4, one).map(|event| event.is_some()), [true, false]);
        assert_eq!(sample(4, one), [None, None]);
        let [first, second] = sample(5, two);
        assert_eq!(first, second);
        assert_eq!(first.map(|event| (event.store_id, event.region_id)), Some((2, 2)));
    }

    #[test]
    fn a_fault_is_reported_when_it_begins_and_when_it_ends() {
        let mut observer = Observer::new(StoreId::new(1).unwrap());
        let kinds = [false, true, true, false, false].map(|is_full| {
            let event = observer.fault(Fault::DiskFull, is_full.then(String::new));
            event.unwrap_or_default().kind
        });
        assert_eq!(kinds, ["", "store.disk_full", "", "store.disk_freed", ""]);
    }
}
