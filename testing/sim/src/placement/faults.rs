//! Faults that last for a given time, and may overlap.

use crate::client_network::ClientNetwork;
use crate::disk::{Disk, DiskSettings};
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

/// Time before a store that stopped itself is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// A fault of some stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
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
    /// Their eventual writes replicate late.
    Clog,
    /// All links delay, lose, repeat and reorder messages.
    Storm,
}

const STORM: Weather = Weather {
    fastest_us: 200,
    slowest_us: 25_000,
    lost_permille: 20,
    repeated_permille: 50,
    overtaking_permille: 100,
};

type Links = BTreeSet<(StoreId, StoreId)>;

pub(super) struct Faults {
    pub(super) network: Network,
    net: ClientNetwork,
    disks: BTreeMap<StoreId, Arc<Disk>>,
    trace: Trace,
    /// The links that each current partition cuts.
    cuts: Mutex<Vec<Links>>,
    /// The start time of each store that is down.
    due: Mutex<BTreeMap<StoreId, Instant>>,
}

impl Faults {
    pub(super) fn new(
        network: Network,
        net: ClientNetwork,
        disks: BTreeMap<StoreId, Arc<Disk>>,
        trace: Trace,
    ) -> Faults {
        Faults { network, net, disks, trace, cuts: Mutex::default(), due: Mutex::default() }
    }

    /// Injects a fault, and heals it after `for_ms`. If the future is dropped, only [`Faults::heal`] does.
    pub(super) async fn inject(&self, fault: Fault, stores: &[StoreId], for_ms: u64) {
        self.trace.record(format_args!("fault: {fault:?} of {stores:?} for {for_ms} ms"));
        let time = Duration::from_millis(for_ms);
        if fault == Fault::Crash {
            for (id, process) in self.net.running().iter().filter(|(id, _)| stores.contains(id)) {
                self.due.lock().insert(*id, Instant::now() + time);
                process.stop(Ended::AtStep);
            }
        }
        self.set(fault, stores, true);
        sleep(time).await;
        self.set(fault, stores, false);
    }

    fn set(&self, fault: Fault, stores: &[StoreId], is_on: bool) {
        let disks = stores.iter().filter_map(|store| self.disks.get(store));
        match fault {
            Fault::Crash => {}
            Fault::Isolate | Fault::Mute | Fault::Deafen => {
                let (links, mut cuts) = (self.links(fault, stores), self.cuts.lock());
                match cuts.iter().position(|it| *it == links).filter(|_| !is_on) {
                    Some(at) => drop(cuts.remove(at)),
                    None => cuts.push(links),
                }
                self.network.set_cuts(cuts.iter().flatten().copied().collect());
            }
            Fault::FullDisk => disks.for_each(|disk| disk.engine.set_full(is_on)),
            Fault::StallDisk => {
                let sync_us = if is_on { 3_000_000 } else { DiskSettings::HEALTHY.sync_us };
                disks.for_each(|disk| disk.configure(|settings| settings.sync_us = sync_us));
            }
            Fault::Clog => {
                let by = Duration::from_millis(if is_on { 1_500 } else { 0 });
                stores.iter().for_each(|store| self.network.clog(*store, Lane::Origins, by));
            }
            Fault::Storm => self.network.set_weather(if is_on { STORM } else { Weather::HEALTHY }),
        }
    }

    fn links(&self, fault: Fault, stores: &[StoreId]) -> Links {
        let mut links = Links::new();
        for other in self.disks.keys().filter(|other| !stores.contains(other)) {
            for store in stores {
                links.extend((fault != Fault::Deafen).then_some((*store, *other)));
                links.extend((fault != Fault::Mute).then_some((*other, *store)));
            }
        }
        links
    }

    /// Schedules the start of a store, unless a crash has done so.
    pub(super) fn restart_soon(&self, store: StoreId) {
        self.due.lock().entry(store).or_insert(Instant::now() + RESTART_DELAY);
    }

    /// The stores to start now.
    pub(super) fn take_due(&self) -> Vec<StoreId> {
        let mut due = self.due.lock();
        due.extract_if(.., |_, at| *at <= Instant::now()).map(|(store, _)| store).collect()
    }

    pub(super) fn heal(&self) {
        self.trace.record(format_args!("healing"));
        let all = Vec::from_iter(self.disks.keys().copied());
        for fault in [Fault::FullDisk, Fault::StallDisk, Fault::Clog, Fault::Storm] {
            self.set(fault, &all, false);
        }
        self.cuts.lock().clear();
        self.network.set_cuts(Links::new());
        self.due.lock().values_mut().for_each(|at| *at = Instant::now());
    }
}
