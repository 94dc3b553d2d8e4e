//! Lists, restores and dismisses the conflicts of a sharded namespace, one shard after another.
//!
//! A step's cursor is a shard's id, a dot, and the cursor within that shard.

use super::selection::Selection;
use super::step::{START, Step, partly_applied};
use super::{ConflictService, Rows, list_remotely};
use crate::router::Router;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use rdb_proto::raft::forward::{Request, Restore, Restored};
use rdb_proto::raft::{self, DismissConflictsResponse, NamespaceRow, RestoreConflictResponse};
use rdb_region::meta::shards;
use rdb_runtime::error::{Error, Outcome};
use rdb_storage::KeyRange;
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::BTreeSet;
use std::ops::Bound;
use tokio::time::Instant;

/// The most warnings of one response.
const MAX_WARNINGS: usize = 20;

/// Streams the conflicts. Also returns the stores whose logs are missing, as far as that is known at the start.
pub(super) async fn list(
    router: Router,
    root: NamespaceRow,
    request: raft::ListConflictsRequest,
    deadline: Instant,
) -> Result<(Rows, BTreeSet<StoreId>), Error> {
    let (keys, tables) = (KeyRange::prefix(&request.prefix), router.namespaces().tables());
    let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
    let holders = router
        .shards_in(&root, &keys)
        .into_iter()
        .flat_map(|it| tables.holders(RegionId(it.region_id)));
    let mut missing =
        BTreeSet::from_iter(holders.filter(|store| router.regions().is_silent(*store)));
    let span = shards::span_of(&root, &keys);
    let start = span.start.clone();
    let open = move |start: Bytes, deadline: Option<Instant>| {
        let (router, root, request, span) =
            (router.clone(), root.clone(), request.clone(), span.clone());
        async move {
            let (router, request, deadline) =
                (&router, &request, deadline.unwrap_or_else(|| router.default_deadline()));
            let list =
                |shard| async move { list_remotely(router, &shard, request, deadline).await };
            let (listed, shard) =
                router.at_shard((&root, Bound::Included(start)), deadline, list).await?;
            Ok::<_, Error>((listed, shards::span(&shard).end.filter(|end| span.contains(end))))
        }
    };
    let ((first, more_missing), next) = open(start, Some(deadline)).await?;
    missing.extend(more_missing);
    let rest = stream::try_unfold(next, move |next| {
        let opened = next.map(|start| open(start, None));
        async move {
            let Some(opened) = opened else { return Ok(None) };
            opened.await.map(|((rows, _), next)| Some((rows, next)))
        }
    });
    Ok((first.chain(rest.try_flatten()).take(limit).boxed(), missing))
}

impl ConflictService {
    pub(super) async fn restore_in_shards(
        &self,
        request: &raft::RestoreConflictRequest,
        cursor: Option<&str>,
        deadline: Instant,
    ) -> Result<(RestoreConflictResponse, Option<String>), Error> {
        let selection = Selection::parse(&request.id, request.all, &request.prefix)?;
        let restore = |shard, cursor| async move {
            let restore =
                Request::RestoreConflicts(Restore { request: Some(request.clone()), cursor });
            let restored: Restored =
                self.router.forward(&shard, restore, deadline).await?.only().await?;
            Ok((restored.response.unwrap_or_default(), restored.cursor))
        };
        let count = |part: &RestoreConflictResponse| part.restored;
        let (parts, cursor) = self
            .step_in_shards(
                (&request.namespace, &selection),
                cursor,
                deadline,
                restore,
                ("restored", count),
            )
            .await?;
        let response = RestoreConflictResponse {
            restored: parts.iter().map(|it| it.restored).sum(),
            skipped: parts.iter().map(|it| it.skipped).sum(),
            warnings: distinct(parts.into_iter().flat_map(|it| it.warnings)),
        };
        Ok((response, cursor))
    }

    pub(super) async fn dismiss_in_shards(
        &self,
        name: &str,
        selection: &Selection,
        cursor: Option<&str>,
        deadline: Instant,
    ) -> Result<(DismissConflictsResponse, Option<String>), Error> {
        let dismiss = |shard, cursor: Option<String>| async move {
            self.conflict_logs_of(shard)
                .dismiss(selection, &Step::parse(cursor.as_deref(), deadline)?, deadline)
                .await
        };
        let count = |part: &DismissConflictsResponse| part.dismissed;
        let (parts, cursor) = self
            .step_in_shards((name, selection), cursor, deadline, dismiss, ("dismissed", count))
            .await?;
        let dismissed = parts.iter().map(|it| it.dismissed).sum();
        let warnings = distinct(parts.into_iter().flat_map(|it| it.warnings));
        Ok((DismissConflictsResponse { dismissed, warnings }, cursor))
    }

    /// Calls `run` for the shards of a selection, until one returns a cursor or the step is over. An error reports the
    /// `count` of the earlier shards.
    async fn step_in_shards<T, F: Future<Output = Result<(T, Option<String>), Error>>>(
        &self,
        (name, selection): (&str, &Selection),
        cursor: Option<&str>,
        deadline: Instant,
        run: impl Fn(NamespaceRow, Option<String>) -> F,
        (verb, count): (&str, impl Fn(&T) -> u64),
    ) -> Result<(Vec<T>, Option<String>), Error> {
        let (root, prefix) =
            (self.catalog.find_namespace(name, deadline).await?, selection.prefix());
        let span = match selection.is_one() {
            true => KeyRange::from(root.sharding().position(&prefix)),
            false => shards::span_of(&root, &KeyRange::prefix(&prefix)),
        };
        let (step, first) =
            (Step::parse(cursor.map(|_| START), deadline)?, cursor.map(|_| START.to_owned()));
        let (mut start, mut inner, mut parts) =
            (span.start.clone(), cursor.map(str::to_owned), Vec::new());
        if let Some((id, rest)) = cursor.and_then(|it| it.split_once('.')) {
            let tables = self.namespaces.tables();
            let invalid =
                || Error::invalid("cursor", "invalid cursor").outcome(Outcome::NotApplied);
            let id = NamespaceId(id.parse().map_err(|_| invalid())?);
            (start, inner) = match tables.row(id).filter(|it| shards::root_id(it) == root.id) {
                Some(shard) => (start.max(shards::position(shard)), Some(rest.to_owned())),
                // The conflicts that earlier steps have handled are gone, so starting over repeats no write.
                None if tables.check_not_merged(name, id).is_err() => (start, first.clone()),
                None => return Err(invalid()),
            };
        }
        loop {
            let run = |shard| run(shard, inner.clone());
            let result = self.router.at_shard((&root, Bound::Included(start)), deadline, run).await;
            let ((part, next), shard) = result
                .map_err(|error| partly_applied(error, parts.iter().map(&count).sum(), verb))?;
            parts.push(part);
            if let Some(next) = next {
                return Ok((parts, Some(format!("{}.{next}", shard.id))));
            }
            let end = shards::span(&self.router.shard_at(&root, shards::position(&shard))).end;
            match end.filter(|end| span.contains(end) && !selection.is_one()) {
                None => return Ok((parts, None)),
                Some(end) if step.is_over() => {
                    return Ok((
                        parts,
                        Some(format!("{}.{START}", self.router.shard_at(&root, end).id)),
                    ));
                }
                Some(end) => (start, inner) = (end, first.clone()),
            }
        }
    }
}

fn distinct(warnings: impl Iterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    warnings.filter(|it| seen.insert(it.clone())).take(MAX_WARNINGS).collect()
}
