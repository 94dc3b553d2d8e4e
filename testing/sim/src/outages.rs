//! Faults that last for a given time, and may overlap.

use crate::client_network::ClientNetwork;
use crate::disk::{Disk, DiskSettings};
use crate::features::Feature;
use crate::invariants::{Findings, accepted, in_time, stays_up};
use crate::network::{Network, Weather};
use crate::process::Ended;
use crate::trace::Trace;
use parking_lot::Mutex;
use rdb_raft::transport::Lane;
use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A fault of some stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outage {
    Crash,
    /// They reach only each other.
    Isolate,
    /// They hear the others, but are not heard.
    Mute,
    /// They are heard, but hear nothing.
    Deafen,
    FullDisk,
    /// Their syncs take seconds.
    StallDisk,
    /// Their syncs do not return.
    HangDisk,
    /// Their reads of records fail, if they run on the journal.
    ReadErrors,
    /// Their processes are suspended.
    Freeze,
    /// Their eventual writes replicate late.
    Clog,
    /// All links delay, lose, repeat and reorder messages.
    Storm,
}

impl Outage {
    pub(crate) fn feature(self) -> Feature {
        match self {
            Outage::Crash => Feature::Crashes,
            Outage::Isolate | Outage::Mute | Outage::Deafen => Feature::Partitions,
            Outage::FullDisk | Outage::StallDisk => Feature::DiskFaults,
            Outage::Clog | Outage::Storm => Feature::Weather,
            Outage::HangDisk | Outage::ReadErrors | Outage::Freeze => Feature::Grey,
        }
    }
}

const STORM: Weather = Weather {
    fastest_us: 200,
    slowest_us: 25_000,
    lost_permille: 20,
    repeated_permille: 50,
    overtaking_permille: 100,
};

type Links = BTreeSet<(StoreId, StoreId)>;

pub(crate) struct Outages {
    pub(crate) network: Network,
    net: ClientNetwork,
    disks: BTreeMap<StoreId, Arc<Disk>>,
    trace: Trace,
    findings: Findings,
    /// The links that each current partition cuts. The first partition is that of the plan.
    cuts: Mutex<Vec<Links>>,
    /// The start time of each store that is down.
    due: Mutex<BTreeMap<StoreId, Instant>>,
}

impl Outages {
    pub(crate) fn new(
        network: Network,
        net: ClientNetwork,
        disks: BTreeMap<StoreId, Arc<Disk>>,
        trace: Trace,
        findings: Findings,
    ) -> Outages {
        Outages {
            network,
            net,
            disks,
            trace,
            findings,
            cuts: Mutex::new(vec![Links::new()]),
            due: Mutex::default(),
        }
    }

    /// Injects a fault, and heals it after `for_ms`. If the future is dropped, only [`Outages::heal`] does.
    pub(crate) async fn inject(&self, fault: Outage, stores: &[StoreId], for_ms: u64) {
        self.begin(fault, stores, for_ms);
        sleep(Duration::from_millis(for_ms)).await;
        self.set(fault, stores, false);
    }

    /// Injects a fault that lasts until [`Outages::heal`]. Crashed stores restart after `for_ms` at the latest.
    pub(crate) fn begin(&self, fault: Outage, stores: &[StoreId], for_ms: u64) {
        self.trace.record(format_args!("fault: {fault:?} of {stores:?} for {for_ms} ms"));
        let time = Duration::from_millis(for_ms);
        let excused: &[&str] = match fault {
            Outage::Freeze => &[in_time::NAME, accepted::NAME],
            Outage::HangDisk => &[accepted::NAME],
            Outage::ReadErrors => &[stays_up::NAME],
            _ => &[],
        };
        excused
            .iter()
            .for_each(|it| self.findings.suspend(it, time + crate::client::CALL_TIMEOUT * 4 / 3));
        if fault == Outage::Crash {
            for (id, process) in self.net.running().iter().filter(|(id, _)| stores.contains(id)) {
                self.due.lock().insert(*id, Instant::now() + time);
                process.stop(Ended::AtStep);
            }
        }
        self.set(fault, stores, true);
    }

    /// Replaces the partition of the plan.
    pub(crate) fn partition(&self, links: Links) {
        let mut cuts = self.cuts.lock();
        cuts[0] = links;
        self.network.set_cuts(cuts.iter().flatten().copied().collect());
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.due.lock().values().min().copied()
    }

    fn set(&self, fault: Outage, stores: &[StoreId], is_on: bool) {
        let disks = stores.iter().filter_map(|store| self.disks.get(store));
        match fault {
            Outage::Crash => {}
            Outage::Isolate | Outage::Mute | Outage::Deafen => {
                let (links, mut cuts) = (self.links(fault, stores), self.cuts.lock());
                match cuts.iter().rposition(|it| *it == links).filter(|at| !is_on && *at > 0) {
                    Some(at) => drop(cuts.remove(at)),
                    None => cuts.push(links),
                }
                self.network.set_cuts(cuts.iter().flatten().copied().collect());
            }
            Outage::FullDisk => disks.for_each(|disk| disk.engine.set_full(is_on)),
            Outage::StallDisk => {
                let sync_us = if is_on { 3_000_000 } else { DiskSettings::HEALTHY.sync_us };
                disks.for_each(|disk| disk.configure(|settings| settings.sync_us = sync_us));
            }
            Outage::HangDisk => disks.for_each(|it| {
                it.configure(|it| {
                    it.sync_stall = if is_on { Duration::MAX } else { Duration::ZERO }
                })
            }),
            Outage::ReadErrors => disks.for_each(|it| it.fail_reads(is_on)),
            Outage::Freeze => self
                .net
                .running()
                .iter()
                .filter(|(id, _)| stores.contains(id))
                .for_each(|(_, it)| it.tasks.set_frozen(is_on)),
            Outage::Clog => {
                let by = Duration::from_millis(if is_on { 1_500 } else { 0 });
                stores.iter().for_each(|store| self.network.clog(*store, Lane::Origins, by));
            }
            Outage::Storm => self.network.set_weather(if is_on { STORM } else { Weather::HEALTHY }),
        }
    }

    fn links(&self, fault: Outage, stores: &[StoreId]) -> Links {
        let mut links = Links::new();
        for other in self.disks.keys().filter(|other| !stores.contains(other)) {
            for store in stores {
                links.extend((fault != Outage::Deafen).then_some((*store, *other)));
                links.extend((fault != Outage::Mute).then_some((*other, *store)));
            }
        }
        links
    }

    /// Schedules the start of a store, unless a crash has done so.
    pub(crate) fn restart_after(&self, store: StoreId, down: Duration) {
        self.due.lock().entry(store).or_insert(Instant::now() + down);
    }

    /// The stores to start now.
    pub(crate) fn take_due(&self) -> Vec<StoreId> {
        let mut due = self.due.lock();
        due.extract_if(.., |_, at| *at <= Instant::now()).map(|(store, _)| store).collect()
    }

    pub(crate) fn heal(&self) {
        self.trace.record(format_args!("healing"));
        let all = Vec::from_iter(self.disks.keys().copied());
        for fault in [
            Outage::FullDisk,
            Outage::StallDisk,
            Outage::HangDisk,
            Outage::ReadErrors,
            Outage::Freeze,
            Outage::Storm,
        ] {
            self.set(fault, &all, false);
        }
        *self.cuts.lock() = vec![Links::new()];
        self.network.set_cuts(Links::new());
        self.network.unclog();
        self.due.lock().values_mut().for_each(|at| *at = Instant::now());
    }
}
