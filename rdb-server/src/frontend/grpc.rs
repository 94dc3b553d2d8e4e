//! The gRPC front end: the `Kv`, `Admin`, `Archive`, `Archives`, `Auth`, `Backup`, `Collections`, `Diagnostics`, `Events`, `Join`, `Migrations`, `Placement`, `Scrub`, `SlowLog` and health services, and their middleware.
//!
//! The namespace and mode endpoints are in [`crate::raft_service`].

mod admin;
mod admission;
mod archives;
mod auth;
mod backup;
mod cluster_id;
mod collections;
mod diagnostics;
mod events;
mod health;
mod join;
mod kv;
mod lists;
mod middleware;
mod migrations;
pub(crate) mod old_handshake;
mod placement;
mod request_body;
mod scrub;
mod server;
pub(crate) mod services;
mod slow_log;

pub(crate) use admission::AdmissionLayer;
pub(crate) use cluster_id::ClusterIdLayer;
pub(crate) use health::{health_service, report_health};
pub use join::join_client;
pub(crate) use middleware::{ClientLayer, accept};
pub(crate) use server::server;

use crate::api::{ApiError, ApiResult, ApiStream};
use futures::TryStreamExt;
use futures::stream::ErrInto;
use tonic::{Response, Status};

/// The result of a gRPC handler.
pub(crate) type Reply<T> = Result<Response<T>, Status>;

/// An API stream with its errors converted to gRPC statuses.
pub(crate) type ReplyStream<T> = ErrInto<ApiStream<T>, Status>;

pub(crate) fn reply<T>(result: ApiResult<T>) -> Reply<T> {
    Ok(Response::new(result?))
}

pub(crate) fn reply_stream<T>(result: ApiResult<ApiStream<T>>) -> Reply<ReplyStream<T>> {
    Ok(Response::new(result?.err_into()))
}

impl From<ApiError> for Status {
    fn from(failed: ApiError) -> Status {
        failed.error.to_status(failed.idempotent)
    }
}
