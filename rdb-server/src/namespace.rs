//! Resolves namespace names in the local replica of the meta region, creates namespaces on first write, and
//! installs them in their regions.
//!
//! Invariant: a name is reported as unknown only after a linearizable read of the meta region.

mod installing;
mod settings;

use crate::config::Config;
use crate::peer::desired_state::DesiredMode;
use crate::peer_manager::PeerManager;
use crate::region::{Region, Regions};
use rdb_proto::convert;
use rdb_proto::policies::Bounds;
use rdb_proto::raft::{
    self, CreateNamespaceCommand, MemberState, NamespaceRow, command, command_outcome,
};
use rdb_region::meta::modes::is_rolling_back;
use rdb_region::meta::{self, MetaState, WriteRules};
use rdb_runtime::disk_space::Level;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Atomics, Mode, NamespaceId, NamespaceName, Policies, Reason, RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The namespace that a write names.
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one, and is not stored"
)]
pub(crate) enum Lookup {
    Found(NamespaceRow),
    /// The namespace has never existed. A write that stores a value would create it with these rules.
    Absent(WriteRules),
}

/// Finds, creates and installs namespaces.
#[derive(Clone)]
pub struct Namespaces {
    regions: Regions,
}

impl Namespaces {
    /// Creates the resolver over this store's peers.
    pub fn new(manager: Arc<PeerManager>) -> Namespaces {
        Namespaces { regions: Regions::new(manager) }
    }

    fn meta_region(&self) -> Result<Region, Error> {
        let meta = self.regions.get(RegionId::META);
        meta.ok_or_else(|| Error::joining().outcome(Outcome::NotApplied))
    }

    /// Looks a namespace up in the local metadata. If a region has already dropped it, the metadata is stale and the
    /// result is `None`.
    fn local_row(&self, name: &NamespaceName) -> Option<NamespaceRow> {
        let tables = self.tables();
        let row = tables.namespace(name.as_str())?;
        (!self.regions.has_dropped(row)).then(|| row.clone())
    }

    /// The cluster metadata as applied on this store.
    pub fn tables(&self) -> Arc<MetaState> {
        self.regions.tables()
    }

    /// Whether this store is being removed, or has been.
    pub(crate) fn is_store_leaving(&self) -> bool {
        matches!(self.own_state(), Some(MemberState::Leaving | MemberState::Removed))
    }

    fn own_state(&self) -> Option<MemberState> {
        let (tables, me) = (self.tables(), self.regions.context().me);
        tables.stores.get(&me).or_else(|| tables.removed.get(&me)).map(raft::StoreRow::state)
    }

    /// Fails while this store is joining, and once it is leaving or must stop.
    ///
    /// A store that was never `UP` has therefore accepted no writes, and can be removed without a fence.
    pub(crate) fn check_serving(&self) -> Result<(), Error> {
        let me = self.regions.context().me;
        match self.own_state() {
            None | Some(MemberState::Up) => self.regions.context().cluster.check_serving(),
            Some(MemberState::Joining) => Err(Error::joining().outcome(Outcome::NotApplied)),
            Some(MemberState::Leaving | MemberState::Removed) => Err(Error::leaving(me)),
        }
    }

    /// The names and policies of all namespaces, from the local metadata.
    pub fn policies(&self) -> BTreeMap<NamespaceId, (String, Policies, Bounds)> {
        let tables = self.tables();
        tables
            .rows()
            .filter(|row| !row.deleted)
            .filter_map(|row| {
                let policies = convert::policies(row.policies.as_ref()).ok()?;
                Some((NamespaceId(row.id), (row.name.clone(), policies, row.bounds())))
            })
            .collect()
    }

    /// The desired mode of every namespace, from the local metadata.
    pub fn desired_state(&self) -> BTreeMap<NamespaceId, DesiredMode> {
        let tables = self.tables();
        tables
            .rows()
            .filter(|row| !row.deleted)
            .filter_map(|row| {
                let missing = row.accept_missing.iter();
                let desired = DesiredMode {
                    target: convert::mode(row.target)?,
                    attempt: row.attempt,
                    accept_missing: missing.filter_map(|id| StoreId::new(u64::from(*id))).collect(),
                };
                Some((NamespaceId(row.id), desired))
            })
            .collect()
    }

    /// The applied index of the metadata, for [`Namespaces::changed`].
    pub fn applied_index(&self) -> u64 {
        self.regions.get(RegionId::META).map_or(0, |meta| meta.applied_index())
    }

    /// Waits until the metadata is applied past index `seen_index`, for at most `limit`.
    pub async fn changed(&self, seen_index: u64, limit: Duration) {
        let Some(meta) = self.regions.get(RegionId::META) else {
            return tokio::time::sleep(limit).await;
        };
        tokio::select! {
            biased;
            () = meta.wait_applied(seen_index + 1) => {}
            () = tokio::time::sleep(limit) => {}
        }
    }

    /// Waits until the local metadata includes everything committed, and returns it.
    pub(crate) async fn refresh(&self, deadline: Instant) -> Result<Arc<MetaState>, Error> {
        self.meta_region()?.barrier(deadline).await?;
        Ok(self.tables())
    }

    /// Like [`Namespaces::refresh`], but falls back to the local metadata, so that diagnostics keep working.
    ///
    /// # Errors
    /// The refresh failed, and this store has no metadata yet.
    pub(crate) async fn refresh_or_local(
        &self,
        deadline: Instant,
    ) -> Result<Arc<MetaState>, Error> {
        match self.refresh(deadline).await {
            Ok(tables) => Ok(tables),
            Err(error) => {
                let local = self.tables();
                let is_initialised = local.cluster.is_some();
                is_initialised.then_some(local).ok_or(error)
            }
        }
    }

    /// Fails if a namespace is protected, according to current metadata. Call it before deleting all of its keys.
    ///
    /// An eventual namespace must stay writable without a quorum, so the local metadata then decides. That is safe because
    /// protecting such a namespace succeeds only once every store has applied the change. A crash can undo that, so the
    /// metadata must have been confirmed since the start.
    pub(crate) async fn check_unprotected(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        const EVENTUAL_TIMEOUT: Duration = Duration::from_millis(500);
        let (name, meta) = (Self::parse(name)?, self.meta_region()?);
        let is_local_enough = self.local_row(&name).is_some_and(|row| may_be_eventual(&row))
            && meta.staleness().is_some();
        let until = if is_local_enough {
            deadline.min(Instant::now() + EVENTUAL_TIMEOUT)
        } else {
            deadline
        };
        let refreshed = meta.barrier(until).await;
        self.tables().check_unprotected(name.as_str())?;
        refreshed
            .or_else(|error| if is_local_enough { Ok(()) } else { Err(write_not_applied(error)) })
    }

    /// Reports a flush to the namespace's exports and lost shards. The flush goes ahead even if this fails, as it must without a quorum.
    pub(crate) async fn note_flush(
        &self,
        name: &str,
        shards: rdb_types::ShardSet,
        deadline: Instant,
    ) {
        const TIMEOUT: Duration = Duration::from_secs(1);
        let tables = self.tables();
        let lost = tables.lost_shards(name).filter(|it| shards.contains(it.shard_number()));
        let shard_ids = Vec::from_iter(lost.map(|it| it.id));
        let has_lost = !shard_ids.is_empty();
        let commands = [
            tables.unaware_of_flush(name).next().map(|_| command::Kind::NoteFlush(name.to_owned())),
            has_lost
                .then_some(command::Kind::ForgetLoss(rdb_proto::raft::ForgetLoss { shard_ids })),
        ];
        let Ok(meta) = self.meta_region() else { return };
        for command in commands.into_iter().flatten() {
            let _ = meta.propose(command, deadline.min(Instant::now() + TIMEOUT)).await;
        }
    }

    fn parse(name: &str) -> Result<NamespaceName, Error> {
        NamespaceName::of_request(name).map_err(|error| {
            Error::invalid("namespace", error.to_string())
                .with("limit", NamespaceName::MAX_BYTES)
                .outcome(Outcome::NotApplied)
        })
    }

    /// Finds the namespace of a read, or fails with `NAMESPACE_NOT_FOUND`.
    pub async fn find(&self, name: &str, deadline: Instant) -> Result<NamespaceRow, Error> {
        let name = Self::parse(name)?;
        if let Some(row) = self.local_row(&name) {
            return Ok(row);
        }
        let tables = Box::pin(self.refresh(deadline)).await?;
        if tables.cluster.is_none() {
            return Err(meta::not_initialised());
        }
        tables.namespace(name.as_str()).cloned().ok_or_else(|| meta::not_found(name.as_str()))
    }

    /// Finds the namespace of a stale read. Uses only the local metadata, so it works without a quorum.
    ///
    /// # Errors
    /// The namespace does not exist, or this store cannot know yet.
    pub(crate) fn find_local(&self, name: &str) -> Result<NamespaceRow, Error> {
        let name = Self::parse(name)?;
        if let Some(row) = self.local_row(&name) {
            return Ok(row);
        }
        // If the local metadata has not been confirmed since the start, the namespace may still exist.
        match self.meta_region()?.staleness() {
            Some(_) => Err(meta::not_found(name.as_str())),
            None => Err(Error::new(
                Reason::NotReady,
                format!("this store does not know yet whether namespace {name} exists; ask another store or try again"),
            )
            .with("namespace", &name)),
        }
    }

    /// The namespace of a write. An unknown one is created only if `stores_value` holds for
    /// the rules that it would get.
    pub(crate) async fn find_or_create(
        &self,
        name: &str,
        stores_value: impl Fn(WriteRules) -> bool,
        deadline: Instant,
    ) -> Result<Lookup, Error> {
        let parsed = Self::parse(name)?;
        if let Some(row) = self.local_row(&parsed) {
            return Ok(Lookup::Found(row));
        }
        // `default` is created with the cluster.
        if parsed.as_str() == NamespaceName::DEFAULT
            || !self.regions.context().config.load().consistency.auto_create
        {
            return self.find(name, deadline).await.map(Lookup::Found);
        }
        // The namespace may exist: the local metadata can lag, or be missing while this store starts.
        let tables = self.refresh(deadline).await.map_err(write_not_applied)?;
        tables.cluster.as_ref().ok_or_else(meta::not_initialised)?;
        if let Some(row) = tables.namespace(name) {
            return Ok(Lookup::Found(row.clone()));
        }
        let stores_in = |mode| stores_value(WriteRules { mode, atomics: Atomics::Reject });
        if !(stores_in(Mode::Strong) && stores_in(Mode::Eventual)) {
            let was_deleted = tables.namespaces.values().any(|row| row.name == name);
            if was_deleted {
                return Err(meta::not_found(name));
            }
            let rules = tables.rules_of_new(name);
            if !stores_value(rules) {
                return Ok(Lookup::Absent(rules));
            }
        }
        self.create(
            CreateNamespaceCommand {
                name: parsed.as_str().to_owned(),
                from_default: true,
                ..Default::default()
            },
            deadline,
        )
        .await
        .map(Lookup::Found)
        .map_err(|error| auto_create_error(parsed.as_str(), error))
    }

    /// Proposes a change to the namespace table and waits for it to apply locally, so that the caller's next write sees
    /// it.
    async fn change(&self, kind: command::Kind, deadline: Instant) -> Result<NamespaceRow, Error> {
        let region = self.meta_region()?;
        let outcome = region.command(kind, deadline).await?;
        // The leader has applied the change, but this store may lag. The change has succeeded even if this store cannot
        // catch up now.
        let _ = region.barrier(deadline).await;
        match outcome {
            command_outcome::Outcome::Namespace(row) => Ok(row),
            command_outcome::Outcome::Error(error) => Err(Error::from_wire(error)),
            _ => Err(Error::new(Reason::NotReady, "unexpected response from the meta region")
                .outcome(Outcome::Unknown)),
        }
    }

    /// Changes the map of regions. The change is in the local metadata when this returns.
    ///
    /// # Errors
    /// The change is impossible, or the meta region has no quorum.
    pub async fn change_placement(
        &self,
        change: raft::change_placement::Change,
        deadline: Instant,
    ) -> Result<(), Error> {
        let kind = command::Kind::ChangePlacement(raft::ChangePlacement { change: Some(change) });
        self.meta_region()?.propose(kind, deadline).await
    }

    /// Records the preferred zones. They are in the local metadata when this returns.
    pub async fn prefer_zones(&self, zones: Vec<String>, deadline: Instant) -> Result<(), Error> {
        let kind = command::Kind::PreferZones(raft::PreferZones { zones });
        self.meta_region()?.propose(kind, deadline).await
    }

    /// Records a namespace's target mode. Its regions then switch on their own, even if the caller fails.
    ///
    /// # Errors
    /// There is no such namespace, the switch is not allowed now, or the meta region has no quorum.
    pub async fn set_target(
        &self,
        set: raft::SetTarget,
        deadline: Instant,
    ) -> Result<NamespaceRow, Error> {
        let (mode, cancel) = (set.mode, set.cancel);
        let kind = command::Kind::SetTarget(set);
        let row = self.change(kind, deadline).await.map_err(add_switch_hint)?;
        tracing::info!(
            namespace = %row.name,
            asked = convert::mode(mode).map_or("none", Mode::as_str),
            cancel,
            mode = convert::mode(row.mode).map_or("none", Mode::as_str),
            target = convert::mode(row.target).map_or("none", Mode::as_str),
            attempt = row.attempt,
            "mode switch requested"
        );
        Ok(row)
    }

    /// Records that a switch attempt has ended.
    ///
    /// # Errors
    /// The meta region has no quorum.
    pub async fn settle(
        &self,
        settle: raft::SettleTarget,
        deadline: Instant,
    ) -> Result<NamespaceRow, Error> {
        self.change(command::Kind::SettleTarget(settle), deadline).await
    }

    /// Creates a namespace and installs it in its regions. If the request has no mode, unset settings come from the
    /// declaration that all stores share.
    pub async fn create(
        &self,
        mut create: CreateNamespaceCommand,
        deadline: Instant,
    ) -> Result<NamespaceRow, Error> {
        if convert::mode(create.mode).is_none()
            && let Some((mode, policies)) = self.tables().declared_by_all(&create.name)
        {
            create.mode = mode;
            let requested = convert::policies(create.policies.as_ref());
            if requested.is_ok_and(|requested| requested == Policies::default()) {
                let given = std::mem::replace(&mut create.policies, policies).unwrap_or_default();
                if !given.atomics.is_empty() {
                    create.policies.get_or_insert_default().atomics = given.atomics;
                }
                if !given.reads.is_empty() {
                    create.policies.get_or_insert_default().reads = given.reads;
                }
                if given.max_staleness_ms.is_some() {
                    create.policies.get_or_insert_default().max_staleness_ms =
                        given.max_staleness_ms;
                }
                if given.max_unreplicated_ms.is_some() {
                    create.policies.get_or_insert_default().max_unreplicated_ms =
                        given.max_unreplicated_ms;
                }
                if given.protect.is_some() {
                    create.policies.get_or_insert_default().protect = given.protect;
                }
            }
        }
        create.avoid = self.unfit_stores();
        let row = self
            .change(command::Kind::CreateNamespace(create), deadline)
            .await
            .map_err(add_creation_hint)?;
        tracing::info!(namespace = %row.name, id = row.id, mode = convert::mode(row.mode).map_or("none", Mode::as_str), from_default = row.from_default, "namespace created or already present");
        self.install(&row, deadline).await;
        Ok(row)
    }

    /// The stores that should not get a new region: silent ones, and those whose disk is slow or short of space.
    pub(crate) fn unfit_stores(&self) -> Vec<u32> {
        let (tables, context) = (self.tables(), self.regions.context());
        let has_bad_disk = |store| match store == context.me {
            true => {
                context.disk_levels.local() != Level::Normal
                    || context.disk_health.withdrawn().is_some()
            }
            false => {
                context.disk_levels.of(store) != Level::Normal
                    || context.leadership.is_withdrawn(store)
            }
        };
        let stores = tables.stores.keys();
        let unfit = stores.filter(|it| self.regions.is_silent(**it) || has_bad_disk(**it));
        unfit.map(|store| store.get().into()).collect()
    }

    /// Deletes a namespace. Its name no longer resolves once this returns. Its regions drop its data, immediately if
    /// they can.
    ///
    /// # Errors
    /// There is no such namespace, it cannot be deleted in its current state, or the meta region has no quorum.
    pub async fn delete(&self, name: &str, deadline: Instant) -> Result<(), Error> {
        let name = Self::parse(name)?.as_str().to_owned();
        let tables = self.refresh(deadline).await;
        let tables = tables.map_err(|error| error.outcome(Outcome::NotApplied))?;
        let target_id = tables.namespace(&name).map(|row| NamespaceId(row.id));
        let deletable = tables
            .namespace(&name)
            .filter(|row| name != NamespaceName::DEFAULT && !row.is_protected());
        if let Some(row) = deletable.filter(|row| is_rolling_back(row)) {
            // The rollback may wait for a region that is lost, and apply rejects a deletion until it has ended. If the
            // deletion then fails, the regions still follow the row's target, and serve nothing until they have.
            let (namespace_id, attempt) = (row.id, row.attempt);
            let end = raft::SettleTarget { namespace_id, attempt, ..Default::default() };
            self.settle(end, deadline).await?;
        }
        let delete = command::Kind::DeleteNamespace(raft::DeleteNamespaceCommand { name });
        let row = match self.change(delete, deadline).await {
            Err(error) if error.is_unknown() => self
                .deleted_row(target_id, deadline)
                .await
                .ok_or_else(|| add_deletion_hint(error))?,
            result => result?,
        };
        tracing::info!(namespace = %row.name, id = row.id, mode = convert::mode(row.mode).map_or("none", Mode::as_str), "namespace deleted");
        if let Err(error) = self.await_deletion(&row, deadline).await {
            tracing::warn!(namespace = %row.name, %error, "some regions have not dropped a deleted namespace yet");
        }
        Ok(())
    }

    /// Returns the namespace's row if it is deleted. Resolves a deletion whose outcome is unknown.
    async fn deleted_row(
        &self,
        id: Option<NamespaceId>,
        deadline: Instant,
    ) -> Option<NamespaceRow> {
        let tables = self.refresh(deadline).await.ok()?;
        let row = tables.namespaces.get(&id?)?;
        row.deleted.then(|| row.clone())
    }
}

/// What a store's configuration says about the Redis databases.
pub(crate) fn declared_databases(config: &Config, store: StoreId) -> raft::DeclareDatabases {
    raft::DeclareDatabases {
        store_id: store.get().into(),
        mapped: config.resp.databases.clone(),
        has_numbered: config.resp.numbered_databases,
    }
}

/// The namespace of each Redis database. `None` until the store has the cluster's metadata.
pub(crate) fn databases(
    config: &Config,
    store: StoreId,
    tables: &MetaState,
) -> Option<BTreeMap<u32, String>> {
    let cluster = tables.with_declared(&declared_databases(config, store))?;
    Some(meta::databases::namespaces_of(&cluster))
}

/// Whether a namespace is eventual, or is switching.
pub(crate) fn may_be_eventual(row: &NamespaceRow) -> bool {
    [row.mode, row.target].contains(&convert::mode_to_wire(Mode::Eventual))
}

/// Explains an unknown outcome in terms of the creation. The meta region's error describes only a generic command.
fn add_creation_hint(mut error: Error) -> Error {
    if error.is_unknown() {
        error.message.push_str("; the namespace may have been created");
    }
    error
}

/// Like [`add_creation_hint`], for a deletion.
fn add_deletion_hint(mut error: Error) -> Error {
    if error.is_unknown() {
        error.message.push_str("; the namespace may have been deleted: `flaredb ns list` shows it");
    }
    error
}

/// Like [`add_creation_hint`], for a mode switch.
fn add_switch_hint(mut error: Error) -> Error {
    if error.is_unknown() {
        error.message.push_str(
            "; the switch may have been requested: `flaredb ns modes` shows it, and it is safe to retry",
        );
    }
    error
}

/// The error for a write whose namespace could not be created automatically. The write is not applied, even if the
/// outcome of the creation is unknown.
fn auto_create_error(name: &str, mut error: Error) -> Error {
    let why =
        if error.reason == Reason::NamespaceNotFound { ", because it was deleted" } else { "" };
    error.message =
        format!("could not create namespace {name:?} automatically{why}: {}", error.message);
    write_not_applied(error)
}

fn write_not_applied(mut error: Error) -> Error {
    error.message = format!("{}; {}", error.message, Outcome::NotApplied.clause("the write"));
    error.outcome(Outcome::NotApplied)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_auto_create_message_matches_its_outcome() {
        let refused = |outcome: Outcome| {
            let error = Error::new(Reason::NoQuorum, "region 1 has no quorum").outcome(outcome);
            auto_create_error("n", add_creation_hint(error))
        };
        for (error, created) in
            [(refused(Outcome::Unknown), true), (refused(Outcome::NotApplied), false)]
        {
            assert_eq!(error.released_metadata()["outcome"], "not_applied");
            let mentions = |part: &str| error.message.contains(part);
            assert!(mentions("; the write was not applied"), "{error}");
            assert!(!mentions("whether"), "{error}");
            assert_eq!(mentions("the namespace may have been created"), created, "{error}");
        }
    }
}
