//! Handlers for the cluster status and the list of regions.

use super::openapi::CommonErrors;
use super::problem::{Document, Problem};
use super::request::HttpRequest;
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use rdb_json::cluster::Cluster;
use rdb_json::regions::RegionList;
use rdb_proto::placement::ListRegionsRequest;
use rdb_runtime::error::Error;
use rdb_status::json::document;
use rdb_status::verdict::Verdict;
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
    let found = api.admin.cluster_status(&call.context(), false).await?;
    Ok(Json(Cluster::from(found)).into_response())
}

/// Diagnose the cluster
///
/// Returns the document of `flaredb status -o json` as this store sees it: the verdict, findings with advice,
/// stores, regions, namespaces and switches. Works without a quorum.
#[utoipa::path(
    get,
    path = "/v1/status",
    tag = "cluster",
    operation_id = "diagnose_cluster",
    responses((status = 200, description = "The diagnosis, whatever its verdict", body = Object), CommonErrors)
)]
pub(super) async fn diagnose(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let call = HttpRequest::plain_read(&api, request)?;
    let status = api.admin.cluster_status(&call.context(), false).await?;
    Ok(Json(document(&status, &Verdict::of(&status))).into_response())
}

/// List the regions
///
/// Shows the stores of each region, and its moves. Works without a quorum.
#[utoipa::path(
    get,
    path = "/v1/regions",
    tag = "cluster",
    operation_id = "list_regions",
    params(("namespace" = Option<String>, Query, description = "Only the regions of this namespace", pattern = "^[a-z][a-z0-9_.-]{0,63}$")),
    responses(
        (status = 200, description = "The regions", body = RegionList),
        (status = 404, description = "No such namespace", body = Document, content_type = "application/problem+json"),
        CommonErrors,
    )
)]
pub(super) async fn regions(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let parsed = HttpRequest::of(&api, request).and_then(|mut call| {
        let namespace = call.query.text("namespace")?;
        call.query.reject_unknown()?;
        match namespace.as_deref() {
            Some("") => Err(Error::invalid("namespace", "it is empty")),
            _ => Ok((call, namespace)),
        }
    });
    let (call, namespace) = parsed.map_err(|error| Problem::of(&error))?;
    let message = ListRegionsRequest { namespace: namespace.unwrap_or_default(), region_id: 0 };
    let found = api.placement.list_regions(&call.context(), &message).await?;
    Ok(Json(RegionList::from(found)).into_response())
}
