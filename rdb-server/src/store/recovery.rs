//! Reads a stopped store's disk, and carries out its part of a recovery ([`rdb_region::recovery`]).
//!
//! A source cannot tell which of its unapplied log entries were acknowledged, so it applies them all. The cluster gets a new
//! id, and records the old one, so that the old members stop when they meet it.
//!
//! Invariant: from the first change until the last, the directory is marked so that it cannot start. An interrupted
//! recovery can be repeated.

mod meta;

use super::StartError;
use super::incarnations;
use super::joining::{stored_bootstrap_config, stored_roster};
use crate::cluster::{Cluster, roster};
use meta::Scratch;
use prost::Message;
use rdb_proto::raft::{self, BootstrapConfig, RegionDescriptor, SurvivorReport};
use rdb_raft::{Entry, EntryPayload, Membership, SnapshotSpool, StateMachine, recovery, wire};
use rdb_region::eventual::EventualState;
use rdb_region::meta::MetaState;
use rdb_region::recovery::{
    Plan, Surviving, abandon_split, complete_splits, describe, is_skipped, take_over,
};
use rdb_region::{RegionMachine, RegionState, Summary, placement, replicas};
use rdb_runtime::store_keys;
use rdb_storage::{Committer, Durability, Engine, Family, View, WriteBatch};
use rdb_types::{Mode, RegionId, StoreId, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The disk of a stopped store.
pub struct Survivor {
    /// Its id.
    pub me: StoreId,
    /// Its database.
    pub engine: Arc<dyn Engine>,
    /// The database's writer.
    pub committer: Committer,
    /// Its received snapshots.
    pub spool: Arc<dyn SnapshotSpool>,
}

/// A summary of a survivor's data.
#[derive(Debug)]
pub struct Holdings {
    /// The old cluster's id.
    pub cluster_id: String,
    /// The other members, which recovery removes.
    pub others: Vec<u32>,
    /// Why this directory may not start, if it may not.
    pub rejected: Option<String>,
    /// Log entries that it has not applied.
    pub unapplied_entries: u64,
    /// The term and index at which each data region's log ends. The highest holds the most strong writes.
    pub log_ends: Vec<(u64, u64)>,
    /// The timestamp of the newest eventual write that it has applied.
    pub last_write: Timestamp,
    /// Mode and number of keys, by name.
    pub namespaces: BTreeMap<String, (Mode, u64)>,
}

/// A recovery from a set of survivors.
pub struct Recovery {
    pub(crate) reports: Vec<SurvivorReport>,
    /// The newest among the survivors.
    pub(crate) tables: Arc<MetaState>,
    pub(crate) plan: Plan,
}

fn failed(error: impl std::fmt::Display) -> StartError {
    StartError::Disk(format!("cannot recover from this data directory: {error}"))
}

impl Survivor {
    /// The bootstrap config and the latest roster.
    pub(super) fn cluster(&self) -> Result<(BootstrapConfig, raft::Roster), StartError> {
        let bootstrap = stored_bootstrap_config(self.engine.as_ref())?;
        let bootstrap = bootstrap.ok_or_else(|| {
            StartError::Disk("the data directory never belonged to a cluster".to_owned())
        })?;
        let roster = stored_roster(self.engine.as_ref())?;
        let roster = roster.unwrap_or_else(|| roster::of_bootstrap_config(&bootstrap));
        Ok((bootstrap, roster))
    }

    /// The regions of which the store has data, in the order of their ids. A parent therefore comes before its children.
    pub(super) fn regions(&self) -> Result<Vec<RegionDescriptor>, StartError> {
        let (mut regions, engine) = (self.cluster()?.0.regions, self.engine.as_ref());
        for (id, row) in replicas::load_all(engine)? {
            if replicas::has_data(engine, id)? {
                regions.extend(row.descriptor);
            }
        }
        Ok(regions)
    }

    /// Why this directory may not start. Empty if it may.
    pub(crate) fn rejection(&self) -> Result<String, StartError> {
        Ok(incarnations::stored(self.engine.as_ref())?.refused)
    }

    /// Lets a recovered directory start only as a clone. As the earlier recovery, it would stop the one that is redone.
    pub(crate) async fn mark_undone(&self) -> Result<(), StartError> {
        let Some(undone) = self.cluster()?.0.recoveries.pop() else { return Ok(()) };
        let (old, engine) = (undone.from_cluster_id, self.engine.as_ref());
        let why = format!(
            "the recovery of this data directory was undone: to export what was written to it, start with --separate-from {old}"
        );
        Ok(incarnations::mark_unusable(engine, &self.committer, &why, Some(old)).await?)
    }

    /// Opens a region, which completes an interrupted snapshot install.
    async fn open(&self, descriptor: &RegionDescriptor) -> Result<RegionMachine, StartError> {
        let (engine, committer, spool) =
            (self.engine.clone(), self.committer.clone(), self.spool.clone());
        let machine =
            RegionMachine::open(self.me, descriptor.clone(), engine, committer, spool, None);
        let machine = machine.await.map_err(failed)?;
        // A child that missed its split has data, but no log position.
        if machine.applied().is_none() && descriptor.home_id == 0 {
            return Err(failed(
                "the store had not finished joining; use another store or a backup",
            ));
        }
        Ok(machine)
    }

    /// Like [`Survivor::regions`], once all installs are complete. An install can create a child.
    async fn settled_regions(&self) -> Result<Vec<RegionDescriptor>, StartError> {
        for descriptor in self.regions()? {
            self.open(&descriptor).await?;
        }
        self.regions()
    }

    fn state(&self, descriptor: &RegionDescriptor) -> Result<RegionState, StartError> {
        Ok(RegionState::load(descriptor.clone(), self.engine.as_ref())?)
    }

    /// Describes the data without changing it.
    pub async fn holdings(&self) -> Result<Holdings, StartError> {
        let (bootstrap, roster) = self.cluster()?;
        let others = roster.members.iter().map(|member| member.store_id);
        let mut holdings = Holdings {
            cluster_id: bootstrap.cluster_id,
            others: others.filter(|id| *id != u32::from(self.me.get())).collect(),
            rejected: Some(self.rejection()?).filter(|why| !why.is_empty()),
            unapplied_entries: 0,
            log_ends: Vec::new(),
            last_write: Timestamp::ZERO,
            namespaces: BTreeMap::new(),
        };
        let mut tables = Arc::default();
        // The meta region comes first.
        for descriptor in &self.settled_regions().await? {
            let (region, home) = (RegionId(descriptor.id), placement::home(descriptor));
            let machine = self.open(descriptor).await?;
            let summary = machine.cell().with(Summary::clone);
            let end = recovery::log_end(self.engine.as_ref(), region)?;
            holdings.unapplied_entries += end.next_index.saturating_sub(summary.applied_index + 1);
            if let Some(meta) = summary.meta {
                tables = meta;
                continue;
            }
            let applied = machine.applied().map(|id| (wire::log_id_to_wire(&id).term, id.index));
            holdings
                .log_ends
                .extend(applied.max(Some((end.last_term, end.next_index.saturating_sub(1)))));
            for (id, state) in &summary.namespaces {
                let eventual_state = EventualState::load(home, *id, self.engine.as_ref())?;
                holdings.last_write = holdings.last_write.max(eventual_state.last_timestamp);
                let name = tables.row(*id).map(|row| row.name.clone());
                let name = name.unwrap_or_else(|| format!("recovered-{id}"));
                let (_, keys) = holdings.namespaces.entry(name).or_insert((state.mode, 0));
                *keys += if state.mode == Mode::Strong { state.keys } else { eventual_state.keys };
            }
        }
        Ok(holdings)
    }

    /// Reports the store's replicas to the other survivors, without changing them.
    pub async fn describe(&self) -> Result<SurvivorReport, StartError> {
        let ((bootstrap, roster), engine) = (self.cluster()?, self.engine.as_ref());
        let mut replicas = Vec::new();
        for descriptor in &self.settled_regions().await? {
            replicas.push(describe(engine, self.me, self.state(descriptor)?)?);
        }
        let descriptor = bootstrap.regions.first().cloned().unwrap_or_default();
        let scratch = Scratch::new(self.me, &descriptor, &meta::rows_of(engine, &descriptor)?)?;
        scratch.replay(engine).await?;
        Ok(SurvivorReport {
            cluster_id: bootstrap.cluster_id,
            store_id: self.me.get().into(),
            roster: Some(roster),
            replicas,
            meta_rows: scratch.rows()?,
        })
    }

    /// Plans a recovery from the stores that made these reports.
    pub fn plan(&self, reports: Vec<SurvivorReport>) -> Result<Recovery, StartError> {
        let tables = self.newest_meta(&reports)?.state()?.meta.unwrap_or_default();
        Ok(Recovery { plan: Plan::new(&reports, &tables), reports, tables })
    }

    fn newest_meta(&self, reports: &[SurvivorReport]) -> Result<Scratch, StartError> {
        let newest = Plan::newest(reports).ok_or_else(|| failed("there is no survivor"))?;
        let descriptor = self.cluster()?.0.regions.first().cloned().unwrap_or_default();
        Scratch::new(self.me, &descriptor, &newest.meta_rows)
    }

    /// Makes the survivor a member of cluster `cluster_id`. `record_id` records the id outside the database. Until the end,
    /// the directory is marked with the text `interrupted`.
    pub async fn recover(
        &self,
        Recovery { reports, tables, plan }: &Recovery,
        cluster_id: String,
        begun_unix_ms: u64,
        interrupted: &str,
        record_id: impl FnOnce() -> Result<(), StartError>,
    ) -> Result<(), StartError> {
        let (mut bootstrap, engine) = (self.cluster()?.0, self.engine.as_ref());
        let command = plan.command(reports, tables, cluster_id.clone());
        let known = |store: &StoreId| {
            let mut known = command.known.iter().filter(|it| it.store_id == u32::from(store.get()));
            let row = tables.member(*store).ok().and_then(|row| row.member.as_ref());
            row.or_else(|| known.next()).cloned()
        };
        bootstrap.members = plan.stores_of(RegionId::META).iter().filter_map(known).collect();
        let mut former = bootstrap.members.clone();
        let raft::Roster { members: listed, removed, .. } = tables.roster(0);
        for member in listed.iter().chain(&command.known) {
            if !former.contains(member) && removed.iter().all(|it| it.store_id != member.store_id) {
                former.push(member.clone());
            }
        }
        bootstrap.recoveries.push(raft::Recovery {
            from_cluster_id: std::mem::replace(&mut bootstrap.cluster_id, cluster_id.clone()),
            survivor: command.survivor,
            survivors: reports.iter().map(|it| it.store_id).collect(),
            former,
            begun_unix_ms,
            is_separate: false,
        });
        let region =
            plan.regions.get(&RegionId::META).ok_or_else(|| failed("it has no metadata"))?;
        let scratch = self.newest_meta(reports)?;
        scratch.take_over(region, members(region, &bootstrap)?, command).await?;
        let state = scratch.state()?;
        let tables = state.meta.clone().unwrap_or_default();
        let is_rewritten = tables.cluster.as_ref().is_some_and(|it| it.cluster_id == cluster_id);
        let last = state.applied.filter(|_| is_rewritten && tables.stores.contains_key(&self.me));
        let last = last.ok_or_else(|| failed("the store is not in its cluster's metadata"))?;

        incarnations::mark_unusable(engine, &self.committer, interrupted, None).await?;
        self.recover_data_regions(plan, &bootstrap).await?;
        record_id()?;

        let incarnations =
            raft::IncarnationHistory { refused: String::new(), ..incarnations::stored(engine)? };
        let mut batch = recovery::reset(RegionId::META, self.me, last);
        meta::put_rows(&mut batch, &state.descriptor, &scratch.rows()?);
        let roster = tables.roster(state.revision);
        batch.put(Family::Region, store_keys::row("plan"), bootstrap.encode_to_vec());
        batch.put(Family::Region, store_keys::row("roster"), roster.encode_to_vec());
        batch.put(Family::Region, store_keys::row("starts"), incarnations.encode_to_vec());
        self.commit(batch).await
    }

    /// A store deletes its replicas of deleted regions when it starts.
    async fn recover_data_regions(
        &self,
        plan: &Plan,
        bootstrap: &BootstrapConfig,
    ) -> Result<(), StartError> {
        let engine = self.engine.as_ref();
        for (id, region) in plan.regions.iter().filter(|(id, _)| **id != RegionId::META) {
            if !region.stores.contains(&self.me) {
                continue;
            }
            let descriptor = &region.descriptor;
            self.commit(abandon_split(self.state(descriptor)?)).await?;
            if plan.replays(self.me, *id) {
                self.replay(descriptor, engine).await?;
            }
            self.commit(complete_splits(engine, self.me, plan, self.state(descriptor)?)?).await?;
            let members = members(region, bootstrap)?;
            self.commit(take_over(self.me, region, members, self.state(descriptor)?)).await?;
        }
        Ok(())
    }

    async fn commit(&self, batch: WriteBatch) -> Result<(), StartError> {
        Ok(self.committer.commit(batch, Durability::Synced).await?)
    }

    /// Applies the rest of a region's log in `log`. A seal that would need another replica's data is skipped.
    async fn replay(
        &self,
        descriptor: &RegionDescriptor,
        log: &dyn View,
    ) -> Result<(), StartError> {
        let (region, mut machine) = (RegionId(descriptor.id), self.open(descriptor).await?);
        let end = recovery::log_end(log, region)?.next_index;
        while let Some(next) = machine.applied().map(|id| id.index + 1).filter(|next| *next < end) {
            for mut entry in recovery::read(log, region, next..end)? {
                if is_skipped(&entry.payload) {
                    entry.payload = EntryPayload::Blank;
                }
                let log_id = entry.log_id;
                let Err(error) = apply(&mut machine, entry).await else {
                    continue;
                };
                if machine.cell().with(|summary| summary.resync_reason.is_none()) {
                    return Err(error);
                }
                machine = self.open(descriptor).await?;
                let payload = EntryPayload::Blank;
                apply(&mut machine, Entry { log_id, payload }).await?;
            }
        }
        Ok(())
    }
}

/// The source votes, and the other surviving replicas are learners.
fn members(region: &Surviving, bootstrap: &BootstrapConfig) -> Result<Membership, StartError> {
    let mut nodes = Cluster::nodes(bootstrap);
    nodes.retain(|id, _| region.stores.iter().any(|store| u64::from(store.get()) == *id));
    Membership::new(vec![[u64::from(region.source().get())].into()], nodes).map_err(failed)
}

async fn apply(machine: &mut RegionMachine, entry: Entry) -> Result<(), StartError> {
    let entries = futures::stream::iter([Ok((entry, None))]);
    machine.apply(entries).await.map_err(failed)
}
