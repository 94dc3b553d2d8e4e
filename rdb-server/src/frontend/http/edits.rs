//! The handlers that change a key or an element for a viewer, unless it differs from what the user has seen.

use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::{HttpRequest, invalid_json};
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use rdb_json::collections::{Edited, ElementEdit, KeyEdit};
use rdb_redis::elements::{self, Edit};
use rdb_runtime::error::Error;
use rdb_types::collection::Kind;
use rdb_types::namespace::MAX_TTL_MS;
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// Edit a key
///
/// Writes a string or deletes a key of any type, if the key has the expected change tag. In an eventual namespace, only one
/// replica compares, whatever the atomics policy. Applications use `If-Match`.
#[utoipa::path(
    post,
    path = "/v1/edits/{ns}/{key}",
    tag = "kv",
    operation_id = "edit_key",
    params(super::openapi::KeyPath),
    request_body(content = KeyEdit, content_type = "application/json"),
    responses(
        (status = 200, description = "Whether the edit was applied", body = Edited),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        (status = 415, description = "The Content-Type is not JSON", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn key(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Json<Edited>, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let edit = key_edit_of(body_of(&api, &mut call).await?).map_err(Problem::rejected)?;
    let applied =
        api.loads.edit_key(&call.context(), &call.namespace, call.key.clone(), edit).await?;
    Ok(Json(Edited { applied }))
}

fn key_edit_of(body: KeyEdit) -> Result<elements::KeyEdit, Error> {
    let (ttl_ms, limit) = (body.ttl_ms.map(|it| it.0), MAX_TTL_MS.unsigned_abs());
    if let Some(given) = ttl_ms.filter(|it| *it > limit) {
        return Err(Error::over_limit("ttl_ms", limit, given));
    }
    let value = body.value_base64.map(|it| decode("value_base64", &it)).transpose()?;
    if value.is_none() && ttl_ms.is_some() {
        return Err(Error::invalid(
            "ttl_ms",
            "ttl_ms needs value_base64, or the key would be deleted",
        ));
    }
    Ok(elements::KeyEdit { change_tag: body.change_tag.0, value, ttl_ms })
}

/// Edit an element
///
/// Adds, changes or removes one element of an existing collection, if it has the expected value and version. Expiry times stay. In an eventual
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
pub(super) async fn element(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Json<Edited>, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let edit = edit_of(body_of(&api, &mut call).await?).map_err(Problem::rejected)?;
    let applied =
        api.loads.edit_element(&call.context(), &call.namespace, call.key.clone(), edit).await?;
    Ok(Json(Edited { applied }))
}

fn edit_of(body: ElementEdit) -> Result<Edit, Error> {
    let kind = Kind::named(body.kind.as_bytes()).filter(|it| it.is_collection());
    Ok(Edit {
        kind: kind.ok_or_else(|| {
            Error::invalid("type", "type must be hash, list, set, zset or stream")
        })?,
        name: decode("name_base64", &body.name_base64)?,
        old: body.old_base64.map(|it| decode("old_base64", &it)).transpose()?,
        new: body.new_base64.map(|it| decode("new_base64", &it)).transpose()?,
        version: body.version.map(|it| it.0),
    })
}

async fn body_of<T: DeserializeOwned>(api: &Api, call: &mut HttpRequest) -> Result<T, Problem> {
    let limit = api.gate.config().limits.max_request.as_bytes();
    super::json::parse(&call.json_text("limits.max_request", limit).await?).map_err(invalid_json)
}

fn decode(name: &str, text: &str) -> Result<Bytes, Error> {
    let invalid = |_| Error::invalid(name, format!("{name} is not base64"));
    BASE64_STANDARD.decode(text).map(Bytes::from).map_err(invalid)
}
