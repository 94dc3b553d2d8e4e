//! Handlers that list, restore and dismiss conflicts.
//!
//! Invariant: a listing that parses is complete. If it fails midway, the connection is aborted.

use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::Api;
use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use rdb_json::conflicts::{Conflict, ConflictList, Dismiss, Dismissed, Restore, Restored};
use rdb_proto::raft;
use std::io;
use std::sync::Arc;

/// The limit of a listing that sets none.
const DEFAULT_LIMIT: i64 = 1000;
/// The highest accepted `limit`.
const MAX_LIMIT: i64 = 1_000_000_000;
/// The maximum number of conflicts in one chunk of the response body.
const CONFLICTS_PER_CHUNK: usize = 64;

/// List conflicts
///
/// Lists the writes that lost a conflict, merged from the logs of all reachable replicas.
#[utoipa::path(
    get,
    path = "/v1/namespaces/{ns}/conflicts",
    tag = "conflicts",
    operation_id = "list_conflicts",
    params(
        super::openapi::NamespacePath,
        ("prefix" = Option<String>, Query, description = "Only keys with this prefix; percent-encoded bytes"),
        ("limit" = Option<i64>, Query, minimum = 1, maximum = 1_000_000_000i64, description = "Maximum number of conflicts; default 1000"),
    ),
    responses(
        (status = 200, description = "The conflicts, oldest first", body = ConflictList),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let parsed = HttpRequest::of(&api, request).and_then(|mut call| {
        let prefix = call.query.bytes("prefix").unwrap_or_default();
        let limit = call.query.number("limit", 1..=MAX_LIMIT)?;
        call.query.reject_unknown()?;
        Ok((call, prefix, limit.unwrap_or(DEFAULT_LIMIT)))
    });
    let (call, prefix, limit) = parsed.map_err(|error| Problem::of(&error))?;
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let message = raft::ListConflictsRequest {
        namespace: call.namespace.clone(),
        prefix,
        // One extra row shows whether there are more.
        limit: u32::try_from(limit.saturating_add(1)).unwrap_or(u32::MAX),
    };
    let (rows, omitted) = api.conflicts.list_conflicts(&call.context(), &message).await?;
    let mut rows = api.pages_in_wall_time(rows);
    let missing: Vec<String> = omitted.stores.iter().map(ToString::to_string).collect();
    let missing =
        format!("\"missing_stores\":[{}],\"dropped\":\"{}\"", missing.join(","), omitted.dropped);
    // Until the response starts, an error can still set the status code.
    let first = rows.next().await.transpose()?;
    let rows = futures::stream::iter(first.map(Ok)).chain(rows);
    let mut written = 0;
    let chunks = rows.ready_chunks(CONFLICTS_PER_CHUNK).map(move |rows| {
        let mut out = Vec::new();
        for row in rows {
            let row = row.map_err(|failed| io::Error::other(failed.error.message))?;
            if written < limit {
                if written > 0 {
                    out.extend_from_slice(b",\n");
                }
                serde_json::to_writer(&mut out, &Conflict::from(row))?;
            }
            written += 1;
        }
        Ok::<_, io::Error>((Bytes::from(out), written > limit))
    });
    let opening = futures::stream::iter([Ok(Bytes::from_static(b"{\"conflicts\":[\n"))]);
    let body = futures::stream::unfold(Some((Box::pin(chunks), false, missing)), async |state| {
        let (mut chunks, has_more, missing) = state?;
        match chunks.next().await {
            Some(Ok((chunk, has_more))) => Some((Ok(chunk), Some((chunks, has_more, missing)))),
            Some(Err(error)) => Some((Err(error), None)),
            None => {
                let end = format!("\n],\"more\":{has_more},{missing}}}\n");
                Some((Ok(Bytes::from(end)), None))
            }
        }
    });
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, Body::from_stream(opening.chain(body))).into_response())
}

/// Restore conflicts
///
/// Restores one conflict by id, those under a key prefix, or all. Each becomes an ordinary new
/// write. Without `overwrite`, one whose key or element may have been written since is skipped, and stays listed.
#[utoipa::path(
    post,
    path = "/v1/namespaces/{ns}/conflicts/restore",
    tag = "conflicts",
    operation_id = "restore_conflicts",
    params(
        super::openapi::NamespacePath,
        ("prefix" = Option<String>, Query, description = "Restore only keys with this prefix, instead of `all`; percent-encoded bytes"),
    ),
    request_body(content = Restore, content_type = "application/json"),
    responses(
        (status = 200, description = "The numbers of restored and skipped writes", body = Restored),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        (status = 415, description = "The Content-Type is not JSON", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn restore(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let (mut call, prefix) = with_prefix(&api, request)?;
    let restore: Restore = call.json().await?;
    let message = raft::RestoreConflictRequest {
        namespace: call.namespace.clone(),
        id: restore.id,
        all: restore.all,
        prefix,
        if_untouched: restore.if_untouched,
        overwrite: restore.overwrite,
        change_tag: restore.change_tag.map(|it| it.0),
    };
    let (restored, _) = api.conflicts.restore_conflicts(&call.context(), &message, None).await?;
    Ok(Json(Restored::from(restored)).into_response())
}

/// Dismiss conflicts
///
/// Removes one conflict by id, those under a key prefix, or all. No key changes.
#[utoipa::path(
    post,
    path = "/v1/namespaces/{ns}/conflicts/dismiss",
    tag = "conflicts",
    operation_id = "dismiss_conflicts",
    params(
        super::openapi::NamespacePath,
        ("prefix" = Option<String>, Query, description = "Dismiss only keys with this prefix, instead of `all`; percent-encoded bytes"),
    ),
    request_body(content = Dismiss, content_type = "application/json"),
    responses(
        (status = 200, description = "The number of dismissed conflicts", body = Dismissed),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn dismiss(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let (mut call, prefix) = with_prefix(&api, request)?;
    let dismiss: Dismiss = call.json().await?;
    let message = raft::DismissConflictsRequest {
        namespace: call.namespace.clone(),
        id: dismiss.id,
        all: dismiss.all,
        dropped: dismiss.dropped,
        prefix,
    };
    let (dismissed, _) = api.conflicts.dismiss_conflicts(&call.context(), &message, None).await?;
    Ok(Json(Dismissed::from(dismissed)).into_response())
}

/// Parses a write request whose only query parameter is `prefix`.
fn with_prefix(api: &Api, request: Request) -> Result<(HttpRequest, Bytes), Problem> {
    let parsed = HttpRequest::of(api, request).and_then(|mut call| {
        let prefix = call.query.bytes("prefix").unwrap_or_default();
        call.query.reject_unknown().map(|()| (call, prefix))
    });
    parsed.map_err(Problem::rejected)
}
