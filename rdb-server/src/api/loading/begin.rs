//! Creates the hidden namespace of a load. It first rejects what would fail only once all the data is there.

use super::{LoadingService, invalid};
use crate::api::namespaces::policies_of;
use crate::namespace::may_be_eventual;
use crate::stores::Query;
use rdb_diagnostics::events::kind;
use rdb_proto::backup::{self, Begin, LoadResponse};
use rdb_proto::convert;
use rdb_proto::raft::change_load::{self, Change};
use rdb_proto::raft::load_step::Step;
use rdb_proto::raft::{CreateNamespaceCommand, Load, NamespaceRow};
use rdb_region::meta::loads::superseded;
use rdb_region::meta::members::refused;
use rdb_region::meta::{MetaState, check_sharding};
use rdb_runtime::error::{Error, Outcome};
use rdb_status::text::bytes;
use rdb_types::keyspace::Classes;
use rdb_types::{Reason, StoreId};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// A restored region's revision starts this far above the backup's. Revisions that the old cluster
/// issued after the backup then count as compacted, instead of naming unrelated changes.
const REVISION_GAP: u64 = 1_000_000_000;
/// No cluster reaches this revision. A higher one could overflow.
const MAX_REVISION: u64 = 1 << 62;

impl LoadingService {
    pub(super) async fn begin(
        &self,
        (target, id): (&str, u64),
        begin: Begin,
        deadline: Instant,
    ) -> Result<LoadResponse, Error> {
        let revision = begin.settings.as_ref().map(|it| it.revision);
        if revision > Some(MAX_REVISION) || rdb_proto::is_hidden_name(target) {
            return Err(invalid("begin", "the revision is too large, or the name is reserved"));
        }
        if begin.settings.is_none() {
            self.namespaces.find_or_create(target, |_| true, deadline).await?;
        }
        let has_data = self.target(target, deadline).await?.has_data;
        let tables = self.namespaces.tables();
        let old = tables.namespace(target);
        if has_data && !begin.replace {
            let error = Error::new(Reason::AlreadyExists, format!("namespace {target} holds data"));
            return Err(error.outcome(Outcome::NotApplied));
        } else if has_data {
            tables.check_unprotected(target)?;
        }
        old.map_or(Ok(()), |old| self.check_sealable(&tables, old))?;
        let load = Load {
            target: target.to_owned(),
            id,
            replace: begin.replace,
            settings: begin.settings.as_ref().map(settings_of).transpose()?,
            started_at_ms: self.router.unix_ms(),
            clock_lead_ms: self.router.clock_lead().0,
            has_lifetimes: begin.has_lifetimes,
            ..Load::default()
        };
        let create =
            CreateNamespaceCommand { avoid: self.namespaces.unfit_stores(), ..layout(&begin, old) };
        check_sharding(&create)?;
        let libraries = begin.settings.map(|it| it.libraries).unwrap_or_default();
        let command =
            change_load::Begin { load: Some(load.clone()), create: Some(create), libraries };
        self.change(&load, Change::Begin(command), deadline).await?;
        let tables = self.namespaces.tables();
        let hidden = tables.namespace(&load.hidden_name()).ok_or_else(superseded)?;
        if has_data && let Err(error) = self.check_space(&tables, hidden, begin.bytes).await {
            self.fail(&load, error.message.clone(), deadline).await?;
            return Err(error);
        }
        let step = Step::Begin(revision.map_or(0, |it| it + REVISION_GAP));
        self.at_each_shard(hidden, id, Some(step), deadline).await?;
        self.record(&load, kind::RESTORE_STARTED, "has started");
        Ok(LoadResponse { hidden_namespace: hidden.name.clone(), ..Default::default() })
    }

    fn check_sealable(&self, tables: &MetaState, old: &NamespaceRow) -> Result<(), Error> {
        let (name, holders) = (&old.name, crate::api::namespaces::holders(tables, old));
        match holders.into_iter().find(|it| may_be_eventual(old) && self.regions.is_silent(*it)) {
            None => Ok(()),
            Some(store) => Err(refused(format!(
                "store {store} does not respond, and may have writes of the eventual namespace {name}: start it, or give those up with `flaredb ns set-mode {name} strong --accept-missing {store}`"
            ))),
        }
    }

    /// Shards are taken to be of equal size.
    async fn check_space(
        &self,
        tables: &MetaState,
        hidden: &NamespaceRow,
        total: u64,
    ) -> Result<(), Error> {
        let (regions, mut needed) = (tables.regions_of(hidden), BTreeMap::<StoreId, u64>::new());
        for store in regions.iter().flat_map(|it| tables.holders(*it)) {
            *needed.entry(store).or_default() += total / regions.len() as u64;
        }
        for (store, status) in self.stores.query(needed.keys().copied(), &Query::brief()).await {
            let disk = status.ok().and_then(|it| it.disk).filter(|it| it.total_bytes > 0);
            let free =
                disk.map(|it| (it.free_bytes + it.held_bytes).saturating_sub(it.reserve_bytes));
            if let Some(free) = free.filter(|free| *free < needed[&store]) {
                let text = format!(
                    "the new data takes {} on store {store} beside the old, but only {} are free: free space, or delete the namespace first",
                    bytes(needed[&store]),
                    bytes(free)
                );
                return Err(Error::new(Reason::NoSpace, text).outcome(Outcome::NotApplied));
            }
        }
        Ok(())
    }
}

/// The replicas and the sharding of the new namespace.
fn layout(begin: &Begin, old: Option<&NamespaceRow>) -> CreateNamespaceCommand {
    let own_slots = old.map(|it| it.sharding().slot_shards()).filter(|count| *count > 0);
    let (replicas, is_sharded, saved_slots) = match &begin.settings {
        Some(saved) => (saved.replicas, saved.sharded, saved.slot_shards),
        None => (old.map(|it| it.replicas), old.is_some_and(|it| it.shard.is_some()), 0),
    };
    let slot_shards = begin.slot_shards.or(own_slots).unwrap_or(saved_slots);
    CreateNamespaceCommand {
        replicas,
        slot_shards,
        sharded: is_sharded && slot_shards == 0,
        ..Default::default()
    }
}

fn settings_of(saved: &backup::Namespace) -> Result<NamespaceRow, Error> {
    convert::mode(saved.mode).ok_or_else(|| invalid("mode", "the namespace has no mode"))?;
    let events = saved.keyspace_events.parse::<Classes>();
    Ok(NamespaceRow {
        mode: saved.mode,
        policies: Some(policies_of(saved.policies.as_ref())?),
        quota: saved.quota,
        keyspace_events: events
            .map_err(|_| invalid("keyspace_events", "a class of events is unknown"))?
            .0,
        ..NamespaceRow::default()
    })
}
