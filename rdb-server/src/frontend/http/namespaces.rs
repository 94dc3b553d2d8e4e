//! Handlers for namespaces, their policies and their replication status.

use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use rdb_json::namespaces::{
    Namespace, NamespaceChange, NamespaceList, NewNamespace, Notifications, QuotaChange,
};
use rdb_json::replication::Replication;
use rdb_proto::raft;
use std::sync::Arc;

/// List namespaces
#[utoipa::path(
    get,
    path = "/v1/namespaces",
    tag = "namespaces",
    operation_id = "list_namespaces",
    responses((status = 200, description = "All namespaces", body = NamespaceList), CommonErrors)
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let found = api.catalog.list_namespaces(&call.context()).await?;
    let namespaces = found.into_iter().map(Namespace::from).collect();
    Ok(Json(NamespaceList { namespaces }).into_response())
}

/// Create a namespace
///
/// Succeeds if the namespace already exists with the same mode and policies.
#[utoipa::path(
    post,
    path = "/v1/namespaces",
    tag = "namespaces",
    operation_id = "create_namespace",
    request_body(content = NewNamespace, content_type = "application/json"),
    responses(
        (status = 201, description = "The namespace exists", body = Namespace, headers(("Location" = String, description = "The URL of the namespace"))),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        (status = 415, description = "The Content-Type is not JSON", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn create(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let new: NewNamespace = call.json().await?;
    let message = raft::CreateNamespaceRequest {
        slot_shards: new.slot_shards(),
        name: new.name,
        mode: new.mode.map_or(0, i32::from),
        policies: Some(new.policies.unwrap_or_default().0.to_wire()),
        replicas: new.replicas.map(|replicas| replicas.0),
        sharded: new.sharded.unwrap_or(false),
    };
    let created = api.catalog.create_namespace(&call.context(), &message).await?;
    let location = HeaderValue::try_from(format!("/v1/namespaces/{}", created.name));
    let mut response = (StatusCode::CREATED, Json(Namespace::from(created))).into_response();
    if let Ok(location) = location {
        response.headers_mut().insert(header::LOCATION, location);
    }
    Ok(response)
}

/// Describe a namespace
#[utoipa::path(
    get,
    path = "/v1/namespaces/{ns}",
    tag = "namespaces",
    operation_id = "describe_namespace",
    params(super::openapi::NamespacePath),
    responses(
        (status = 200, description = "The namespace", body = Namespace),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn describe(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    Ok(Json(Namespace::from(
        api.catalog.describe_namespace(&call.context(), &call.namespace).await?,
    ))
    .into_response())
}

/// Replace a namespace's policies
///
/// Omitted policies are reset to their defaults, except `atomics`, `reads`, `max_staleness_ms`, `max_unreplicated_ms` and `protect`. Use `/mode` to change the mode.
#[utoipa::path(
    put,
    path = "/v1/namespaces/{ns}",
    tag = "namespaces",
    operation_id = "replace_policies",
    params(super::openapi::NamespacePath),
    request_body(content = NamespaceChange, content_type = "application/json"),
    responses(
        (status = 200, description = "The updated namespace", body = Namespace),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        (status = 415, description = "The Content-Type is not JSON", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn replace(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let change: NamespaceChange = call.json().await?;
    update(&api, &call, change.policies.0.to_wire(), Vec::new()).await
}

/// Change some of a namespace's policies
///
/// Omitted policies keep their values, even if a concurrent request changes them.
#[utoipa::path(
    patch,
    path = "/v1/namespaces/{ns}",
    tag = "namespaces",
    operation_id = "change_policies",
    params(super::openapi::NamespacePath),
    request_body(content = NamespaceChange, content_type = "application/json"),
    responses(
        (status = 200, description = "The updated namespace", body = Namespace),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        (status = 415, description = "The Content-Type is not JSON", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn change(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let change: NamespaceChange = call.json().await?;
    let only = change.policies.0.names();
    if only.is_empty() {
        let unchanged = api.catalog.describe_namespace(&call.context(), &call.namespace).await?;
        return Ok(Json(Namespace::from(unchanged)).into_response());
    }
    update(&api, &call, change.policies.0.to_wire(), only).await
}

async fn update(
    api: &Api,
    call: &HttpRequest,
    policies: raft::Policies,
    only: Vec<String>,
) -> Result<Response, Problem> {
    let request = raft::UpdateNamespaceRequest {
        name: call.namespace.clone(),
        policies: Some(policies),
        only,
        ..Default::default()
    };
    let updated = api.catalog.update_namespace(&call.context(), &request).await?;
    Ok(Json(Namespace::from(updated)).into_response())
}

/// Change a namespace's quota
///
/// Omitted limits keep their values.
#[utoipa::path(
    patch,
    path = "/v1/namespaces/{ns}/quota",
    tag = "namespaces",
    operation_id = "set_quota",
    params(super::openapi::NamespacePath),
    request_body(content = QuotaChange, content_type = "application/json"),
    responses(
        (status = 200, description = "The updated namespace", body = Namespace),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn set_quota(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let change: QuotaChange = call.json().await?;
    let updated =
        api.catalog.set_quota(&call.context(), change.to_wire(call.namespace.clone())).await?;
    Ok(Json(Namespace::from(updated)).into_response())
}

/// Select a namespace's keyspace notifications
#[utoipa::path(
    put,
    path = "/v1/namespaces/{ns}/notifications",
    tag = "namespaces",
    operation_id = "set_notifications",
    params(super::openapi::NamespacePath),
    request_body(content = Notifications, content_type = "application/json"),
    responses(
        (status = 200, description = "The updated namespace", body = Namespace),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        (status = 413, description = "The body is too large", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn set_notifications(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let mut call = HttpRequest::plain_write(&api, request)?;
    let Notifications { keyspace_events } = call.json().await?;
    let updated =
        api.catalog.set_keyspace_events(&call.context(), &call.namespace, &keyspace_events).await?;
    Ok(Json(Namespace::from(updated)).into_response())
}

/// Delete a namespace
///
/// Permanently deletes the namespace and its data. A later write does not recreate it; create it
/// explicitly. `default` and a namespace that is switching modes cannot be deleted.
#[utoipa::path(
    delete,
    path = "/v1/namespaces/{ns}",
    tag = "namespaces",
    operation_id = "delete_namespace",
    params(super::openapi::NamespacePath),
    responses(
        (status = 204, description = "The namespace was deleted"),
        (status = 409, description = "The namespace is protected, or is switching", body = Document, content_type = "application/problem+json"),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn delete(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_write(&api, request)?;
    api.catalog.delete_namespace(&call.context(), &call.namespace).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Get a namespace's replication status
///
/// Works without a quorum.
#[utoipa::path(
    get,
    path = "/v1/namespaces/{ns}/replication",
    tag = "namespaces",
    operation_id = "replication",
    params(super::openapi::NamespacePath),
    responses(
        (status = 200, description = "The status of each replica", body = Replication),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn replication(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let regions = api.catalog.replication_status(&call.context(), &call.namespace).await?;
    let regions = regions.into_iter().map(Into::into).collect();
    Ok(Json(Replication { regions }).into_response())
}
