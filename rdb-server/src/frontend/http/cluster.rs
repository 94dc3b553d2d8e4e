//! The cluster as the store that is asked sees it.

use super::openapi::Refusals;
use super::problem::Problem;
use super::request::Call;
use super::types::cluster::Cluster;
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use std::sync::Arc;

/// Stores, regions and namespaces
///
/// Answered from the asked store's own tables, without a quorum, too.
#[utoipa::path(
    get,
    path = "/v1/cluster",
    tag = "cluster",
    operation_id = "cluster_status",
    responses((status = 200, description = "The cluster", body = Cluster), Refusals)
)]
pub(super) async fn show(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = Call::plain_read(&api, request)?;
    let found = api.cluster_status(&call.context()).await?;
    Ok(Json(Cluster::from(found)).into_response())
}
