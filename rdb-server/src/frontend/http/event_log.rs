//! The handler that lists the cluster's events.

use super::openapi::CommonErrors;
use super::problem::Problem;
use super::query::Query;
use super::request::HttpRequest;
use crate::api::Api;
use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use rdb_diagnostics::events::kind::parse_severity;
use rdb_diagnostics::events::listing::MAX_LIMIT;
use rdb_json::events::{ClusterEvents, parse_time};
use rdb_proto::events::ListEventsRequest;
use rdb_runtime::error::Error;
use rdb_types::StoreId;
use std::sync::Arc;

/// List the cluster's events
///
/// Returns the newest events that match all filters, oldest first. Works without a quorum. A token without `monitor`
/// sees only the events of its namespaces.
#[utoipa::path(
    get,
    path = "/v1/events",
    tag = "cluster",
    operation_id = "list_events",
    params(
        ("since" = Option<String>, Query, description = "The earliest time: an age such as `2h`, an RFC 3339 time, a date, or Unix milliseconds", example = "2h"),
        ("until" = Option<String>, Query, description = "The latest time, in the same forms"),
        ("kind" = Option<String>, Query, description = "Kinds or groups of kinds, separated by commas", example = "election,switch.aborted"),
        ("severity" = Option<String>, Query, description = "The lowest severity: `info`, `warning` or `error`", example = "warning"),
        ("namespace" = Option<String>, Query, description = "Only the events of this namespace"),
        ("store" = Option<u32>, Query, description = "Only the events about this store, or seen by it", minimum = 1, maximum = 1023),
        ("limit" = Option<u32>, Query, description = "The most events to return; the default is 100", minimum = 1, maximum = 10000),
    ),
    responses((status = 200, description = "The events", body = ClusterEvents), CommonErrors)
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    request: Request,
) -> Result<Response, Problem> {
    let parsed = HttpRequest::of(&api, request)
        .and_then(|mut call| Ok((filters(&mut call.query, api.events.unix_ms())?, call)));
    let (message, call) = parsed.map_err(|error| Problem::of(&error))?;
    let found = api.events.list_events(&call.context(), &message).await?;
    Ok(Json(ClusterEvents::from(found)).into_response())
}

fn filters(query: &mut Query, now_ms: u64) -> Result<ListEventsRequest, Error> {
    let time = |text: &str| parse_time(text, now_ms);
    let kinds = query.text("kind")?;
    let request = ListEventsRequest {
        since_ms: parsed(query, "since", time)?.unwrap_or(0),
        until_ms: parsed(query, "until", time)?,
        kinds: kinds.iter().flat_map(|kinds| kinds.split(',')).map(str::to_owned).collect(),
        min_severity: parsed(query, "severity", parse_severity)?.unwrap_or_default().into(),
        namespace: query.text("namespace")?.unwrap_or_default(),
        store_id: query.number("store", 1..=StoreId::MAX.into())?.unwrap_or(0) as u32,
        limit: query.number("limit", 1..=MAX_LIMIT.into())?.unwrap_or(0) as u32,
    };
    query.reject_unknown().map(|()| request)
}

fn parsed<T>(
    query: &mut Query,
    name: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, Error> {
    let Some(text) = query.text(name)? else {
        return Ok(None);
    };
    parse(&text).map(Some).map_err(|why| Error::invalid(name, format!("{name} is {text:?}; {why}")))
}
