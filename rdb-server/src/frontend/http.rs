//! The HTTP port: the JSON gateway, its OpenAPI document, and the probes.
//!
//! Owns the routes, and what a request and an answer look like in HTTP. Decides nothing: every route makes the
//! same message that a gRPC client would send, calls the same service with it, in this process, and writes down
//! what came back. So limits, deadlines, request ids, sessions, metrics and refusals are those of gRPC.
//!
//! | File | Owns |
//! |---|---|
//! | `call.rs` | a request: address, parameters, headers, body, deadline |
//! | `kv.rs`, `listing.rs` | keys and values; many of them, streamed |
//! | `namespaces.rs`, `modes.rs`, `conflicts.rs`, `cluster.rs` | what people and tools ask |
//! | `shapes.rs`, `bytes.rs`, `query.rs` | JSON documents; bytes in addresses and in JSON; parameters |
//! | `problem.rs` | refusals |
//! | `openapi.rs` | the document that describes all this, and the page that shows it |
//! | `probes.rs`, `accept.rs` | `/livez`, `/readyz`, `/metrics`; connections |
//!
//! Invariants: no value of a client is ever served as something that a browser would run; what was refused
//! here never reached a service, and a change that was is `not_applied`.

mod cluster;
mod conflicts;
mod encoding;
mod etag;
mod kv;
mod listener;
mod modes;
mod namespaces;
mod openapi;
mod probes;
mod problem;
mod query;
mod request;
mod scan;
mod types;

pub(crate) use listener::Bounded;
pub use listener::{CONNECTIONS, IDLE};

use crate::api::Api;
use crate::error::Error;
use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::middleware;
use axum::response::Response;
use axum::routing::get;
use problem::Problem;
use rdb_types::Reason;
use std::sync::Arc;

/// The routes. Each of `/v1` stands in [`openapi::ApiDoc`], too; a test compares them.
pub(crate) fn routes(api: Arc<Api>) -> Router {
    let key = || get(kv::get).put(kv::put).delete(kv::delete);
    Router::new()
        .route("/v1/kv/{ns}", get(scan::list))
        // A key that is written down without %2F is the same key.
        .route("/v1/kv/{ns}/{*key}", key())
        // The empty key: refused as such, and not as an address that is not there.
        .route("/v1/kv/{ns}/", key())
        .route(
            "/v1/namespaces",
            get(namespaces::list).post(namespaces::create),
        )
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
        .route(
            "/v1/namespaces/{ns}/replication",
            get(namespaces::replication),
        )
        .route("/v1/namespaces/{ns}/conflicts", get(conflicts::list))
        .route(
            "/v1/namespaces/{ns}/conflicts/restore",
            axum::routing::post(conflicts::restore),
        )
        .route("/v1/cluster", get(cluster::show))
        .route("/openapi.json", get(openapi::document))
        .route("/docs", get(openapi::page))
        .merge(probes::routes())
        .with_state(api)
        .fallback(async |request: Request| Problem::no_route(request.uri().path()))
        .method_not_allowed_fallback(async |request: Request| {
            Problem::no_method(request.method().as_str(), request.uri().path())
        })
        .layer(middleware::map_response(safe))
}

/// What is left of them while the store ends: the probes, for who has to see that it leaves. All else is refused, and was
/// not applied.
pub(crate) fn last_routes(api: Arc<Api>) -> Router {
    probes::routes()
        .with_state(api)
        .fallback(async || {
            Problem::refused(Error::new(
                Reason::NotReady,
                "this store is shutting down: ask another one",
            ))
        })
        .layer(middleware::map_response(safe))
}

/// Whatever is answered is what its Content-Type says, whoever wrote it.
async fn safe(mut response: Response) -> Response {
    let nosniff = HeaderValue::from_static("nosniff");
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}
