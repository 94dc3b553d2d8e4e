//! Handlers for the stores' history, slow requests and Redis connections.

use super::openapi::CommonErrors;
use super::problem::Problem;
use super::request::HttpRequest;
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use rdb_json::clients::Clients;
use rdb_json::history::History;
use rdb_json::slow_log::SlowRequests;
use std::sync::Arc;

/// Get the last hour of activity
///
/// Returns each store's operations, latency, CPU and memory in intervals of 10 s. Works without a quorum.
#[utoipa::path(
    get,
    path = "/v1/history",
    tag = "cluster",
    operation_id = "get_history",
    responses((status = 200, description = "The history", body = History), CommonErrors)
)]
pub(super) async fn history(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let found = api.diagnostics.histories(&call.context()).await?;
    Ok(Json(History::new(api.events.unix_ms(), found)).into_response())
}

/// List the slow requests
///
/// Returns the last 256 of each store. Works without a quorum. A token without `monitor` sees only its own requests.
#[utoipa::path(
    get,
    path = "/v1/slowlog",
    tag = "cluster",
    operation_id = "list_slow_requests",
    responses((status = 200, description = "The slow requests", body = SlowRequests), CommonErrors)
)]
pub(super) async fn slow_requests(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let found = api.slow_log.list_slow_requests(&call.context(), 0).await?;
    Ok(Json(SlowRequests::from(found)).into_response())
}

/// List the Redis connections
///
/// Returns up to 1,000 connections of all stores. Works without a quorum.
#[utoipa::path(
    get,
    path = "/v1/clients",
    tag = "cluster",
    operation_id = "list_clients",
    responses((status = 200, description = "The connections", body = Clients), CommonErrors)
)]
pub(super) async fn clients(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let found = api.diagnostics.clients(&call.context()).await?;
    Ok(Json(Clients::new(found)).into_response())
}
