//! Findings about each store: whether it is reachable and current, and the state of its disk and its clock.

use super::{MAX_LISTED_PER_KIND, Verdict, is_of_another_release, members, placement, trust};
use crate::text::{age, bytes};
use crate::view::{Region, name};
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use rdb_proto::raft::{DiskStatus, MemberState, RegionReport, StoreStatus};
use std::collections::{BTreeMap, BTreeSet};

/// The free fraction below which a disk is filling, as in the alert `FlareDBDiskFilling`.
const FILLING: f64 = 0.10;
/// The free fraction below which a disk is nearly full, as in the alert `FlareDBDiskNearlyFull`.
const NEARLY_FULL: f64 = 0.03;
/// The number of findings about stores listed per kind.
const MAX_LISTED_STORES: usize = 5;

impl Verdict {
    /// Adds the findings about each store. Lists the first few of each kind and counts the rest.
    pub(super) fn check_stores(&mut self, answer: &ClusterStatusResponse, running: &BTreeSet<u32>) {
        let limit = MAX_LISTED_STORES;
        let lost_zones = self.check_lost_zones(answer, running);
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut check = |kind: &'static str, find: &dyn Fn(&mut Verdict)| {
            let (before, count) = (self.degraded.len(), counts.entry(kind).or_default());
            find(self);
            let allowed = limit.saturating_sub(*count);
            *count += self.degraded.len() - before;
            self.degraded.truncate(before.saturating_add(allowed));
        };
        let unreachable = "stores that are unreachable: `flaredb member list`";
        for store in &answer.stores {
            check("disks that are slow or hung: `flaredb status -o json`", &|it| {
                it.check_disk_delay(store)
            });
            match store.status.as_ref().filter(|_| store.reachable) {
                None if trust::is_rejected(answer, name(store).0) => {}
                None if running.contains(&name(store).0) => {
                    check(unreachable, &|it| it.report_partitioned(answer, store));
                }
                _ if store.state() != MemberState::Up => {
                    let kind = "stores that are joining or leaving: `flaredb member list`";
                    check(kind, &|it| it.report_membership_change(store));
                }
                None if lost_zones.contains(store.zone.as_str()) => {}
                None => check(unreachable, &|it| it.report_unreachable(answer, store)),
                Some(status) => {
                    let replicas = placement::settled_replicas(answer, name(store).0, status);
                    check(
                        "stores without contact with a leader: `flaredb status -o json`",
                        &|it| {
                            it.check_leader_contact(answer, store, &replicas);
                        },
                    );
                    check("stores that are starting: `flaredb status -o json`", &|it| {
                        it.check_unopened_regions(answer, store, status);
                    });
                    check(
                        "replicas that are corrupt: `flaredb events --kind store.corrupt`",
                        &|it| {
                            it.check_corruption(answer, store, status);
                        },
                    );
                    check("replicas that are behind: `flaredb status -o json`", &|it| {
                        it.check_replicas(store, &replicas);
                    });
                    check("disks that are filling or full: `flaredb status -o json`", &|it| {
                        let (id, address) = name(store);
                        if let Some(disk) = status.disk.filter(|disk| disk.total_bytes > 0) {
                            it.check_disk(id, address, disk, answer.stores.len() > 1);
                        }
                    });
                    check("clocks that are off: `flaredb status -o json`", &|it| {
                        it.check_clock(store, status);
                    });
                }
            }
        }
        let omitted = counts.into_iter().filter(|(_, count)| *count > limit);
        self.degraded.extend(omitted.map(|(kind, n)| format!("and {} more {kind}", n - limit)));
    }

    fn report_partitioned(&mut self, answer: &ClusterStatusResponse, store: &StoreSummary) {
        let (id, address) = name(store);
        self.degraded.push(format!(
            "store {id} is running, but store {} cannot reach it at {address} ({}): check that \
             address and the network between them",
            answer.answered_by,
            why_unreachable(store)
        ));
    }

    fn report_unreachable(&mut self, answer: &ClusterStatusResponse, store: &StoreSummary) {
        let (id, address) = name(store);
        let successor = answer.stores.iter().find(|it| it.reachable && name(it).1 == address);
        if let Some((successor, _)) = successor.map(name) {
            return self.degraded.push(format!(
                "store {id} is unreachable, and store {successor} has its address {address}. If its data directory is lost, run \
                 `flaredb member remove {id} --accept-missing`, which discards the eventual writes that only it held"
            ));
        }
        let why = why_unreachable(store);
        if why.contains("rebuilds itself") || why.contains("cannot rebuild itself") {
            let advice = match self.lost.is_empty() {
                true => "its log says what the rebuild needs",
                false => {
                    "a rebuild needs a quorum of other stores. If too many are corrupt, stop all stores, then run `rdb-server --recover` on an intact one, or restore a backup"
                }
            };
            return self
                .degraded
                .push(format!("store {id} at {address} is corrupt ({why}): {advice}"));
        }
        // The store is running, and the reason has the remedy.
        if is_of_another_release(why) {
            return self
                .degraded
                .push(format!("store {id} at {address} runs another release: {why}"));
        }
        let replace = match self.lost.is_empty() {
            true => {
                format!(". If its disk is lost, replace it: {}", members::replacement(answer, id))
            }
            false => String::new(),
        };
        self.degraded.push(format!("store {id} at {address} is unreachable ({why}): start it again, or check the network to it{replace}"));
    }

    /// Reports a store that responds but is unreachable from the others, so it rejects requests that they serve.
    fn check_leader_contact(
        &mut self,
        answer: &ClusterStatusResponse,
        store: &StoreSummary,
        replicas: &[&RegionReport],
    ) {
        let (id, address) = name(store);
        let alone =
            replicas.iter().filter(|it| !it.quorum && Region::of(answer, it.region_id).quorum);
        let mut regions: Vec<String> = alone.map(|it| it.region_id.to_string()).collect();
        if let further @ 1.. = regions.len().saturating_sub(MAX_LISTED_PER_KIND) {
            regions.splice(MAX_LISTED_PER_KIND.., [format!("{further} more")]);
        }
        if !regions.is_empty() {
            self.degraded.push(format!(
                "store {id} at {address} has no contact with the leader of region {}: it rejects \
                 strong reads and writes (NO_QUORUM); check that the other stores can reach it at \
                 its configured address (`cluster.peers`, `store.advertise_addr`)",
                regions.join(" and ")
            ));
        }
    }

    /// Reports a store that has just started and has not opened all regions yet.
    fn check_unopened_regions(
        &mut self,
        answer: &ClusterStatusResponse,
        store: &StoreSummary,
        status: &StoreStatus,
    ) {
        let (id, address) = name(store);
        let is_open = |id: u64| status.regions.iter().any(|region| region.region_id == id);
        let regions = answer.regions.iter().filter(|region| !is_open(region.id));
        let regions: Vec<String> = regions.map(|region| region.id.to_string()).collect();
        if !regions.is_empty() {
            self.degraded.push(format!(
                "store {id} at {address} has not opened region {} yet and does not count toward \
                 the quorum: wait before you stop another store; its log shows the progress",
                regions.join(" and ")
            ));
        }
    }

    /// Reports a cluster that cannot tolerate another failure.
    fn check_replicas(&mut self, store: &StoreSummary, replicas: &[&RegionReport]) {
        let (id, address) = name(store);
        for region in replicas {
            if region.namespaces.iter().any(|it| it.fresh_copy_needed) {
                self.degraded.push(format!(
                    "store {id} at {address} needs a snapshot resync of region {} and does not \
                     serve it until then: the resync starts automatically when a store with the \
                     data is reachable",
                    region.region_id
                ));
            }
        }
        for region in replicas.iter().filter(|it| !it.behind.is_empty() && !it.is_new) {
            self.degraded.push(format!(
                "store {id} at {address} is behind in region {} ({}): linearizable reads there are answered by the \
                 other stores until it has caught up",
                region.region_id, region.behind
            ));
        }
    }

    fn check_clock(&mut self, store: &StoreSummary, status: &StoreStatus) {
        let (id, address) = name(store);
        if let Some(clock) = status.clock.filter(|clock| clock.off) {
            let skew_ms = clock.skew_ms.unwrap_or_default();
            let side = if skew_ms < 0 { "behind" } else { "ahead of" };
            let seconds = skew_ms.unsigned_abs() as f64 / 1e3;
            self.degraded.push(format!(
                "the clock of store {id} at {address} is {seconds:.1} s {side} the others: it \
                 rejects eventual writes; correct that machine's clock (NTP)"
            ));
        }
    }

    /// All stores converge on one lead.
    pub(super) fn note_clock_lead(&mut self, answer: &ClusterStatusResponse) {
        let clocks = answer.stores.iter().filter_map(|it| it.status.as_ref()?.clock);
        let leads = clocks.filter(|it| !it.off && !it.unconfirmed).map(|it| it.lead_ms);
        if let Some(lead_ms) = leads.max().filter(|ms| *ms != 0) {
            self.notes.push(format!(
                "cluster time is {} ahead of the stores' clocks, which have been set back: lifetimes \
                 and deadlines are converted, but the times in versions are off by that much",
                age(lead_ms.unsigned_abs())
            ));
        }
    }

    fn check_disk_delay(&mut self, store: &StoreSummary) {
        let Some(status) = store.status.as_ref().filter(|it| it.slow_disk_ms > 0) else { return };
        let ((id, address), seconds) = (name(store), status.slow_disk_ms as f64 / 1e3);
        let effect = match status.is_withdrawn {
            true => "it leaves its clients and leaderships to the other stores",
            false => "requests wait for it, because too few other stores are faster",
        };
        self.degraded.push(format!(
            "the disk of store {id} at {address} is slow or hung (an operation has waited for \
             {seconds:.1} s): {effect}; check the device and the kernel log"
        ));
    }

    fn check_disk(&mut self, id: u32, address: &str, disk: DiskStatus, has_others: bool) {
        if disk.room > 0 || disk.stalled {
            return self.report_full_disk(id, address, disk, has_others);
        }
        let left = disk.free_bytes as f64 / disk.total_bytes as f64;
        if left >= FILLING {
            return;
        }
        let (state, what) = if left < NEARLY_FULL {
            ("nearly full", "free space now, because a store with a full disk rejects new data")
        } else {
            (
                "filling",
                "free space, enlarge the disk, or delete unneeded data (`flaredb ns list` shows sizes)",
            )
        };
        self.degraded.push(format!(
            "the disk of store {id} at {address} is {state} ({} of {} free, {} used by the database): {what}",
            bytes(disk.free_bytes),
            bytes(disk.total_bytes),
            bytes(disk.used_bytes)
        ));
    }

    fn report_full_disk(&mut self, id: u32, address: &str, disk: DiskStatus, has_others: bool) {
        let goes_on = match disk.room {
            _ if disk.stalled => "it cannot write anything, not even deletes",
            level if level == 1 || !has_others => {
                "it rejects new data (NO_SPACE), but reads and deletes still work"
            }
            _ => {
                "it rejects new data (NO_SPACE) and falls behind the other stores, so its strong reads may fail"
            }
        };
        let do_next = match disk.stalled {
            true => "remove files that are not FlareDB's from that disk, or enlarge it",
            false => {
                "delete unneeded data (`flaredb ns list` shows sizes) or free space on that disk"
            }
        };
        self.degraded.push(format!(
            "the disk of store {id} at {address} is full ({} of {} free, {} reserved, {} used by \
             the database): {goes_on}; {do_next}, and the store recovers automatically",
            bytes(disk.free_bytes),
            bytes(disk.total_bytes),
            bytes(disk.reserve_bytes),
            bytes(disk.used_bytes)
        ));
    }
}

fn why_unreachable(store: &StoreSummary) -> &str {
    let known = format!("store {} cannot be reached: ", name(store).0);
    match store.error.as_str() {
        "" => "no answer",
        error => error.strip_prefix(&known).unwrap_or(error),
    }
}
