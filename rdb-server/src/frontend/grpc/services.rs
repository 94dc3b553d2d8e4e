//! The type that implements the gRPC services for clients, and their routes.
//!
//! `async_trait` gives each method lifetime bounds, under which rustc does not cache its proofs of `Send` and `Sync`. It
//! would examine every type and future of the store again for each method. [`Services`] therefore hides the API behind
//! a trait object, and [`service!`] moves each method's body to a function without those bounds.

use crate::api::Api;
use rdb_proto::admin::admin_server::AdminServer;
use rdb_proto::archive::archive_server::ArchiveServer;
use rdb_proto::archives::archives_server::ArchivesServer;
use rdb_proto::auth::auth_server::AuthServer;
use rdb_proto::backup::backup_server::BackupServer;
use rdb_proto::collections::collections_server::CollectionsServer;
use rdb_proto::collections::functions_server::FunctionsServer;
use rdb_proto::diagnostics::diagnostics_server::DiagnosticsServer;
use rdb_proto::events::events_server::EventsServer;
use rdb_proto::kv::kv_server::KvServer;
use rdb_proto::migrations::migrations_server::MigrationsServer;
use rdb_proto::placement::placement_server::PlacementServer;
use rdb_proto::placement::zones_server::ZonesServer;
use rdb_proto::raft::join_server::JoinServer;
use rdb_proto::raft::raft_service_server::RaftServiceServer;
use rdb_proto::scrub::scrub_server::ScrubServer;
use rdb_proto::slowlog::slow_log_server::SlowLogServer;
use std::borrow::Borrow;
use std::sync::{Arc, LazyLock};
use tonic::service::{Routes, RoutesBuilder};

#[derive(Clone)]
pub(crate) struct Services {
    api: Arc<dyn Borrow<Api> + Send + Sync>,
    /// The decoder's message size limit, for error messages.
    pub(super) max_request_bytes: u64,
}

impl Services {
    pub(crate) fn api(&self) -> &Api {
        (*self.api).borrow()
    }
}

/// Implements a generated service trait. Its associated types come first.
macro_rules! service {
    (impl $service:ident for Services {
        $(type $stream:ident = $items:ty;)*
        $(async fn $name:ident($this:ident: &Services, $request:ident: $input:ty $(,)?) -> $output:ty $body:block)*
    }) => {
        impl $service for Services {
            $(type $stream = $items;)*

            $(fn $name<'a, 'call>(&'a self, request: $input) -> futures::future::BoxFuture<'call, $output>
            where
                'a: 'call,
            {
                fn start($this: &Services, $request: $input) -> futures::future::BoxFuture<'_, $output> {
                    Box::pin(async move $body)
                }
                start(self, request)
            })*
        }
    };
}
pub(crate) use service;

/// Routes the services, and reflection. `limit` is the size of the largest request.
pub(crate) fn routes(api: Arc<Api>, limit: usize) -> Routes {
    let all = Services { api, max_request_bytes: limit as u64 };
    let mut routes = RoutesBuilder::from(REFLECTION.clone());
    routes.add_service(KvServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(RaftServiceServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(AdminServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(ArchivesServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(AuthServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(ArchiveServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(BackupServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(CollectionsServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(DiagnosticsServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(EventsServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(FunctionsServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(MigrationsServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(PlacementServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(ScrubServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(SlowLogServer::new(all.clone()).max_decoding_message_size(limit));
    routes.add_service(ZonesServer::new(all.clone()).max_decoding_message_size(limit));
    // A corrupt store hands over its writes here, each with its merge state.
    routes.add_service(JoinServer::new(all).max_decoding_message_size(2 * limit.max(2 << 20)));
    routes.routes()
}

/// Decoding the descriptors is slow, so the stores of a process share the result.
static REFLECTION: LazyLock<Routes> = LazyLock::new(|| {
    let mut routes = Routes::builder();
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(rdb_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    if let (Ok(v1), Ok(v1alpha)) = (reflection().build_v1(), reflection().build_v1alpha()) {
        routes.add_service(v1).add_service(v1alpha);
    }
    routes.routes()
});
