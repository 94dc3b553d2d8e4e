//! Handlers that list and remove members and change their roles.

use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use rdb_json::members::{Members, Removal, Role, RoleChange};
use rdb_proto::admin;
use rdb_runtime::error::Error;
use std::sync::Arc;

/// List the members
///
/// Includes removed stores and the progress of changes. Works without a quorum.
#[utoipa::path(
    get,
    path = "/v1/members",
    tag = "cluster",
    operation_id = "list_members",
    responses((status = 200, description = "The members", body = Members), CommonErrors)
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let found =
        api.members.list_members(&call.context(), admin::ListMembersRequest::default()).await?;
    Ok(Json(Members::from(found)).into_response())
}

/// Drain and remove a store
///
/// Returns once the removal is recorded. Poll another store's member list until the state is `removed`.
#[utoipa::path(
    delete,
    path = "/v1/members/{id}",
    tag = "cluster",
    operation_id = "remove_member",
    params(
        ("id" = u32, Path, description = "The store id", minimum = 1, maximum = 1023),
        ("dry_run" = Option<bool>, Query, description = "Check the request without changing anything"),
        ("accept_missing" = Option<bool>, Query, description = "Proceed without the stores that do not respond"),
    ),
    responses(
        (status = 200, description = "The result of a dry run", body = Removal),
        (status = 202, description = "The removal is in progress", body = Removal),
        (status = 404, description = "There is no such member", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn remove(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let parsed = HttpRequest::of(&api, request).and_then(|mut call| {
        let message = admin::RemoveMemberRequest {
            cancel_store_id: 0,
            store_id: store_id(&call)?,
            dry_run: call.query.flag("dry_run")?,
            accept_missing: call.query.flag("accept_missing")?,
        };
        call.query.reject_unknown()?;
        Ok((call, message))
    });
    let (call, message) = parsed.map_err(Problem::rejected)?;
    let removal = api.members.remove_member(&call.context(), message).await?;
    let status = if message.dry_run { StatusCode::OK } else { StatusCode::ACCEPTED };
    Ok((status, Json(Removal::from(removal))).into_response())
}

/// Promote or demote a store
///
/// Returns once the role is recorded. Poll the member list until nothing is pending.
#[utoipa::path(
    put,
    path = "/v1/members/{id}/role",
    tag = "cluster",
    operation_id = "set_member_role",
    params(("id" = u32, Path, description = "The store id", minimum = 1, maximum = 1023)),
    request_body(content = Role, content_type = "application/json"),
    responses(
        (status = 202, description = "The change is in progress", body = RoleChange),
        (status = 404, description = "There is no such member", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        (status = 415, description = "The Content-Type is not JSON", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn set_role(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let store_id = store_id(&call).map_err(Problem::rejected)?;
    let Role { non_voting } = call.json().await?;
    let message = admin::SetMemberRoleRequest { store_id, non_voting };
    let warnings = api.members.set_member_role(&call.context(), message).await?.warnings;
    Ok((StatusCode::ACCEPTED, Json(RoleChange { warnings })).into_response())
}

/// The path segment that other routes use for the namespace.
fn store_id(call: &HttpRequest) -> Result<u32, Error> {
    let text = &call.namespace;
    text.parse().map_err(|_| Error::invalid("id", format!("{text:?} is not a store id")))
}
