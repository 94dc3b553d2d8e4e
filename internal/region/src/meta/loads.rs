//! Loads. A restore or an import fills a hidden namespace, which then takes the name of its target.
//!
//! ```text
//! Begin ──► loading ── StartPublishing ──► publishing ── Publish ──► published
//!              └────────────── Fail, or another Begin ──┴──────────► failed
//! ```
//!
//! Renaming is not enough, because a store that lags would go on serving the old namespace. So the meta region's leader first seals
//! that one if it is eventual, and *closes* it in every region: the region raises its generation, and stops serving the rows of earlier
//! ones. It then closes the hidden namespace, above the old one's epoch, revisions and versions.
//!
//! Both outcomes are one entry here, which raises the generations of the rows. A namespace thereby opens again, but only to the stores
//! that know the outcome. No step in a region has to be undone, so a load can be given up at any time.
//!
//! # Invariants
//!
//! - A name has at most one unfinished load.
//! - A namespace's generation rises with each load that began to replace it.
//! - A published namespace has a higher epoch than any that served its name.

use super::modes::{in_progress, is_switching};
use super::{MetaState, Rows, shards};
use prost::Message;
use rdb_proto::kv::Mode;
use rdb_proto::raft::change_load::{Begin, Change, Publish};
use rdb_proto::raft::load::Phase;
use rdb_proto::raft::{
    ChangeLibraries, ChangeLoad, CreateNamespaceCommand, Load, NamespaceRow, ReopenNamespace,
};
use rdb_runtime::error::{Error, Kind, Outcome};
use rdb_types::{NamespaceId, Reason};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) const ROW: &[u8] = b"load/";

/// The error for a request that has resolved its name before a load's end.
pub fn replaced(name: &str) -> Error {
    let text = format!("a restore or an import is replacing namespace {name:?}; try again");
    Error::new(Reason::NotReady, text).kind(Kind::Replaced).outcome(Outcome::NotApplied)
}

/// The error for a step of a load that has ended.
pub fn superseded() -> Error {
    super::members::refused("this load was aborted, or another one has taken its place".to_owned())
}

impl MetaState {
    /// A name's last load if it has this id, or an earlier one that was published.
    pub fn load_of(&self, target: &str, id: u64) -> Result<&Load, Error> {
        let earlier = || self.loads.get(&Load { id, ..Load::default() }.hidden_name());
        self.loads.get(target).filter(|load| load.id == id).or_else(earlier).ok_or_else(superseded)
    }

    /// The clock lead that converts the dates of a load. `None` if it has lifetimes instead.
    pub fn clock_lead_of_load(&self, id: u64) -> Option<i64> {
        let load = self.loads.values().find(|load| load.id == id)?;
        (!load.has_lifetimes).then_some(load.clock_lead_ms)
    }

    /// Whether a load may be closing a namespace.
    pub fn is_publishing(&self, root_id: u32) -> bool {
        let closes = |it: &Load| [it.old_id, it.hidden_id].contains(&root_id);
        self.loads.values().any(|it| it.phase() == Phase::Publishing && closes(it))
    }

    /// A command that is repeated changes nothing.
    pub fn change_load(&mut self, command: &ChangeLoad) -> Result<Rows, Error> {
        let (mut rows, known) = (Rows::new(), self.load_of(&command.target, command.id).cloned());
        let load = match (&command.change, known) {
            (Some(Change::Begin(begin)), Err(_)) => self.begin_load(&mut rows, begin)?,
            (_, Err(error)) => return Err(error),
            (Some(Change::StartPublishing(kept_as)), Ok(load))
                if load.phase() == Phase::Loading =>
            {
                self.start_publishing(&mut rows, Load { kept_as: kept_as.clone(), ..load })?
            }
            (Some(Change::Publish(publish)), Ok(load)) if load.phase() == Phase::Publishing => {
                self.publish(&mut rows, load, *publish)?
            }
            (Some(Change::Fail(why)), Ok(load)) if load.is_unfinished() => {
                self.fail_load(&mut rows, load, why)
            }
            _ => return Ok(rows),
        };
        self.put_load(&mut rows, load);
        Ok(rows)
    }

    fn put_load(&mut self, rows: &mut Rows, load: Load) {
        rows.push(([ROW, load.target.as_bytes()].concat().into(), load.encode_to_vec().into()));
        Arc::make_mut(&mut self.loads).insert(load.target.clone(), load);
    }

    fn live(&self, id: u32) -> Option<NamespaceRow> {
        self.namespaces.get(&NamespaceId(id)).filter(|row| !row.deleted).cloned()
    }

    fn begin_load(&mut self, rows: &mut Rows, begin: &Begin) -> Result<Load, Error> {
        let load = begin.load.clone().unwrap_or_default();
        let (name, mode) = (load.hidden_name(), Mode::Strong.into());
        // The delayed command of a load that has ended must not supersede the next.
        if self.by_name.contains_key(&name) {
            return Err(superseded());
        }
        match self.loads.get(&load.target).cloned() {
            Some(earlier) if earlier.is_unfinished() => drop(self.fail_load(rows, earlier, "")),
            // Its namespace has another name now, so a row must stand for its id. Its client may still ask for the outcome.
            Some(it) if it.phase() == Phase::Published => {
                self.put_load(rows, Load { target: it.hidden_name(), settings: None, ..it });
            }
            _ => {}
        }
        let create =
            CreateNamespaceCommand { name, mode, ..begin.create.clone().unwrap_or_default() };
        let (hidden, created) = self.create_any_namespace(&create)?;
        rows.extend(created);
        let (namespace, add) = (create.name, begin.libraries.clone());
        rows.extend(self.change_libraries(&ChangeLibraries {
            namespace,
            add,
            ..Default::default()
        })?);
        let load = Load { hidden_id: hidden.id, ..load };
        self.published_row(&load).map(|_| load)
    }

    /// The hidden namespace with its final name and settings. Its `target` is the mode that it is to get.
    fn published_row(&self, load: &Load) -> Result<NamespaceRow, Error> {
        let (hidden, old) =
            (self.live(load.hidden_id).ok_or_else(superseded)?, self.namespace(&load.target));
        let settings =
            load.settings.as_ref().or(old).ok_or_else(|| super::not_found(&load.target))?;
        let mut row = NamespaceRow {
            name: load.target.clone(),
            target: match load.phase() {
                Phase::Publishing if load.settings.is_none() => load.old_mode,
                _ => settings.mode,
            },
            policies: settings.policies.clone(),
            quota: settings.quota,
            keyspace_events: settings.keyspace_events,
            from_default: settings.from_default,
            generation: hidden.generation + 1,
            ..hidden
        };
        if old.is_some_and(NamespaceRow::is_protected) {
            row.policies.get_or_insert_default().protect = Some(true);
            self.check_policies(&row)?;
        }
        if load.settings.is_some() {
            self.check_unreplicated(row.policies.as_ref(), row.replicas)?;
        }
        Ok(row)
    }

    fn start_publishing(&mut self, rows: &mut Rows, mut load: Load) -> Result<Load, Error> {
        self.published_row(&load)?;
        if let Some(old) = self.namespace(&load.target).cloned() {
            if is_switching(&old) {
                return Err(in_progress(&old));
            }
            (load.old_id, load.old_mode) = (old.id, old.mode);
            if old.mode() == Mode::Eventual {
                rows.extend(self.begin(old, Mode::Strong.into(), BTreeSet::new()).1);
            }
        }
        if self.by_name.contains_key(&load.kept_as) {
            load.kept_as += &format!("-{}", load.old_id);
        }
        Ok(Load { phase: Phase::Publishing.into(), ..load })
    }

    fn publish(
        &mut self,
        rows: &mut Rows,
        mut load: Load,
        publish: Publish,
    ) -> Result<Load, Error> {
        let refused = |text: &str| Err(super::members::refused(text.to_owned()));
        let new = NamespaceRow { first_epoch: publish.epoch, ..self.published_row(&load)? };
        let last = self.by_name.get(&load.target).map(|id| self.namespaces[id].clone());
        let old = last.clone().filter(|row| !row.deleted);
        let has_ended = |it: &NamespaceRow| (1..publish.epoch).contains(&it.last_epoch);
        if old.as_ref().map_or(0, |row| row.id) != load.old_id
            || last.is_some_and(|row| row.deleted && !has_ended(&row))
        {
            return refused("the namespace was created or deleted meanwhile");
        }
        if is_switching(&self.namespaces[&NamespaceId(new.id)])
            || old.as_ref().is_some_and(is_switching)
        {
            return refused("the namespace is being switched");
        }
        if publish.keeps_old {
            self.check_unprotected(&load.target)
                .or_else(|it| if load.replace { Err(it) } else { Ok(()) })?;
            if self.namespace(&load.kept_as).is_some() {
                return refused("the name for the old namespace is in use");
            }
        } else {
            load.kept_as.clear();
        }
        if load.settings.is_none() {
            let libraries = self.libraries_of(&load.target).to_vec();
            self.put_libraries(rows, new.id, libraries);
        }
        if publish.keeps_old {
            // To an export that follows it, the old data is gone as in a flush.
            rows.extend(self.note_flush(&load.target));
        }
        self.by_name.remove(&load.target);
        self.by_name.remove(&load.hidden_name());
        match old {
            Some(old) if publish.keeps_old => {
                self.reopen(
                    rows,
                    NamespaceRow { name: load.kept_as.clone(), votes: Vec::new(), ..old },
                    &load,
                );
            }
            // Under another name, its deletion concerns nothing that goes by the target's.
            Some(old) => {
                let (name, generation) = (load.hidden_name(), old.generation + 1);
                let old =
                    NamespaceRow { name, generation, deleted: true, votes: Vec::new(), ..old };
                self.put_namespace(rows, old);
            }
            None => {}
        }
        let (mode, new) = (new.target, NamespaceRow { target: new.mode, ..new });
        self.put_namespace(rows, new.clone());
        if mode != new.mode {
            rows.extend(self.begin(new, mode, BTreeSet::new()).1);
        }
        Ok(Load { phase: Phase::Published.into(), ..load })
    }

    fn fail_load(&mut self, rows: &mut Rows, load: Load, why: &str) -> Load {
        if let Some(hidden) = self.live(load.hidden_id) {
            self.put_namespace(rows, NamespaceRow { deleted: true, ..hidden });
        }
        if let Some(old) = self.live(load.old_id) {
            self.reopen(rows, old, &load);
        }
        Load { phase: Phase::Failed.into(), failure: why.to_owned(), ..load }
    }

    /// The survivors of a recovery may have only a part of a hidden namespace.
    pub(super) fn fail_unfinished_loads(&mut self, rows: &mut Rows) {
        for load in Vec::from_iter(self.loads.values().filter(|it| it.is_unfinished()).cloned()) {
            let failed = self.fail_load(rows, load, "the cluster was recovered");
            self.put_load(rows, failed);
        }
    }

    /// Opens the old namespace again, in the mode that it had.
    fn reopen(&mut self, rows: &mut Rows, old: NamespaceRow, load: &Load) {
        let old = NamespaceRow { generation: old.generation + 1, ..old };
        self.put_namespace(rows, old.clone());
        if old.target != load.old_mode {
            let (_, switched) = match is_switching(&old) {
                true => self.cancel(old),
                false => self.begin(old, load.old_mode, BTreeSet::new()),
            };
            rows.extend(switched);
        }
    }

    /// A recovery can leave the tables behind the regions that a load has closed.
    pub(crate) fn reopen_namespace(&mut self, command: &ReopenNamespace) -> Rows {
        let (mut rows, generation) = (Rows::new(), command.generation);
        let root = self
            .row(NamespaceId(command.namespace_id))
            .and_then(|it| self.live(shards::root_id(it)));
        if let Some(root) =
            root.filter(|it| it.generation < generation && !self.is_publishing(it.id))
        {
            self.put_namespace(&mut rows, NamespaceRow { generation, ..root });
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::{BootstrapConfig, Member, RecoverCluster, RegionDescriptor};

    fn change(tables: &mut MetaState, id: u64, change: Change) {
        tables
            .change_load(&ChangeLoad { target: "app".to_owned(), id, change: Some(change) })
            .unwrap();
    }

    fn begin(tables: &mut MetaState, id: u64) {
        let load = Some(Load { target: "app".to_owned(), id, replace: true, ..Load::default() });
        change(tables, id, Change::Begin(Begin { load, ..Begin::default() }));
    }

    /// Load 7 is being published. Also returns the id of its target.
    fn publishing() -> (MetaState, u32) {
        let mut tables = MetaState::default();
        tables.init_cluster(&BootstrapConfig {
            members: vec![Member { store_id: 1, ..Member::default() }],
            regions: [1, 2].map(|id| RegionDescriptor { id, ..RegionDescriptor::default() }).into(),
            wire_version: rdb_proto::WIRE_VERSION,
            ..Default::default()
        });
        let (name, mode) = ("app".to_owned(), Mode::Strong.into());
        let create = CreateNamespaceCommand { name, mode, ..Default::default() };
        let old_id = tables.create_namespace(&create).unwrap().0.id;
        begin(&mut tables, 7);
        change(&mut tables, 7, Change::StartPublishing("kept".to_owned()));
        (tables, old_id)
    }

    #[test]
    fn a_published_load_keeps_its_outcome_when_the_next_begins() {
        let (mut tables, _) = publishing();
        change(&mut tables, 7, Change::Publish(Publish { epoch: 3, keeps_old: true }));
        for id in [8, 7] {
            begin(&mut tables, id);
        }
        let [first, second] = [7, 8].map(|id| tables.load_of("app", id).unwrap());
        assert_eq!(
            (first.phase(), &*first.kept_as, second.phase()),
            (Phase::Published, "kept", Phase::Loading)
        );
    }

    #[test]
    fn a_recovery_publishes_no_load() {
        let ((mut tables, old_id), target) = (publishing(), "app".to_owned());
        assert!(tables.is_publishing(old_id));
        tables.recover(&RecoverCluster { survivor: 1, ..RecoverCluster::default() }).unwrap();
        assert_eq!(tables.loads[&target].phase(), Phase::Failed);
        assert_eq!(tables.namespace(&target).map(|it| (it.id, it.generation)), Some((old_id, 1)));
    }
}
