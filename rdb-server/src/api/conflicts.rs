//! Lists, restores and dismisses writes that lost a conflict.
//!
//! Every replica detects conflicts independently and keeps its own log. A listing reads the logs of
//! all reachable replicas page by page and merges them by id.
//!
//! Invariant: a listing holds at most one page per replica in memory.

mod condition;
mod dropped;
mod element;
mod id;
mod merge;
mod remove;
mod restore;
mod selection;
mod shards;
mod step;

pub use element::element_of;
pub(super) use step::PausedRestores;

use super::access::Access;
use super::gate::Gate;
use super::handles::Handles;
use super::namespaces::NamespaceService;
use super::{ApiError, ApiResult, ApiStream};
use crate::namespace::Namespaces;
use crate::region::{Region, Regions};
use crate::router::{Router, give_up};
use bytes::Bytes;
use condition::Condition;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use id::ConflictId;
use merge::{Listing, MergedRow};
use rdb_proto::raft::forward::{Conflicts, Request, Restore, Restored};
use rdb_proto::raft::{self, NamespaceRow, peer_request, peer_response};
use rdb_raft::transport::{Lane, TransportError};
use rdb_redis_server::Redis;
use rdb_region::meta::MetaState;
use rdb_request::context::RequestContext;
use rdb_request::locate::{is_moved, try_here};
use rdb_request::operation::Operation;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::element::Element;
use rdb_types::{NamespaceId, Reason, RegionId, StoreId};
use selection::Selection;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use step::Step;
use tokio::time::Instant;

/// Timeout for a replica to return a page or remove rows.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// Rows in a page.
const PAGE_ROWS: u32 = 512;
/// Rows in a message to the store that forwarded a listing.
const FORWARDED_ROWS: usize = 32;

type Rows = BoxStream<'static, Result<raft::Conflict, Error>>;

/// What a listing lacks.
pub(crate) struct Omissions {
    /// The stores whose logs are missing.
    pub(crate) stores: BTreeSet<StoreId>,
    /// The conflicts that the logs had no space for, since the last acknowledgement.
    pub(crate) dropped: u64,
}

/// Lists, restores and dismisses conflicts.
pub struct ConflictService {
    gate: Arc<Gate>,
    catalog: Arc<NamespaceService>,
    router: Router,
    regions: Regions,
    namespaces: Namespaces,
    stores: crate::stores::Stores,
    access: Arc<Access>,
    redis: Arc<Redis>,
    paused_restores: PausedRestores,
}

impl ConflictService {
    pub(super) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        catalog: &Arc<NamespaceService>,
        redis: &Arc<Redis>,
    ) -> Arc<Self> {
        Arc::new(Self {
            gate: gate.clone(),
            catalog: catalog.clone(),
            router: handles.router.clone(),
            regions: handles.regions.clone(),
            namespaces: handles.namespaces.clone(),
            stores: handles.stores.clone(),
            access: handles.access.clone(),
            redis: redis.clone(),
            paused_restores: PausedRestores::default(),
        })
    }

    /// Streams the conflicts of a namespace.
    pub(crate) async fn list_conflicts(
        &self,
        context: &RequestContext,
        request: &raft::ListConflictsRequest,
    ) -> ApiResult<(ApiStream<raft::Conflict>, Omissions)> {
        let work = |deadline| async move {
            let row = self.catalog.find_namespace(&request.namespace, deadline).await?;
            let at = &ShardRef::whole(&request.namespace);
            let here = self.list_conflicts_here(at, request, deadline);
            let listing = async {
                match row.shard {
                    Some(_) => {
                        shards::list(self.router.clone(), row.clone(), request.clone(), deadline)
                            .await
                    }
                    None => match try_here(&self.router, at, || here).await {
                        Some(listed) => listed,
                        None => list_remotely(&self.router, &row, request, deadline)
                            .await
                            .map_err(give_up),
                    },
                }
            };
            let (listed, totals) =
                futures::future::join(listing, self.dropped_by_replica(&row)).await;
            let ((rows, stores), dropped) = (listed?, row.unacknowledged(&totals));
            Ok((rows.map_err(ApiError::idempotent).boxed(), Omissions { stores, dropped }))
        };
        let call = Operation::ListConflicts.on(&request.namespace).prefix(&request.prefix);
        let (caller, (rows, missing)) = self.gate.run_as(context, call, work).await?;
        Ok((self.access.guard(context, (Operation::ListConflicts, caller), rows).boxed(), missing))
    }

    /// A listing shows the current state of elements, so it needs a replica.
    async fn list_conflicts_here(
        &self,
        at: &ShardRef,
        request: &raft::ListConflictsRequest,
        deadline: Instant,
    ) -> Result<(Rows, BTreeSet<StoreId>), Error> {
        let logs = self.conflict_logs_here(at, deadline).await?;
        let (listing, missing) = logs.list(request.prefix.clone(), None).await?;
        let limit = match request.limit {
            0 => usize::MAX,
            limit => limit as usize,
        };
        let rows = stream::try_unfold(listing, async |mut listing| {
            Ok(listing.next().await?.map(|row| (row, listing)))
        });
        let router = self.router.clone();
        Ok((rows.map_ok(move |row| to_wire(row, &router, &logs)).take(limit).boxed(), missing))
    }

    /// Lists conflicts for another store. The first message has only the missing stores.
    pub(super) async fn serve_conflicts(
        &self,
        at: &ShardRef,
        request: &raft::ListConflictsRequest,
        deadline: Instant,
    ) -> Result<BoxStream<'static, Result<Conflicts, Error>>, Error> {
        let (rows, missing) = self.list_conflicts_here(at, request, deadline).await?;
        let missing_stores = missing.into_iter().map(|store| store.get().into()).collect();
        let first = Conflicts { conflicts: Vec::new(), missing_stores };
        let pages = rows.ready_chunks(FORWARDED_ROWS).map(|rows| {
            let conflicts = rows.into_iter().collect::<Result<_, Error>>()?;
            Ok(Conflicts { conflicts, missing_stores: Vec::new() })
        });
        Ok(stream::iter([Ok(first)]).chain(pages).boxed())
    }

    /// Writes the selected conflicts again as new writes. With a `cursor`, it does one [`step`] and returns the next
    /// cursor, if any.
    pub(crate) async fn restore_conflicts(
        &self,
        context: &RequestContext,
        request: &raft::RestoreConflictRequest,
        cursor: Option<&str>,
    ) -> ApiResult<(raft::RestoreConflictResponse, Option<String>)> {
        let selection = Selection::parse(&request.id, request.all, &request.prefix);
        let prefix = selection.as_ref().map_or(request.prefix.clone(), Selection::prefix);
        let work = |deadline| async move {
            Condition::validate(request)?;
            if self.catalog.is_sharded(&request.namespace) {
                return self.restore_in_shards(request, cursor, deadline).await;
            }
            let (at, cursor) = (&ShardRef::whole(&request.namespace), cursor.map(str::to_owned));
            let restore = Restore { request: Some(request.clone()), cursor };
            let here = self.restore_conflicts_here(at, &restore, deadline);
            let restored = match try_here(&self.router, at, || here).await {
                Some(restored) => restored?,
                None => {
                    let restore = Request::RestoreConflicts(restore);
                    self.router
                        .find_and_forward(at, restore, deadline)
                        .await
                        .map_err(give_up)?
                        .only()
                        .await?
                }
            };
            Ok((restored.response.unwrap_or_default(), restored.cursor))
        };
        let call = Operation::RestoreConflict
            .on(&request.namespace)
            .detail(format!(
                "id={} all={} prefix={:?} overwrite={}",
                request.id, request.all, request.prefix, request.overwrite
            ))
            .prefix(&prefix);
        self.gate.run(context, call, work).await
    }

    pub(super) async fn restore_conflicts_here(
        &self,
        at: &ShardRef,
        restore: &Restore,
        deadline: Instant,
    ) -> Result<Restored, Error> {
        let request = restore.request.clone().unwrap_or_default();
        let selection = Selection::parse(&request.id, request.all, &request.prefix)?;
        let step = Step::parse(restore.cursor.as_deref(), deadline)?;
        let logs = self.conflict_logs_here(at, deadline).await?;
        let steps = (&step, &self.paused_restores);
        let (response, cursor) = logs
            .restore(
                (&self.router, &self.redis),
                &selection,
                Condition::of(&request),
                steps,
                deadline,
            )
            .await?;
        Ok(Restored { response: Some(response), cursor })
    }

    /// Removes the selected conflicts from the logs without changing any key. `cursor` is as in a restore.
    pub async fn dismiss_conflicts(
        &self,
        context: &RequestContext,
        request: &raft::DismissConflictsRequest,
        cursor: Option<&str>,
    ) -> ApiResult<(raft::DismissConflictsResponse, Option<String>)> {
        let selection = Selection::parse(&request.id, request.all, &request.prefix);
        let prefix = selection.as_ref().map_or(request.prefix.clone(), Selection::prefix);
        let work = |deadline| async move {
            if request.dropped {
                if request.all || !request.id.is_empty() || !request.prefix.is_empty() {
                    return Err(Error::invalid("dropped", "dropped excludes id, all and prefix"));
                }
                let dismissed = self.acknowledge_dropped(&request.namespace, deadline).await?;
                return Ok((
                    raft::DismissConflictsResponse { dismissed, warnings: Vec::new() },
                    None,
                ));
            }
            if self.catalog.is_sharded(&request.namespace) {
                return self
                    .dismiss_in_shards(&request.namespace, &selection?, cursor, deadline)
                    .await;
            }
            let (selection, step) = (selection?, Step::parse(cursor, deadline)?);
            let logs = self.conflict_logs(&request.namespace, deadline).await?;
            logs.dismiss(&selection, &step, deadline).await
        };
        let call = Operation::DismissConflicts
            .on(&request.namespace)
            .detail(format!(
                "id={} all={} prefix={:?} dropped={}",
                request.id, request.all, request.prefix, request.dropped
            ))
            .prefix(&prefix);
        self.gate.run(context, call, work).await
    }

    async fn conflict_logs(&self, name: &str, deadline: Instant) -> Result<ConflictLogs, Error> {
        let namespace = self.catalog.find_namespace(name, deadline).await?;
        Ok(self.conflict_logs_of(namespace))
    }

    /// Like [`ConflictService::conflict_logs`], but fails with `Kind::Moved` if another store must serve the request.
    async fn conflict_logs_here(
        &self,
        at: &ShardRef,
        deadline: Instant,
    ) -> Result<ConflictLogs, Error> {
        let logs = match at.is_whole() {
            true => self.conflict_logs(at.name(), deadline).await?,
            false => self.conflict_logs_of(self.router.find(at, deadline).await?),
        };
        match self.regions.serving(&logs.namespace) {
            Err(error) if is_moved(&error) => Err(error),
            _ => Ok(logs),
        }
    }

    fn conflict_logs_of(&self, namespace: NamespaceRow) -> ConflictLogs {
        ConflictLogs::of(namespace, &self.namespaces.tables(), &self.regions)
    }
}

async fn list_remotely(
    router: &Router,
    row: &NamespaceRow,
    request: &raft::ListConflictsRequest,
    deadline: Instant,
) -> Result<(Rows, BTreeSet<StoreId>), Error> {
    let forwarded = Request::ListConflicts(request.clone());
    let mut answer = router.forward(row, forwarded, deadline).await?;
    let first: Conflicts = answer.next().await?.unwrap_or_default();
    let missing = first.missing_stores.into_iter().filter_map(|id| StoreId::new(id.into()));
    let pages = stream::try_unfold(answer, async |mut answer| {
        let page: Option<Conflicts> = answer.next().await?;
        Ok::<_, Error>(page.map(|page| (stream::iter(page.conflicts).map(Ok), answer)))
    });
    Ok((pages.try_flatten().boxed(), missing.collect()))
}

/// The conflict logs of one namespace, on all of its stores.
#[derive(Clone)]
pub(super) struct ConflictLogs {
    namespace: NamespaceRow,
    /// The id by which clients know its region.
    home: RegionId,
    members: Vec<StoreId>,
    regions: Regions,
}

impl ConflictLogs {
    pub(super) fn of(
        namespace: NamespaceRow,
        tables: &MetaState,
        regions: &Regions,
    ) -> ConflictLogs {
        let members = match namespace.region_id {
            0 => tables.stores.keys().copied().collect(),
            id => BTreeSet::from_iter(tables.holders(RegionId(id))).into_iter().collect(),
        };
        let home = regions.home_of(rdb_region::placement::own_region(&namespace));
        ConflictLogs { namespace, home, members, regions: regions.clone() }
    }

    fn id(&self) -> NamespaceId {
        NamespaceId(self.namespace.id)
    }

    /// This store's replica.
    fn replica(&self) -> Result<Region, Error> {
        self.regions.require(self.regions.region_of(&self.namespace))
    }

    /// Sends a request to a store's replica. Returns `None` if the replica has yet to arrive there, or has left.
    async fn ask(
        &self,
        store: StoreId,
        request: peer_request::Body,
    ) -> Result<Option<peer_response::Body>, String> {
        match self
            .regions
            .call(store, Lane::Bulk, self.regions.region_of(&self.namespace), request, PEER_TIMEOUT)
            .await
        {
            Err(TransportError::Refused(error))
                if is_moved(&error) && self.namespace.region_id != 0 =>
            {
                Ok(None)
            }
            response => response.map(Some).map_err(|error| error.to_string()),
        }
    }

    /// Streams the rows of all stores except `skipped`.
    ///
    /// # Errors
    /// One of those stores does not respond.
    pub(super) async fn rows(
        mut self,
        skipped: &BTreeSet<StoreId>,
    ) -> Result<BoxStream<'static, Result<raft::ConflictRow, Error>>, Error> {
        self.members.retain(|store| !skipped.contains(store));
        let (listing, missing) = self.list(Bytes::new(), None).await?;
        if let Some(store) = missing.first() {
            let text = format!("store {store} did not return its conflict log; try again");
            return Err(Error::new(Reason::NotReady, text));
        }
        let rows = stream::try_unfold(listing, async |mut listing| {
            Ok(listing.next().await?.map(|merged| (merged.row, listing)))
        });
        Ok(rows.boxed())
    }

    /// Opens all logs concurrently. Returns the listing and the stores whose logs are missing from it.
    ///
    /// # Errors
    /// No replica responds.
    async fn list(
        &self,
        prefix: Bytes,
        after: Option<&ConflictId>,
    ) -> Result<(Listing, BTreeSet<StoreId>), Error> {
        Listing::open(self.clone(), prefix, after).await
    }
}

/// Converts a row to its public form.
fn to_wire(row: MergedRow, router: &Router, logs: &ConflictLogs) -> raft::Conflict {
    let id = ConflictId::from_row(&row).to_string();
    let MergedRow { mut row, stores, .. } = row;
    let element = Element::of_key(&row.key).zip(element_of(&row)).map(|(element, shown)| {
        // A client that ignores `element` must not write the element's value to the key.
        let (kind, key) = (&shown.r#type, shown.key.escape_ascii());
        row.reason = format!("{} (an element of the {kind} {key})", row.reason);
        (row.key, row.value, row.deletion) = Default::default();
        let region = logs.replica();
        let now =
            region.and_then(|it| element::current(&it, logs.id(), &element, router.cluster_ms()));
        let (current_type, current_value, current_change_tag) = now.unwrap_or_default();
        let current_type = current_type.to_owned();
        raft::ConflictElement { current_type, current_value, current_change_tag, ..shown }
    });
    raft::Conflict {
        id,
        key: row.key,
        value: row.value,
        deletion: row.deletion,
        version: row.timestamp,
        winner_version: row.winner_timestamp,
        expires_at_ms: row.expires_at_ms,
        set_aside: row.quarantined,
        reason: row.reason,
        stores: stores.into_iter().map(|store| u32::from(store.get())).collect(),
        element,
    }
}
