//! Handlers that show, switch, plan and cancel the mode of a namespace.

use super::events::{self, ServerSentEvent};
use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::sse::Event;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use rdb_json::Number;
use rdb_json::modes::{ModeChange, ModeTarget, NamespaceMode, Plan};
use rdb_proto::raft;
use rdb_runtime::error::Error;
use rdb_types::StoreId;
use std::sync::Arc;

/// Get a namespace's mode and any mismatches
#[utoipa::path(
    get,
    path = "/v1/namespaces/{ns}/mode",
    tag = "modes",
    operation_id = "get_mode",
    params(super::openapi::NamespacePath),
    responses(
        (status = 200, description = "The mode", body = NamespaceMode),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn show(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let found = api.modes.get_mode(&call.context(), &call.namespace).await?;
    Ok(Json(NamespaceMode::from(found)).into_response())
}

/// Switch a namespace to another mode
///
/// Returns once the target is recorded; poll with GET for progress, or set `wait`. `dry_run` only reports what
/// would happen.
#[utoipa::path(
    put,
    path = "/v1/namespaces/{ns}/mode",
    tag = "modes",
    operation_id = "set_mode",
    params(
        super::openapi::NamespacePath,
        ("dry_run" = Option<bool>, Query, description = "Return a plan without changing anything"),
        ("wait" = Option<bool>, Query, description = "Stream the progress as events with a ModeChange each, until the step `done` or an event named `problem`"),
    ),
    request_body(content = ModeTarget, content_type = "application/json"),
    responses(
        (status = 200, description = "The plan of a dry run", body = Plan),
        (status = 202, description = "The target is recorded and the switch is in progress",
            content((ModeChange = "application/json"), (ServerSentEvent = "text/event-stream"))),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        (status = 415, description = "The Content-Type is not JSON", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn switch(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let parsed = HttpRequest::of(&api, request).and_then(|mut call| {
        let dry_run = call.query.flag("dry_run")?;
        let wait = call.query.flag("wait")?;
        call.query.reject_unknown()?;
        Ok((call, dry_run, wait && !dry_run))
    });
    let (mut call, dry_run, wait) = parsed.map_err(Problem::rejected)?;
    let target: ModeTarget = call.json().await?;
    let stores = target.accept_missing.into_iter().map(store_id);
    let stores = stores.collect::<Result<_, _>>();
    let message = raft::UpdateNamespaceModeRequest {
        namespace: call.namespace.clone(),
        mode: target.mode.into(),
        accept_missing: stores.map_err(Problem::rejected)?,
        dry_run,
        wait,
        ..Default::default()
    };
    if wait {
        let changes = api.modes.update_namespace_mode(&call.context(), &message).await?;
        let encode = |change| Event::default().json_data(ModeChange::from(change));
        return Ok((StatusCode::ACCEPTED, events::respond(changes, encode).await?).into_response());
    }
    let change = update_mode(&api, &call, message).await?;
    Ok(match change.plan {
        Some(plan) => Json(Plan::from(plan)).into_response(),
        None => accepted(change),
    })
}

/// Checks that a JSON number is a valid store id.
fn store_id(Number(number): Number) -> Result<u32, Error> {
    let id = StoreId::new(number).ok_or_else(|| {
        let text = format!("{number} is not a store id: ids range from 1 to {}", StoreId::MAX);
        Error::invalid("accept_missing", text)
    })?;
    Ok(u32::from(id.get()))
}

/// Cancel a switch
///
/// Undoes a switch that has not sealed the namespace yet.
#[utoipa::path(
    delete,
    path = "/v1/namespaces/{ns}/mode",
    tag = "modes",
    operation_id = "cancel_switch",
    params(super::openapi::NamespacePath),
    responses(
        (status = 202, description = "The switch is being undone, or there was nothing to cancel", body = ModeChange),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn cancel(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_write(&api, request)?;
    let message = raft::UpdateNamespaceModeRequest {
        namespace: call.namespace.clone(),
        cancel: true,
        ..Default::default()
    };
    Ok(accepted(update_mode(&api, &call, message).await?))
}

/// Starts the change without waiting for it to finish, and returns the single response message.
async fn update_mode(
    api: &Api,
    call: &HttpRequest,
    message: raft::UpdateNamespaceModeRequest,
) -> Result<raft::ModeChange, Problem> {
    let mut changes = api.modes.update_namespace_mode(&call.context(), &message).await?;
    Ok(changes.next().await.transpose()?.unwrap_or_default())
}

fn accepted(change: raft::ModeChange) -> Response {
    (StatusCode::ACCEPTED, Json(ModeChange::from(change))).into_response()
}
