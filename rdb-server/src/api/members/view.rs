//! Checks membership changes against the stores that respond, and describes their progress. No I/O.

use crate::api::namespaces::holders;
use crate::api::replication::Statuses;
use crate::cluster::roster::is_wildcard;
use crate::stores::reports_of;
use rdb_proto::raft::change_member::Leave;
use rdb_proto::raft::{MemberState, RegionReport, StoreRow};
use rdb_proto::{admin, convert};
use rdb_region::members::stores_to_wire;
use rdb_region::meta::MetaState;
use rdb_region::meta::members::{is_abandoned, refused, shown_state};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Mode, Reason, RegionId, StoreId};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

/// A store that any member heard from more recently than this may still be alive. Probes run every second.
const ALIVE_MS: u64 = 1500;

/// A member's information from the store table alone.
pub(super) fn recorded_info(store: StoreId, row: &StoreRow) -> admin::MemberInfo {
    admin::MemberInfo {
        store_id: u32::from(store.get()),
        address: row.member.as_ref().map(|it| it.address.clone()).unwrap_or_default(),
        http_address: row.http_address.clone(),
        version: row.version.clone(),
        state: shown_state(row).into(),
        non_voting: row.non_voting,
        zone: row.zone.clone(),
        ..admin::MemberInfo::default()
    }
}

/// The subject and verb of "store 3 does not respond" or "stores 2, 3 do not respond".
pub(super) fn stores_with_verb(stores: &BTreeSet<StoreId>) -> String {
    let ids: Vec<String> = stores.iter().map(StoreId::to_string).collect();
    match &ids[..] {
        [one] => format!("store {one} does"),
        ids => format!("stores {} do", ids.join(", ")),
    }
}

/// What a region's leader waits for before it completes the change of store `id`.
pub(super) fn why_waiting(report: &RegionReport, id: u32, is_leaving: bool) -> String {
    let why = match report.member_waits.get(&id) {
        Some(why) => why.as_str(),
        None if report.quorum => "the change is in progress",
        None => "the region has no quorum",
    };
    let drains = report.namespaces.iter().filter_map(|it| it.progress.as_ref());
    match drains.filter(|_| is_leaving).find(|it| !it.why.is_empty()) {
        Some(drain) => format!("{why} ({})", drain.why),
        None => why.to_owned(),
    }
}

pub(super) fn wait<T>(why: String) -> Result<T, Error> {
    Err(Error::new(Reason::NotReady, why).outcome(Outcome::NotApplied))
}

/// The store table, and what the stores report now.
pub(super) struct View {
    pub(super) tables: Arc<MetaState>,
    pub(super) statuses: Statuses,
    pub(super) now_ms: u64,
}

impl View {
    pub(super) fn responds(&self, store: StoreId) -> bool {
        self.statuses.get(&store).is_some_and(Result::is_ok)
    }

    /// The time since any responding store last heard from `store`.
    fn silence_ms(&self, store: StoreId) -> u64 {
        let statuses = || self.statuses.values().flatten();
        let contact_ages =
            statuses().filter_map(|status| status.contact_age_ms.get(&u32::from(store.get())));
        let longest_uptime = || statuses().map(|status| status.uptime_ms).max();
        contact_ages.copied().min().or_else(longest_uptime).unwrap_or(0)
    }

    fn silent_since_ms(&self, store: StoreId) -> u64 {
        match self.responds(store) {
            true => 0,
            false => self.now_ms.saturating_sub(self.silence_ms(store)),
        }
    }

    /// Rejects a join that could never finish because of an address, before it uses up a store id.
    pub(super) fn check_address(&self, address: &str) -> Result<(), Error> {
        // A member's status is ahead of the store table just after a restart.
        let mut running = self.statuses.values().flatten().filter_map(|it| it.member.as_ref());
        if let Some(member) = running.find(|member| is_wildcard(&member.address)) {
            return Err(refused(format!(
                "store {id} advertises {}, which other stores cannot dial: restart store {id} with --advertise-addr HOST:PORT, then start this store again",
                member.address,
                id = member.store_id
            )));
        }
        if self
            .tables
            .stores
            .iter()
            .any(|(id, row)| self.responds(*id) && is_wildcard(&recorded_info(*id, row).address))
        {
            return wait("a member has not recorded its new address yet".to_owned());
        }
        let is_loopback = |address: &str| match address.parse::<SocketAddr>() {
            Ok(address) => Some(address.ip().is_loopback()),
            Err(_) => None,
        };
        let mut members = self.tables.stores.values().filter_map(|row| row.member.as_ref());
        if is_loopback(address) == Some(true)
            && members.all(|it| is_loopback(&it.address) == Some(false))
        {
            return Err(refused(format!(
                "the other stores cannot reach {address}: set --addr or --advertise-addr to this machine's address"
            )));
        }
        Ok(())
    }

    pub(super) fn check_quorum_without(&self, store: StoreId) -> Result<(), Error> {
        self.check_regions_without(store, !self.responds(store)).map(drop)
    }

    /// The stores that share an eventual namespace with `store`, and so take part in the fences for its removal.
    pub(super) fn fenced_with(&self, store: StoreId) -> BTreeSet<StoreId> {
        let eventual = convert::mode_to_wire(Mode::Eventual);
        let rows = self.tables.namespaces.values().filter(|row| !row.deleted);
        let rows = rows.filter(|row| row.mode == eventual || row.target == eventual);
        let holders = rows.map(|row| holders(&self.tables, row));
        holders.filter(|holders| holders.contains(&store)).flatten().collect()
    }

    /// The unresponsive stores that a removal would wait for without `accept_missing`.
    pub(super) fn blockers(&self, store: StoreId) -> BTreeSet<StoreId> {
        let fenced = self.fenced_with(store);
        let never_served = |row: &StoreRow| row.never_served || row.state() == MemberState::Joining;
        let Some(target) = self.tables.stores.get(&store).filter(|row| !never_served(row)) else {
            return BTreeSet::new();
        };
        let is_accepted = |id: StoreId, row| is_abandoned(id, row) || is_abandoned(id, target);
        let rows = self.tables.stores.iter();
        rows.filter(|(id, row)| {
            (fenced.contains(*id) || **id == store)
                && !self.responds(**id)
                && !is_accepted(**id, row)
        })
        .map(|(id, _)| *id)
        .collect()
    }

    pub(super) fn removal(&self, store: StoreId, accept_missing: bool) -> Result<Leave, Error> {
        // It would never learn of its removal, and keep acknowledging eventual writes.
        if let Some(Err(why)) = self.statuses.get(&store)
            && rdb_status::verdict::is_of_another_release(why)
        {
            return Err(refused(format!(
                "store {store} is running, with another release: upgrade it, or stop it before you remove it"
            )));
        }
        self.check_quorum_without(store)?;
        let mut missing = self.blockers(store);
        if !accept_missing && !missing.is_empty() {
            let effect = match missing.contains(&store) {
                true => "Eventual writes that only the removed store holds are then lost",
                false => {
                    "Eventual writes that only a missing store holds are quarantined when it returns"
                }
            };
            let is_leaving = shown_state(self.tables.member(store)?) == MemberState::Leaving;
            let cannot =
                if is_leaving { "its removal is in progress, but cannot" } else { "cannot" };
            return Err(refused(format!(
                "{cannot} drain store {store}, because {} not respond: start the missing stores, or pass --accept-missing. {effect}",
                stores_with_verb(&missing)
            )));
        }
        let status = self.statuses.get(&store).and_then(|it| it.as_ref().ok());
        let is_paused = status.and_then(|it| it.disk).is_some_and(|it| it.stalled || it.room > 1);
        let mut held = status.iter().flat_map(|it| &it.regions).flat_map(|it| &it.namespaces);
        if !accept_missing && is_paused && held.any(|it| it.mode() == rdb_proto::kv::Mode::Eventual)
        {
            return Err(refused(format!(
                "cannot drain store {store}, because its disk is full: free disk space there, or pass --accept-missing. Eventual writes that only it holds are then lost"
            )));
        }
        // The store responds, so the flag can only mean that draining it fails.
        if accept_missing && missing.is_empty() {
            missing.insert(store);
        }
        let is_lost = missing.contains(&store) || !self.responds(store);
        let drop_regions = self.check_regions_without(store, is_lost)?;
        let abandoned = self.tables.stores.iter().filter(|(id, row)| is_abandoned(**id, row));
        missing.extend(abandoned.map(|(id, _)| *id));
        Ok(Leave {
            drains_first: missing.is_empty() && self.tables.has_placed_replicas(store),
            accept_missing: stores_to_wire(&missing),
            silent_since_ms: self.silent_since_ms(store),
            drop_regions,
        })
    }

    /// Fails with a transient error unless no store has heard from this one for a while.
    pub(super) fn check_silent(&self, store: StoreId) -> Result<(), Error> {
        match self.silence_ms(store) {
            ALIVE_MS.. => Ok(()),
            silence_ms => wait(format!(
                "store {store} has been silent for only {silence_ms} ms, and may be running"
            )),
        }
    }

    pub(super) fn replacement(&self, store: StoreId) -> Result<Leave, Error> {
        let row = self.tables.member(store)?;
        // An abandoned store may still respond until it learns of its removal.
        if row.state() == MemberState::Removed || is_abandoned(store, row) {
            return Ok(Leave::default());
        }
        if self.responds(store) {
            return Err(refused(format!(
                "store {store} is running, and --replace is only for a dead store: join without it, then run `flaredb member remove {store}`"
            )));
        }
        self.check_silent(store)?;
        let mut others = self.blockers(store);
        others.remove(&store);
        // A voter that the quorum needs may only be restarting.
        let lacks_voter = self.tables.voters().iter().any(|it| *it != store && !self.responds(*it));
        let mut leave = match self.removal(store, true) {
            Err(error) if lacks_voter || !others.is_empty() => return wait(error.message),
            leave => leave?,
        };
        // The fences wait until each other missing store returns or is replaced too, so its writes stay valid.
        let others = stores_to_wire(&others);
        leave.accept_missing.retain(|id| !others.contains(id));
        Ok(leave)
    }

    pub(super) fn info(&self, store: StoreId, row: &StoreRow) -> admin::MemberInfo {
        let is_removed = row.state() == MemberState::Removed;
        let status = self.statuses.get(&store).and_then(|status| status.as_ref().ok());
        let reports = status.map_or(&[][..], |status| &status.regions);
        let leads = |it: &&RegionReport| it.quorum && it.leader == u32::from(store.get());
        admin::MemberInfo {
            regions: reports.len() as u32,
            leaders: reports.iter().filter(leads).count() as u32,
            reachable: self.responds(store),
            silent_since_ms: if is_removed {
                row.silent_since_ms
            } else {
                self.silent_since_ms(store)
            },
            pending: if is_removed { Vec::new() } else { self.pending(store, row) },
            ..recorded_info(store, row)
        }
    }

    /// The reasons why a store does not yet have the state and role that the table gives it.
    fn pending(&self, store: StoreId, row: &StoreRow) -> Vec<String> {
        let mut pending = self.pending_moves(store, row);
        let status = self.statuses.get(&store).and_then(|it| it.as_ref().ok());
        match shown_state(row) {
            MemberState::Joining if status.is_some_and(|it| it.snapshot_lacks_space) => {
                pending.insert(0, "it waits for disk space".to_owned())
            }
            MemberState::Joining if pending.is_empty() => pending.push(match status {
                Some(_) => "it is catching up".to_owned(),
                None => format!("store {store} does not respond"),
            }),
            MemberState::Leaving if pending.is_empty() => {
                pending.push("the removal is being recorded".to_owned())
            }
            _ => {}
        }
        pending
    }

    /// The report of a region's leader, or else of the replica that has applied most.
    pub(super) fn newest_report(&self, region: u64) -> Option<&RegionReport> {
        let statuses =
            self.statuses.iter().filter_map(|(id, status)| Some((id, status.as_ref().ok()?)));
        let reports = statuses.filter_map(|(id, status)| {
            Some((id, reports_of(status, &[RegionId(region)]).first()?))
        });
        let newest = reports
            .max_by_key(|(id, it)| (it.term, it.leader == u32::from(id.get()), it.applied_index));
        newest.map(|(_, report)| report)
    }
}
