//! The handler that reads a page of a collection.

use super::kv::receipt_of;
use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use rdb_json::collections::CollectionPage;
use rdb_proto::collections::ReadRequest;
use rdb_proto::kv;
use rdb_request::context::RequestContext;
use rdb_runtime::error::Error;
use std::sync::Arc;

/// Read a collection
///
/// Returns the type, the size and a page of the elements of a hash, list, set, sorted set or stream. A list, a sorted set and a
/// stream are in order.
#[utoipa::path(
    get,
    path = "/v1/collections/{ns}/{key}",
    tag = "kv",
    operation_id = "read_collection",
    params(
        super::openapi::KeyPath,
        ("cursor" = Option<String>, Query, description = "The `next_cursor` of the previous page"),
        ("limit" = Option<i64>, Query, minimum = 1, maximum = 10_000, description = "Maximum number of elements; default 100. A page also ends after about 1 MiB"),
        ("consistency" = inline(Option<rdb_json::kv::Consistency>), Query, description = "Same as for reading a string"),
        super::openapi::SessionHeader,
    ),
    responses(
        (status = 200, description = "A page of the collection", body = CollectionPage),
        (status = 404, description = "No such key, or no such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn read(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::of(&api, request).map_err(|error| Problem::of(&error))?;
    let (context, message) = parse(&mut call).map_err(|error| Problem::of(&error))?;
    let mut page = api.in_wall_time(api.keys.read_collection(&context, message).await?);
    if !page.found {
        return Err(Problem::no_key(&call.namespace));
    }
    page.receipt = Some(receipt_of(page.receipt, context.session(), true));
    Ok(([(header::CACHE_CONTROL, "no-store")], Json(CollectionPage::from(&page))).into_response())
}

fn parse(call: &mut HttpRequest) -> Result<(RequestContext, ReadRequest), Error> {
    let query = &mut call.query;
    let consistency = query.consistency()?;
    let limit = query.number("limit", 1..=10_000)?;
    let cursor = CollectionPage::parse_cursor(&query.bytes("cursor").unwrap_or_default());
    query.reject_unknown()?;
    let message = ReadRequest {
        namespace: call.namespace.clone(),
        key: call.key.clone(),
        cursor: cursor
            .ok_or_else(|| Error::invalid("cursor", "cursor is not the next_cursor of a page"))?,
        limit: limit.unwrap_or(0) as u32,
        read: Some(kv::ReadOptions { consistency, ..Default::default() }),
    };
    Ok((call.session_context()?, message))
}
