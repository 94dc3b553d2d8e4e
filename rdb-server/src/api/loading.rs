//! Runs the steps of restores and imports. [`rdb_region::meta::loads`] has the protocol.
//!
//! The client sends the data, through any store. Once it has asked to publish, the [`publisher`] finishes the load or gives it up.

mod begin;
mod publisher;
mod shards;
mod step;

use super::ApiResult;
use super::gate::Gate;
use super::handles::Handles;
use super::kv::KeyService;
use super::namespaces::explicit_name;
use crate::namespace::Namespaces;
use crate::region::{Regions, hold_limit};
use crate::router::Router;
use crate::stores::Stores;
use rdb_diagnostics::events::kind;
use rdb_proto::Shifted;
use rdb_proto::backup::load_request::Step;
use rdb_proto::backup::{self, LoadRequest, LoadResponse};
use rdb_proto::events::Event;
use rdb_proto::raft::change_load::Change;
use rdb_proto::raft::load::Phase;
use rdb_proto::raft::{ChangeLoad, ForgetLoss, Load, command};
use rdb_region::meta::loads::superseded;
use rdb_region::meta::members::refused;
use rdb_region::meta::modes::is_switching;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{NamespaceId, RegionId, Shift};
use std::sync::Arc;
use tokio::time::Instant;

/// The part of a name that is kept before its date. Another 11 bytes may be needed to make it unique.
const KEPT_NAME_BYTES: usize = 30;

/// Loads namespaces.
pub(crate) struct LoadingService {
    gate: Arc<Gate>,
    keys: Arc<KeyService>,
    router: Router,
    regions: Regions,
    namespaces: Namespaces,
    stores: Stores,
}

impl LoadingService {
    pub(super) fn new(handles: &Handles, gate: &Arc<Gate>, keys: &Arc<KeyService>) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            keys: keys.clone(),
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
        })
    }

    /// Reports the state of each named namespace, and the size limits.
    pub(crate) async fn inspect(
        &self,
        context: &RequestContext,
        names: &[String],
    ) -> ApiResult<backup::InspectResponse> {
        let work = |deadline| async move {
            let (mut targets, limits) = (Vec::new(), self.gate.config().limits.clone());
            if !names.is_empty() {
                self.namespaces.refresh(deadline).await?;
            }
            for name in names {
                targets.push(self.target(explicit_name(name)?.as_str(), deadline).await?);
            }
            Ok(backup::InspectResponse {
                targets,
                max_key_bytes: limits.max_key.as_bytes(),
                max_value_bytes: limits.max_value.as_bytes(),
                max_request_bytes: limits.max_request.as_bytes(),
                max_replicas: self.namespaces.tables().voters().len() as u32,
            })
        };
        let operation =
            if names.is_empty() { Operation::ReadLimits } else { Operation::InspectRestore };
        self.gate.run(context, operation, work).await
    }

    async fn target(&self, name: &str, deadline: Instant) -> Result<backup::Target, Error> {
        let tables = self.namespaces.tables();
        let Some(root) = tables.namespace(name) else { return Ok(backup::Target::default()) };
        let shards = self.at_each_shard(root, 0, None, deadline).await?;
        // A restore in place left the mark.
        let lost = shards
            .iter()
            .filter(|(it, row)| rdb_region::meta::shards::is_lost(row) && !it.is_restored);
        Ok(backup::Target {
            exists: true,
            has_data: shards.iter().any(|(it, _)| it.keys > 0),
            lost: lost.map(|(_, row)| shards::gap_of(row)).collect(),
        })
    }

    /// Runs one step of a load.
    pub(crate) async fn step(
        &self,
        context: &RequestContext,
        request: LoadRequest,
    ) -> ApiResult<LoadResponse> {
        let LoadRequest { namespace: name, load_id: id, step } = request;
        let (name, call) = (&name, Operation::Restore.on(&name));
        let call = match &step {
            Some(Step::Begin(begin)) => call.detail(format!("begin replace={}", begin.replace)),
            Some(Step::Publish(_)) => call.detail("publish".to_owned()),
            Some(Step::Abort(_)) => call.detail("abort".to_owned()),
            _ => call.audited_if(false),
        };
        let work = |deadline| async move {
            let step = step.ok_or_else(|| invalid("step", "the request names no step"))?;
            explicit_name(name)?;
            let tables = self.namespaces.refresh(deadline).await?;
            match step {
                Step::Begin(_) if id == 0 => Err(invalid("load_id", "load_id must not be 0")),
                Step::Begin(begin) => Box::pin(self.begin((name, id), begin, deadline)).await,
                Step::Publish(_) => {
                    self.await_publishing(tables.load_of(name, id)?, deadline).await
                }
                Step::Abort(_) => {
                    let is_meant = |it: &&Load| it.is_unfinished() && [0, it.id].contains(&id);
                    if let Some(load) = tables.loads.get(name).filter(is_meant) {
                        self.fail(load, "it was aborted".to_owned(), deadline).await?;
                    }
                    Ok(LoadResponse::default())
                }
                Step::Refilled(_) => {
                    let shard_ids = tables.lost_shards(name).map(|it| it.id).collect();
                    let forget = command::Kind::ForgetLoss(ForgetLoss { shard_ids });
                    self.regions.require(RegionId::META)?.propose(forget, deadline).await?;
                    Ok(LoadResponse::default())
                }
                data => {
                    let load = tables.load_of(name, id)?;
                    let hidden = tables.namespace(&load.hidden_name()).ok_or_else(superseded)?;
                    if let Err(error) = self.check_clocks(load) {
                        self.fail(load, error.message.clone(), deadline).await?;
                        return Err(error);
                    }
                    let data = data.shifted(Shift(load.clock_lead_ms));
                    let expired = self.load_shards(hidden, id, data, deadline).await?;
                    Ok(LoadResponse { expired, ..Default::default() })
                }
            }
        };
        self.gate.run(context, call, work).await
    }

    /// Fails if the clocks have been set back during a load. Its dates cannot follow them before it ends, and may have passed.
    fn check_clocks(&self, load: &Load) -> Result<(), Error> {
        let step_ms = self.router.clock_lead().0 - load.clock_lead_ms;
        let ignored_ms = 2 * self.gate.config().consistency.max_clock_skew.as_millis() as i64;
        if load.has_lifetimes || step_ms <= ignored_ms {
            return Ok(());
        }
        let text =
            "the clocks were set back meanwhile, so keys may have expired early; run it again";
        Err(refused(text.to_owned()))
    }

    /// Hands a load to the publisher, and waits for the outcome for as long as the request may take.
    async fn await_publishing(
        &self,
        load: &Load,
        deadline: Instant,
    ) -> Result<LoadResponse, Error> {
        let target = &load.target;
        if load.phase() == Phase::Loading {
            let mut date = rdb_status::text::utc(self.router.unix_ms());
            date.retain(|it| it.is_ascii_digit());
            let kept_as =
                format!("{target:.KEPT_NAME_BYTES$}.before-{}-{}", &date[..8], &date[8..14]);
            self.change(load, Change::StartPublishing(kept_as), deadline).await?;
        }
        let limit = hold_limit(Instant::now(), deadline);
        while Instant::now() < limit {
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            let load = tables.load_of(target, load.id)?;
            let new = tables.row(NamespaceId(load.hidden_id));
            match load.phase() {
                Phase::Failed => {
                    return Err(refused(format!("{target} is unchanged: {}", load.failure)));
                }
                Phase::Published if !new.is_some_and(is_switching) => {
                    if let Some(end) = new
                        .and_then(|it| it.last_switch.as_ref())
                        .filter(|it| it.attempt == 1 && !it.done)
                    {
                        return Err(refused(format!(
                            "{target} has the new data, but is strong, because {}: run `flaredb ns set-mode {target} eventual`",
                            end.why
                        )));
                    }
                    let kept_as = load.kept_as.clone();
                    return Ok(LoadResponse { is_published: true, kept_as, ..Default::default() });
                }
                _ => self.namespaces.changed(index, limit - Instant::now()).await,
            }
        }
        Ok(LoadResponse::default())
    }

    async fn change(&self, load: &Load, change: Change, deadline: Instant) -> Result<(), Error> {
        let change = ChangeLoad { target: load.target.clone(), id: load.id, change: Some(change) };
        self.regions
            .require(RegionId::META)?
            .propose(command::Kind::ChangeLoad(change), deadline)
            .await
    }

    async fn fail(&self, load: &Load, why: String, deadline: Instant) -> Result<(), Error> {
        self.change(load, Change::Fail(why), deadline).await?;
        self.record_end(load);
        Ok(())
    }

    /// Another store may have decided first.
    fn record_end(&self, load: &Load) {
        let tables = self.namespaces.tables();
        match tables.load_of(&load.target, load.id).map(|it| (it.phase(), &it.failure)) {
            Ok((Phase::Published, _)) => self.record(load, kind::RESTORE_FINISHED, "has finished"),
            Ok((Phase::Failed, why)) => {
                self.record(load, kind::RESTORE_ABORTED, &format!("has changed nothing: {why}"));
            }
            _ => {}
        }
    }

    /// The event's id makes a repeated step count once, on whichever store.
    fn record(&self, load: &Load, kind: kind::Kind, what: &str) {
        let (namespace, noun) =
            (load.target.clone(), load.settings.as_ref().map_or("import", |_| "restore"));
        let event = kind.event(format!("the {noun} of namespace {namespace} {what}"));
        let id = format!("{:016x}-{}", load.id, kind.name);
        self.regions.context().events.record(Event { id, namespace, ..event });
    }
}

fn invalid(field: &str, text: &str) -> Error {
    Error::invalid(field, text).outcome(Outcome::NotApplied)
}
