//! The HTTP front end: the JSON API, its OpenAPI document, the probes and the web console.
//!
//! Every route calls [`Api`], so limits, request ids, sessions, metrics and errors match gRPC.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`kv`], [`scan`], [`folders`], [`search`], [`watch`], [`txn`], [`collections`], [`namespaces`], [`modes`], [`conflicts`], [`cluster`], [`members`], [`tokens`], [`event_log`], [`diagnostics`] | the `/v1` handlers |
//! | [`probes`], [`openapi`] | health, metrics and API documentation |
//! | [`console`] | the files of the web console |
//! | [`request`], [`query`], [`json`], [`encoding`] | request parsing |
//! | [`preconditions`], [`etag`] | conditional requests |
//! | [`rdb_json`], [`problem`], [`events`] | JSON request, response and error bodies; server-sent events |
//! | [`listener`], [`callers`] | connection limits and TLS; credentials and browser checks |
//!
//! Invariants:
//! - A stored value is never served with a content type that a browser would execute.
//! - A write that is rejected before it reaches the API is `not_applied`.

mod callers;
mod cluster;
mod collections;
mod conflicts;
mod console;
mod diagnostics;
mod edits;
mod encoding;
mod etag;
mod event_log;
mod events;
mod folders;
mod json;
mod kv;
mod listener;
mod members;
mod modes;
mod namespaces;
mod openapi;
mod preconditions;
mod probes;
mod problem;
mod query;
mod request;
mod scan;
mod search;
mod tokens;
mod txn;
mod watch;

pub(super) use listener::Remote;
pub(crate) use listener::serve;
pub use listener::{IDLE_TIMEOUT, MAX_CONNECTIONS};
pub(crate) use problem::Problem;

use crate::api::Api;
use axum::Router;
use axum::extract::Request;
use axum::middleware;
use axum::routing::get;
use rdb_runtime::error::Error;
use rdb_types::Reason;
use std::sync::Arc;

/// Builds the router. Every `/v1` route must also be in [`openapi::ApiDoc`]; a test compares them.
pub(crate) fn routes(api: Arc<Api>) -> Router {
    let key = || get(kv::get).put(kv::put).delete(kv::delete);
    Router::new()
        .route("/v1/kv/{ns}", get(scan::list))
        .route("/v1/folders/{ns}", get(folders::list))
        .route("/v1/collections/{ns}/{*key}", get(collections::read).post(edits::element))
        .route("/v1/edits/{ns}/{*key}", axum::routing::post(edits::key))
        .route("/v1/search/{ns}", get(search::page))
        .route("/v1/watch/{ns}", get(watch::stream))
        .route("/v1/txn/{ns}", axum::routing::post(txn::run))
        .route("/v1/namespaces", get(namespaces::list).post(namespaces::create))
        .route(
            "/v1/namespaces/{ns}",
            get(namespaces::describe)
                .put(namespaces::replace)
                .patch(namespaces::change)
                .delete(namespaces::delete),
        )
        .route(
            "/v1/namespaces/{ns}/mode",
            get(modes::show).put(modes::switch).delete(modes::cancel),
        )
        .route("/v1/namespaces/{ns}/replication", get(namespaces::replication))
        .route("/v1/namespaces/{ns}/conflicts", get(conflicts::list))
        .route("/v1/namespaces/{ns}/conflicts/restore", axum::routing::post(conflicts::restore))
        .route("/v1/namespaces/{ns}/conflicts/dismiss", axum::routing::post(conflicts::dismiss))
        .route("/v1/namespaces/{ns}/quota", axum::routing::patch(namespaces::set_quota))
        .route(
            "/v1/namespaces/{ns}/notifications",
            axum::routing::put(namespaces::set_notifications),
        )
        .route("/v1/cluster", get(cluster::show))
        .route("/v1/status", get(cluster::diagnose))
        .route("/v1/regions", get(cluster::regions))
        .route("/v1/events", get(event_log::list))
        .route("/v1/history", get(diagnostics::history))
        .route("/v1/slowlog", get(diagnostics::slow_requests))
        .route("/v1/clients", get(diagnostics::clients))
        .route("/v1/auth", get(tokens::caller))
        .route("/v1/tokens", get(tokens::list).post(tokens::create))
        .route("/v1/tokens/{name}", axum::routing::delete(tokens::revoke))
        .route("/v1/tokens/{name}/rotate", axum::routing::post(tokens::rotate))
        .route("/v1/members", get(members::list))
        .route("/v1/members/{id}", axum::routing::delete(members::remove))
        .route("/v1/members/{id}/role", axum::routing::put(members::set_role))
        .route("/openapi.json", get(openapi::document))
        .route("/docs", get(openapi::page))
        .merge(probes::routes())
        .merge(console::routes())
        // Covers the routes above. The routes of a key evaluate their own preconditions.
        .route_layer(middleware::from_fn_with_state(api.clone(), preconditions::guard))
        // A slash in a key may be written with or without %2F.
        .route("/v1/kv/{ns}/{*key}", key())
        // Rejects the empty key as invalid, not as an unknown route.
        .route("/v1/kv/{ns}/", key())
        .with_state(api.clone())
        .fallback(async |request: Request| Problem::no_route(request.uri().path()))
        .method_not_allowed_fallback(async |request: Request| {
            Problem::no_method(request.method().as_str(), request.uri().path())
        })
        .layer(middleware::from_fn_with_state(api, callers::check_caller))
        .layer(middleware::from_fn(events::keep_reconnecting))
}

/// The routes during shutdown: the probes still respond, and everything else is rejected.
pub(crate) fn shutdown_routes(api: Arc<Api>) -> Router {
    probes::routes()
        .route_layer(middleware::from_fn_with_state(api.clone(), preconditions::guard))
        .with_state(api.clone())
        .fallback(async || {
            Problem::rejected(Error::new(
                Reason::NotReady,
                "this store is shutting down: use another store",
            ))
        })
        .layer(middleware::from_fn_with_state(api, callers::check_caller))
        .layer(middleware::from_fn(events::keep_reconnecting))
}
