//! Handler for the cluster status.

use super::openapi::CommonErrors;
use super::problem::Problem;
use super::request::HttpRequest;
use super::types::cluster::Cluster;
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use std::sync::Arc;

/// Get the cluster status
///
/// Lists stores, regions and namespaces from this store's local metadata. Works without a quorum.
#[utoipa::path(
    get,
    path = "/v1/cluster",
    tag = "cluster",
    operation_id = "cluster_status",
    responses((status = 200, description = "The cluster", body = Cluster), CommonErrors)
)]
pub(super) async fn show(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let found = api.cluster_status(&call.context(), false).await?;
    Ok(Json(Cluster::from(found)).into_response())
}
