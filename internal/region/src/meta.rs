//! The meta region's tables (namespaces, stores, tokens, region map) and the commands that change them.
//!
//! Mode commands are in [`modes`], membership commands in [`members`], and token commands in [`auth`]. Namespaces, their policies
//! and the map of regions have their own modules too. The rows are ordinary records of namespace 0, so snapshots, digests and reads need
//! no special cases.
//!
//! # Invariants
//!
//! - Namespace ids are never reused.
//! - A name refers to at most one live namespace.
//! - Initialisation is idempotent.

mod archives;
pub mod auth;
pub mod databases;
pub(crate) mod invariants;
mod libraries;
pub mod loads;
pub mod map;
pub mod members;
mod merges;
mod migrations;
pub mod modes;
mod namespaces;
pub mod placement;
mod policies;
mod primary;
pub(crate) mod recovery;
pub mod shards;
pub mod spread;
pub mod zones;

pub use namespaces::check_sharding;
pub use policies::updated_policies;

use bytes::Bytes;
use prost::Message;
use rdb_proto::archives::Archive;
use rdb_proto::migrations::Migration;
use rdb_proto::{convert, raft};
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::{
    Atomics, GlobalKey, Mode, NamespaceId, NamespaceName, Reason, Record, RegionId, StoreId,
};
use std::collections::BTreeMap;
use std::sync::Arc;

const CLUSTER: &[u8] = b"cluster";
const NAMESPACE: &[u8] = b"namespace/";
const STORE: &[u8] = b"store/";

/// The decoded tables of the meta region.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MetaState {
    /// `None` until the cluster was initialised.
    pub cluster: Option<raft::ClusterRow>,
    /// Namespaces by id, including deleted ones.
    pub namespaces: BTreeMap<NamespaceId, raft::NamespaceRow>,
    /// Namespace ids by name, including deleted ones.
    pub by_name: BTreeMap<String, NamespaceId>,
    /// The further shards of sharded namespaces.
    pub shards: Arc<shards::Shards>,
    /// The members, including those that are joining or leaving.
    pub stores: BTreeMap<StoreId, raft::StoreRow>,
    /// Former members.
    pub removed: BTreeMap<StoreId, raft::StoreRow>,
    /// The map of regions.
    pub plans: BTreeMap<RegionId, raft::RegionPlan>,
    /// The libraries of Redis functions, for the namespaces that have any.
    pub libraries: BTreeMap<NamespaceId, Arc<[raft::Library]>>,
    /// The imports and exports of Redis databases, by id.
    pub migrations: Arc<BTreeMap<u64, Migration>>,
    /// The progress of continuous backups, by location and namespace.
    pub archives: Arc<BTreeMap<(String, String), Archive>>,
    /// The last load of each name.
    pub loads: Arc<BTreeMap<String, raft::Load>>,
    /// The tokens.
    pub auth: Arc<auth::AuthState>,
}

/// Rows to write, by user key in namespace 0.
pub type Rows = Vec<(Bytes, Bytes)>;

/// Whether an entry of [`Rows`] deletes its row.
pub(crate) fn deletes(key: &[u8], value: &[u8]) -> bool {
    value.is_empty()
        && [placement::PLAN, NAMESPACE, libraries::ROW, migrations::ROW, archives::ROW]
            .iter()
            .any(|it| key.starts_with(it))
}

fn namespace_key(id: u32) -> Bytes {
    [NAMESPACE, &id.to_be_bytes()].concat().into()
}

/// The settings that decide which writes a namespace accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteRules {
    /// The consistency mode.
    pub mode: Mode,
    /// The policy for conditions, increments and transactions while the mode is eventual.
    pub atomics: Atomics,
}

impl MetaState {
    /// Loads the tables from their rows.
    pub fn load(view: &dyn View) -> Result<MetaState, StorageError> {
        let mut state = MetaState::default();
        let range = KeyRange {
            start: GlobalKey::namespace_start(NamespaceId::META),
            end: GlobalKey::namespace_end(NamespaceId::META),
        };
        for item in view.scan(Family::Data, &range, false) {
            let (key, value) = item?;
            let corrupt_row =
                |why: String| StorageError::corruption(format!("meta row {key:?}"), why);
            let global = GlobalKey::from_bytes(key.clone())
                .ok_or_else(|| corrupt_row("its key is too short".into()))?;
            let record = Record::decode(value).map_err(|error| corrupt_row(error.to_string()))?;
            state
                .read_row(&global.user_key(), record.value)
                .map_err(|error| corrupt_row(error.to_string()))?;
        }
        Ok(state)
    }

    fn read_row(&mut self, key: &[u8], value: Bytes) -> Result<(), prost::DecodeError> {
        if key == CLUSTER {
            self.cluster = Some(raft::ClusterRow::decode(value)?);
        } else if key.starts_with(NAMESPACE) {
            self.insert_namespace(raft::NamespaceRow::decode(value)?);
        } else if key.starts_with(placement::PLAN) {
            let plan = raft::RegionPlan::decode(value)?;
            self.plans.insert(RegionId(plan.id), plan);
        } else if key.starts_with(libraries::ROW) {
            let row = raft::LibrariesRow::decode(value)?;
            self.libraries.insert(NamespaceId(row.namespace_id), row.libraries.into());
        } else if key.starts_with(migrations::ROW) {
            let row = Migration::decode(value)?;
            Arc::make_mut(&mut self.migrations).insert(row.id, row);
        } else if key.starts_with(archives::ROW) {
            self.insert_archive(Archive::decode(value)?);
        } else if key.starts_with(loads::ROW) {
            let row = raft::Load::decode(value)?;
            Arc::make_mut(&mut self.loads).insert(row.target.clone(), row);
        } else if key == auth::AUTH {
            Arc::make_mut(&mut self.auth).row = raft::AuthRow::decode(value)?;
        } else if key.starts_with(auth::TOKEN) {
            Arc::make_mut(&mut self.auth).insert(raft::TokenRow::decode(value)?);
        } else if key.starts_with(STORE) {
            let row = raft::StoreRow::decode(value)?;
            if let Some(id) =
                row.member.as_ref().and_then(|member| StoreId::new(u64::from(member.store_id)))
            {
                self.insert_store(id, row);
            }
        }
        Ok(())
    }

    /// Looks up a live namespace by name.
    pub fn namespace(&self, name: &str) -> Option<&raft::NamespaceRow> {
        let row = self.by_name.get(name).and_then(|id| self.namespaces.get(id));
        row.filter(|row| !row.deleted)
    }

    fn put_namespace(&mut self, rows: &mut Rows, row: raft::NamespaceRow) {
        rows.push((namespace_key(row.id), row.encode_to_vec().into()));
        if row.deleted {
            self.put_libraries(rows, row.id, Vec::new());
            if shards::root_id(&row) == row.id {
                self.remove_migrations(rows, |it| it.namespace == row.name);
            }
        }
        if row.shard.as_ref().is_some_and(|shard| shard.root_id == row.id) {
            self.update_shards(rows, &row);
        }
        self.insert_namespace(row);
    }

    fn insert_namespace(&mut self, row: raft::NamespaceRow) {
        if shards::root_id(&row) != row.id {
            return Arc::make_mut(&mut self.shards).insert(row);
        }
        // A namespace that a load has published can have a lower id than a deleted one of its name.
        if !row.deleted || self.namespace(&row.name).is_none_or(|live| live.id == row.id) {
            self.by_name.insert(row.name.clone(), NamespaceId(row.id));
        }
        self.namespaces.insert(NamespaceId(row.id), row);
    }

    fn put_store(&mut self, rows: &mut Rows, id: StoreId, row: raft::StoreRow) {
        let key = [STORE, &id.get().to_be_bytes()].concat();
        rows.push((key.into(), row.encode_to_vec().into()));
        self.insert_store(id, row);
    }

    fn insert_store(&mut self, id: StoreId, row: raft::StoreRow) {
        if row.state() == raft::MemberState::Removed {
            self.stores.remove(&id);
            self.removed.insert(id, row);
        } else {
            self.stores.insert(id, row);
        }
    }

    fn put_cluster(&mut self, rows: &mut Rows, row: raft::ClusterRow) {
        rows.push((Bytes::from_static(CLUSTER), row.encode_to_vec().into()));
        self.cluster = Some(row);
    }

    /// Writes the initial stores, regions, `default` and declared namespaces. Does nothing if the cluster is already
    /// initialised.
    pub fn init_cluster(&mut self, bootstrap: &raft::BootstrapConfig) -> Rows {
        let mut rows = Rows::new();
        if self.cluster.is_some() {
            return rows;
        }
        for member in &bootstrap.members {
            if let Some(id) = StoreId::new(u64::from(member.store_id)) {
                let (member, wire_minor) = (Some(member.clone()), bootstrap.wire_minor);
                let row = raft::StoreRow { member, wire_minor, ..Default::default() };
                self.put_store(&mut rows, id, row);
            }
        }
        let default_mode = convert::mode(bootstrap.default_mode).unwrap_or_default();
        let mut next = NamespaceId::DEFAULT.0;
        let mut add =
            |state: &mut Self, rows: &mut Rows, name: &str, mode: Mode, policies, from_default| {
                let mode = convert::mode_to_wire(mode);
                let row = raft::NamespaceRow {
                    id: next,
                    name: name.to_owned(),
                    mode,
                    target: mode,
                    policies,
                    from_default,
                    keyspace_events: bootstrap
                        .namespaces
                        .iter()
                        .find(|it| it.name == name)
                        .map_or(0, |it| it.keyspace_events),
                    ..raft::NamespaceRow::default()
                };
                next += 1;
                state.put_namespace(rows, row);
            };
        let declared_default =
            bootstrap.namespaces.iter().find(|declared| declared.name == NamespaceName::DEFAULT);
        match declared_default {
            Some(declared) => {
                let mode = convert::mode(declared.mode).unwrap_or(default_mode);
                add(
                    self,
                    &mut rows,
                    NamespaceName::DEFAULT,
                    mode,
                    declared.policies.clone(),
                    false,
                );
            }
            None => add(self, &mut rows, NamespaceName::DEFAULT, default_mode, None, true),
        }
        for declared in
            bootstrap.namespaces.iter().filter(|declared| declared.name != NamespaceName::DEFAULT)
        {
            let mode = convert::mode(declared.mode).unwrap_or(default_mode);
            add(self, &mut rows, &declared.name, mode, declared.policies.clone(), false);
        }
        let row = raft::ClusterRow {
            cluster_id: bootstrap.cluster_id.clone(),
            next_namespace_id: next,
            regions: bootstrap.regions.clone(),
            default_mode: bootstrap.default_mode,
            last_backup_ms: 0,
            numbered_databases: bootstrap.numbered_databases,
            databases: bootstrap.databases.clone(),
            placement: None,
            redis_primary: None,
            slot_owners: None,
            preferred_zones: Vec::new(),
        };
        self.put_cluster(&mut rows, row);
        if !crate::legacy::starts_without_map(bootstrap) {
            let (all, most) = (self.voters(), map::MAX_VOTERS_OF_ALL);
            let voters = spread::fill(self, Default::default(), &all, most, |store| store);
            self.plan_first_regions(&mut rows, &voters);
        }
        rows
    }

    /// Records the time of a complete backup, unless a later one is known.
    pub(crate) fn confirm_backup(&mut self, created_at_ms: u64) -> Rows {
        let mut rows = Rows::new();
        if let Some(mut cluster) = self.cluster.clone() {
            cluster.last_backup_ms = cluster.last_backup_ms.max(created_at_ms);
            self.put_cluster(&mut rows, cluster);
        }
        rows
    }

    /// Records a store's address and declared namespaces. Its UUID never changes, so another data directory under the
    /// same id is rejected. After the first registration, a changed declaration is a vote.
    pub fn register_store(&mut self, command: &raft::RegisterStore) -> Result<Rows, Error> {
        let member = command.member.clone().unwrap_or_default();
        let id = StoreId::new(u64::from(member.store_id)).ok_or_else(|| {
            Error::invalid("store_id", format!("{} is not a store id", member.store_id))
        })?;
        let before = self.stores.get(&id).cloned().unwrap_or_default();
        let Some(known) = &before.member else {
            return Err(Error::new(
                Reason::Refused,
                format!("store {id} is not a member of this cluster"),
            ));
        };
        if known.store_uuid != member.store_uuid {
            return Err(Error::new(
                Reason::Refused,
                format!(
                    "store {id} is registered with another data directory ({}); this one ({}) is new or was wiped",
                    known.store_uuid, member.store_uuid
                ),
            ));
        }
        let row = raft::StoreRow {
            member: Some(member),
            declared: command.declared.clone(),
            wire_minor: command.wire_minor,
            version: command.version.clone(),
            http_address: command.http_address.clone(),
            zone: command.zone.clone(),
            registered: true,
            ..before.clone()
        };
        let mut rows = Rows::new();
        if before != row {
            self.put_store(&mut rows, id, row);
        }
        if before.registered {
            self.count_votes(&mut rows, id, &before.declared, &command.declared);
        }
        self.migrate(&mut rows, command);
        Ok(rows)
    }
}

/// The error for tables that are not initialised yet.
pub fn not_initialised() -> Error {
    Error::new(Reason::NotReady, "the cluster is still being initialised; try again")
        .outcome(Outcome::NotApplied)
}

/// The error for an unknown namespace.
pub fn not_found(name: &str) -> Error {
    Error::new(
        Reason::NamespaceNotFound,
        format!("there is no namespace {name:?}; create it with `flaredb ns create {name}`"),
    )
    .with("namespace", name)
    .outcome(Outcome::NotApplied)
}

#[cfg(test)]
mod tests;
