//! The `/livez`, `/readyz` and `/metrics` endpoints.
//!
//! `/readyz` prints one line per item: `[+]` passed, `[-]` failed, `[!]` a warning that does not
//! affect readiness.

use super::problem::Problem;
use super::query::Query;
use crate::api::Api;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use rdb_request::context::{Caller, Credentials, RequestContext};
use std::sync::Arc;

const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(super) fn routes() -> Router<Arc<Api>> {
    Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
}

async fn readyz(
    State(api): State<Arc<Api>>,
    Extension(credentials): Extension<Credentials>,
    RawQuery(query): RawQuery,
) -> Result<Response, Problem> {
    // Unknown parameters are ignored, because load balancers may add their own.
    let verbose = Query::parse(query.as_deref()).and_then(|mut query| query.switch("verbose"));
    let verbose = verbose.map_err(|error| Problem::of(&error))?;
    let context = RequestContext::new(Caller::Http, None).with_credentials(credentials);
    let (checks, notes) = api.probes.readiness(&context, verbose).await?;
    let mut text = String::new();
    for check in &checks {
        text += &match &check.problem {
            Some(problem) => format!("[-] {}: {problem}\n", check.name),
            None if verbose => format!("[+] {}: ok\n", check.name),
            None => continue,
        };
    }
    for note in &notes {
        text += &match &note.text {
            Err(warning) => format!("[!] {}: {warning}\n", note.name),
            Ok(_) if !verbose => continue,
            Ok(detail) if detail.is_empty() => format!("[+] {}: ok\n", note.name),
            Ok(detail) => format!("[+] {}: ok ({detail})\n", note.name),
        };
    }
    if checks.iter().any(|check| check.problem.is_some()) {
        return Ok((StatusCode::SERVICE_UNAVAILABLE, text).into_response());
    }
    Ok((text + "ready\n").into_response())
}

async fn metrics(
    State(api): State<Arc<Api>>,
    Extension(credentials): Extension<Credentials>,
) -> Result<Response, Problem> {
    let context = RequestContext::new(Caller::Http, None).with_credentials(credentials);
    Ok(match api.probes.metrics(&context).await? {
        Ok(text) => ([(header::CONTENT_TYPE, OPENMETRICS)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    })
}
