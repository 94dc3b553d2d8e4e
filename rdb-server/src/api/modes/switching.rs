//! Starts, cancels and plans mode switches, and streams their progress.
//!
//! Once the target is in the cluster metadata, a switch runs without its caller: each region takes
//! its steps and the meta region's leader completes it. A watcher only reads metadata and store
//! reports, so any store can serve it and a disconnect changes nothing.
//!
//! Invariants: a dry run writes nothing, and `done` is reported only after every region has
//! switched.

mod watcher;

use super::dry_run::{self, DryRun};
use super::{ModeService, quorums};
use crate::api::ApiStream;
use crate::api::namespaces::{find_row, holders};
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::stores::{Query, Stores};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use rdb_proto::convert;
use rdb_proto::raft::{
    ModeChange, NamespaceRow, RegionReport, SetTarget, UpdateNamespaceModeRequest,
};
use rdb_region::meta::MetaState;
use rdb_region::meta::modes::is_switching;
use rdb_region::modes::{RegionView, regions};
use rdb_request::access::Principal;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks;
use rdb_types::{NamespaceId, NamespaceName, RegionId};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use watcher::{Watcher, progress};

/// Progress messages buffered for a slow reader.
const CHANNEL_CAPACITY: usize = 16;

/// Requests switches and watches them.
#[derive(Clone)]
pub(super) struct Switching {
    regions: Regions,
    namespaces: Namespaces,
    stores: Stores,
}

impl Switching {
    pub(super) fn new(service: &ModeService) -> Switching {
        Switching {
            regions: service.regions.clone(),
            namespaces: service.namespaces.clone(),
            stores: service.stores.clone(),
        }
    }

    /// Executes the request. `deadline` applies only to accessing the cluster metadata.
    pub(super) async fn update(
        &self,
        request: &UpdateNamespaceModeRequest,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<ApiStream<ModeChange>, Error> {
        let set = validate(request)?;
        if request.dry_run {
            let change = self.dry_run(&set, caller, deadline).await?;
            return Ok(futures::stream::iter([Ok(change)]).boxed());
        }
        self.check_quorums(&set, deadline).await?;
        let row = self.namespaces.set_target(set, deadline).await?;
        if !request.wait || !is_switching(&row) {
            let others = match self.regions.of_namespace(&row).filter(|_| row.shard.is_none()) {
                Some(_) => Vec::new(),
                None => self.fetch_reports(&row).await,
            };
            let views = self.views(&row, &self.namespaces.tables(), &others);
            let mut change = progress(&row, &views);
            // The step stays "done", because clients wait for that.
            if request.cancel && !is_switching(&row) {
                change.nothing_to_cancel = true;
                change.why = "no switch is in progress, so nothing was cancelled".to_owned();
            }
            return Ok(futures::stream::iter([Ok(change)]).boxed());
        }
        let (changes, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let watcher = Watcher {
            switching: self.clone(),
            id: NamespaceId(row.id),
            attempt: row.attempt,
            target: row.target,
            accept_missing: row.accept_missing.clone(),
            changes,
            others: Vec::new(),
            last: None,
        };
        tasks::spawn(watcher.run(row));
        Ok(ReceiverStream::new(receiver).boxed())
    }

    /// Checks the regions of a request that would start a switch.
    async fn check_quorums(&self, set: &SetTarget, deadline: Instant) -> Result<(), Error> {
        if set.cancel {
            return Ok(());
        }
        let tables = self.namespaces.refresh(deadline).await;
        let tables = tables.map_err(|error| error.outcome(Outcome::NotApplied))?;
        let starts = |row: &&NamespaceRow| !is_switching(row) && row.mode != set.mode;
        let Some(row) = tables.namespace(&set.name).filter(starts) else { return Ok(()) };
        let mut stores = holders(&tables, row);
        stores.retain(|store| !self.regions.is_silent(*store));
        let query = Query::brief().of(tables.regions_of(row));
        quorums::check(&tables, row, &self.stores.query(stores, &query).await)
    }

    async fn dry_run(
        &self,
        set: &SetTarget,
        caller: &Principal,
        deadline: Instant,
    ) -> Result<ModeChange, Error> {
        // Without a quorum, use the local copy: the dry run must report the missing quorum rather than fail.
        let refreshed = self.namespaces.refresh(deadline).await;
        let meta_quorum = refreshed.is_ok();
        let tables = refreshed.unwrap_or_else(|_| self.namespaces.tables());
        let row = find_row(&tables, &set.name)?;
        let target = convert::mode(set.mode).unwrap_or_default();
        let accept_missing = set.accept_missing.iter().copied().collect();
        tables.check_missing_stores(target, &accept_missing)?;
        let answers = self.stores.timed_statuses(&tables, Some(row.id)).await;
        let dry_run_inputs = DryRun {
            row,
            tables: &tables,
            target,
            accept_missing: &accept_missing,
            meta_quorum,
            caller,
            timeout: self.regions.context().config.load().consistency.switch_timeout,
        };
        let plan = dry_run_inputs.plan(&answers);
        tracing::info!(plan = %dry_run::summary_line(row, target, &plan), "a switch was planned");
        let reports: Vec<RegionReport> = answers
            .into_values()
            .filter_map(|(status, _)| status.ok())
            .flat_map(|status| status.regions)
            .collect();
        Ok(ModeChange {
            plan: Some(plan),
            step: "plan".to_owned(),
            ..progress(row, &self.views(row, &tables, &reports))
        })
    }

    /// Combines this store's region reports with those of the others.
    fn views(
        &self,
        row: &NamespaceRow,
        tables: &MetaState,
        others: &[RegionReport],
    ) -> BTreeMap<RegionId, RegionView> {
        let expected = tables.regions_of(row);
        let local_reports =
            Vec::from_iter(expected.iter().filter_map(|id| Some(self.regions.get(*id)?.report())));
        regions(NamespaceId(row.id), &expected, local_reports.iter().chain(others))
    }

    /// Asks the namespace's replicas for their reports.
    fn fetch_reports(&self, row: &NamespaceRow) -> BoxFuture<'static, Vec<RegionReport>> {
        let (stores, tables) = (self.stores.clone(), self.namespaces.tables());
        let regions = BTreeSet::from_iter(tables.regions_of(row));
        async move { stores.reports(&tables, regions).await }.boxed()
    }
}

/// Validates a request and converts it to a metadata command.
fn validate(request: &UpdateNamespaceModeRequest) -> Result<SetTarget, Error> {
    let refused =
        |field: &str, text: String| Error::invalid(field, text).outcome(Outcome::NotApplied);
    let name = NamespaceName::of_request(&request.namespace)
        .map_err(|error| refused("namespace", error.to_string()))?;
    if request.cancel {
        let incompatible =
            [(request.dry_run, "dry_run"), (!request.accept_missing.is_empty(), "accept_missing")];
        if let Some((_, field)) = incompatible.into_iter().find(|(set, _)| *set) {
            let text = format!("{field} cannot be combined with cancel");
            return Err(refused(field, text));
        }
    } else if convert::mode(request.mode).is_none() {
        let text = format!("{} is not a mode: 1 is strong, 2 eventual", request.mode);
        return Err(refused("mode", text));
    }
    Ok(SetTarget {
        name: name.as_str().to_owned(),
        mode: request.mode,
        accept_missing: request.accept_missing.clone(),
        cancel: request.cancel,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENTUAL: i32 = 2;

    #[test]
    fn a_request_is_to_switch_or_to_cancel() {
        let request = |mode, cancel| UpdateNamespaceModeRequest {
            namespace: "logs".into(),
            mode,
            cancel,
            ..Default::default()
        };
        assert!(validate(&request(EVENTUAL, false)).is_ok());
        assert!(validate(&request(0, true)).is_ok());
        let field = |request: UpdateNamespaceModeRequest| {
            let error = validate(&request).unwrap_err();
            assert_eq!(error.released_metadata()["outcome"], "not_applied");
            error.metadata["field"].clone()
        };
        assert_eq!(field(request(0, false)), "mode");
        assert_eq!(field(request(3, false)), "mode");
        let planned = UpdateNamespaceModeRequest { dry_run: true, ..request(0, true) };
        assert_eq!(field(planned), "dry_run");
        let without = UpdateNamespaceModeRequest { accept_missing: vec![3], ..request(0, true) };
        assert_eq!(field(without), "accept_missing");
        let unnamed = UpdateNamespaceModeRequest { namespace: "Logs".into(), ..request(1, false) };
        assert_eq!(field(unnamed), "namespace");
    }
}
