//! The gRPC services of `raft_server.proto` and `peer.proto`: the mode endpoints and the peer stream.
//!
//! [`RaftService`] exposes namespaces, mode state and mismatches, replication lag, quorum status
//! and conflicts to clients. Like every front end it only calls [`crate::api`]. [`peer_service`]
//! connects the stream from other stores to this store's replicas.

use crate::config::Config;
use crate::frontend::grpc::services::{Services, service};
use crate::frontend::grpc::{Reply, ReplyStream, accept, reply, reply_stream};
use crate::store::StoreCore;
use futures::TryStreamExt;
use rdb_proto::raft::{self, raft_service_server::RaftService};
use rdb_raft::transport::tcp::{PeerService, TcpOptions};
use rdb_region::eventual::applier::MAX_ENTRY_BYTES;
use rdb_types::StoreId;
use std::sync::Arc;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response};

/// Response header of a conflict listing: the stores whose logs are missing, such as `1,3`.
const MISSING_STORES: &str = "flaredb-missing-stores";
/// Another: the number of conflicts that the log had no space for, since the last acknowledgement.
const DROPPED: &str = "flaredb-dropped-conflicts";
/// The header that divides a restore or a dismissal of conflicts into steps.
const CURSOR: &str = "flaredb-cursor";

fn cursor_of<T>(request: &Request<T>) -> Option<String> {
    request.metadata().get(CURSOR).map(|it| String::from_utf8_lossy(it.as_bytes()).into_owned())
}

fn with_cursor<T>((message, cursor): (T, Option<String>)) -> Response<T> {
    let mut response = Response::new(message);
    if let Some(value) = cursor.and_then(|it| MetadataValue::try_from(it).ok()) {
        response.metadata_mut().insert(CURSOR, value);
    }
    response
}

/// The options for both ends of the peer stream.
pub(crate) fn peer_options(config: &Config) -> TcpOptions {
    let mut options = TcpOptions::default();
    // A peer message must fit at least one entry. That of a Raft log can hold a whole client request, and that of an origin
    // log may follow 1 MiB of others.
    let max_request = usize::try_from(config.limits.max_request.as_bytes()).unwrap_or(usize::MAX);
    options.max_message_bytes =
        max_request.saturating_mul(2).max(MAX_ENTRY_BYTES).saturating_add(2 << 20);
    options.require_certificate = config.tls.cert.is_some();
    options.is_insecure = config.auth.insecure;
    options
}

/// The server end of the peer stream. The cluster checks each handshake, and the peer manager
/// dispatches each message to its region.
pub(crate) fn peer_service(core: &StoreCore, options: &TcpOptions) -> Arc<PeerService> {
    PeerService::new(core.manager().clone(), core.cluster().clone(), options)
}

service!(impl RaftService for Services {
type UpdateNamespaceModeStream = ReplyStream<raft::ModeChange>;
type ListConflictsStream = ReplyStream<raft::Conflict>;

    async fn get_mode(services: &Services, request: Request<raft::GetModeRequest>) -> Reply<raft::NamespaceMode> {
        let (context, request) = accept(request);
        reply(services.api().modes.get_mode(&context, &request.namespace).await)
    }

    async fn list_namespace_modes(
        services: &Services,
        request: Request<raft::ListNamespaceModesRequest>,
    ) -> Reply<raft::ListNamespaceModesResponse> {
        let (context, _) = accept(request);
        let namespaces = services.api().modes.list_namespace_modes(&context).await?;
        Ok(Response::new(raft::ListNamespaceModesResponse { namespaces }))
    }

    async fn update_namespace_mode(
        services: &Services,
        request: Request<raft::UpdateNamespaceModeRequest>,
    ) -> Reply<ReplyStream<raft::ModeChange>> {
        let (context, request) = accept(request);
        reply_stream(services.api().modes.update_namespace_mode(&context, &request).await)
    }

    async fn create_namespace(
        services: &Services,
        request: Request<raft::CreateNamespaceRequest>,
    ) -> Reply<raft::Namespace> {
        let (context, request) = accept(request);
        reply(services.api().catalog.create_namespace(&context, &request).await)
    }

    async fn update_namespace(
        services: &Services,
        request: Request<raft::UpdateNamespaceRequest>,
    ) -> Reply<raft::Namespace> {
        let (context, request) = accept(request);
        reply(services.api().catalog.update_namespace(&context, &request).await)
    }

    async fn delete_namespace(
        services: &Services,
        request: Request<raft::DeleteNamespaceRequest>,
    ) -> Reply<raft::DeleteNamespaceResponse> {
        let (context, request) = accept(request);
        services.api().catalog.delete_namespace(&context, &request.name).await?;
        Ok(Response::new(raft::DeleteNamespaceResponse {}))
    }

    async fn describe_namespace(
        services: &Services,
        request: Request<raft::DescribeNamespaceRequest>,
    ) -> Reply<raft::Namespace> {
        let (context, request) = accept(request);
        reply(services.api().catalog.describe_namespace(&context, &request.name).await)
    }

    async fn list_namespaces(
        services: &Services,
        request: Request<raft::ListNamespacesRequest>,
    ) -> Reply<raft::ListNamespacesResponse> {
        let (context, _) = accept(request);
        let namespaces = services.api().catalog.list_namespaces(&context).await?;
        Ok(Response::new(raft::ListNamespacesResponse { namespaces }))
    }

    async fn replication_status(
        services: &Services,
        request: Request<raft::ReplicationStatusRequest>,
    ) -> Reply<raft::ReplicationStatusResponse> {
        let (context, request) = accept(request);
        let regions = services.api().catalog.replication_status(&context, &request.namespace).await?;
        Ok(Response::new(raft::ReplicationStatusResponse { regions }))
    }

    async fn list_conflicts(
        services: &Services,
        request: Request<raft::ListConflictsRequest>,
    ) -> Reply<ReplyStream<raft::Conflict>> {
        let (context, request) = accept(request);
        let (rows, omitted) = services.api().conflicts.list_conflicts(&context, &request).await?;
        let mut response = Response::new(services.api().pages_in_wall_time(rows).err_into());
        response.metadata_mut().insert(DROPPED, omitted.dropped.into());
        let missing: Vec<String> = omitted.stores.iter().map(StoreId::to_string).collect();
        if !missing.is_empty()
            && let Ok(value) = MetadataValue::try_from(missing.join(","))
        {
            response.metadata_mut().insert(MISSING_STORES, value);
        }
        Ok(response)
    }

    async fn restore_conflict(
        services: &Services,
        request: Request<raft::RestoreConflictRequest>,
    ) -> Reply<raft::RestoreConflictResponse> {
        let cursor = cursor_of(&request);
        let (context, request) = accept(request);
        Ok(with_cursor(
            services.api().conflicts.restore_conflicts(&context, &request, cursor.as_deref()).await?,
        ))
    }

    async fn dismiss_conflicts(
        services: &Services,
        request: Request<raft::DismissConflictsRequest>,
    ) -> Reply<raft::DismissConflictsResponse> {
        let cursor = cursor_of(&request);
        let (context, request) = accept(request);
        Ok(with_cursor(
            services.api().conflicts.dismiss_conflicts(&context, &request, cursor.as_deref()).await?,
        ))
    }
});
