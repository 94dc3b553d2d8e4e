//! The handlers that read a page of a collection, and edit an element.

use super::kv::receipt_of;
use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::{HttpRequest, invalid_json};
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rdb_json::collections::{CollectionPage, Edited, ElementEdit};
use rdb_proto::collections::ReadRequest;
use rdb_proto::kv;
use rdb_redis::elements::Edit;
use rdb_request::context::RequestContext;
use rdb_runtime::error::Error;
use rdb_types::collection::Kind;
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
    let mut page = api.keys.read_collection(&context, message).await?;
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

/// Edit an element
///
/// Adds, changes or removes one element of an existing collection, if it has the expected value. Expiry times stay. In an eventual
/// namespace, only one replica compares. Applications use the Redis protocol.
#[utoipa::path(
    post,
    path = "/v1/collections/{ns}/{key}",
    tag = "kv",
    operation_id = "edit_element",
    params(super::openapi::KeyPath),
    request_body(content = ElementEdit, content_type = "application/json"),
    responses(
        (status = 200, description = "Whether the edit was applied", body = Edited),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        (status = 415, description = "The Content-Type is not JSON", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn edit(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Json<Edited>, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let limit = api.gate.config().limits.max_request.as_bytes();
    let text = call.json_text("limits.max_request", limit).await?;
    let edit =
        edit_of(super::json::parse(&text).map_err(invalid_json)?).map_err(Problem::rejected)?;
    let applied =
        api.loads.edit_element(&call.context(), &call.namespace, call.key.clone(), edit).await?;
    Ok(Json(Edited { applied }))
}

fn edit_of(body: ElementEdit) -> Result<Edit, Error> {
    let decode = |name: &str, text: String| {
        BASE64_STANDARD
            .decode(text)
            .map(Bytes::from)
            .map_err(|_| Error::invalid(name, format!("{name} is not base64")))
    };
    let kind = Kind::named(body.kind.as_bytes()).filter(|it| it.is_collection());
    Ok(Edit {
        kind: kind.ok_or_else(|| {
            Error::invalid("type", "type must be hash, list, set, zset or stream")
        })?,
        name: decode("name_base64", body.name_base64)?,
        old: body.old_base64.map(|it| decode("old_base64", it)).transpose()?,
        new: body.new_base64.map(|it| decode("new_base64", it)).transpose()?,
    })
}
