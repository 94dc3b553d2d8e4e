//! Connects a store to its gRPC services, HTTP routes and peer transport.
//!
//! Accepting ([`Listen`]) and dialling ([`Dial`]) are arguments, so the simulator runs this code
//! over its own network.
//!
//! Invariant: every task that a handler spawns through the store's task registry ends with the
//! store.

use super::task_scope::TaskScopeLayer;
use crate::api::{Api, Health};
use crate::frontend::candidate::Trust;
use crate::frontend::grpc::{
    AdmissionLayer, ClientLayer, ClusterIdLayer, health_service, join_client, old_handshake,
    report_health, services,
};
use crate::frontend::http;
use crate::raft_service;
use crate::store::{StartError, StoreCore, StoreSetup};
use futures::TryStreamExt;
use rdb_raft::transport::SharedTransport;
use rdb_raft::transport::tcp::{
    Dial, Incoming, Listen, PeerService, Prober, TcpTransport, TcpWithTls,
};
use rdb_runtime::permits::Permits;
use rdb_types::StoreId;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Wraps the transport of a store, to inject faults.
pub type WrapTransport = Box<dyn FnOnce(StoreId, SharedTransport) -> SharedTransport + Send>;

/// A store with its front ends and peer transport.
pub struct FrontEnds {
    core: Arc<StoreCore>,
    transport: Arc<TcpTransport>,
    peer_service: Arc<PeerService>,
    permits: Arc<Permits>,
    api: Arc<Api>,
}

impl FrontEnds {
    /// Opens the store without dialling or serving anything. `wrap` wraps its peer transport. With TLS, `dial` is not used.
    ///
    /// # Errors
    /// The store cannot be opened.
    pub fn open(
        setup: StoreSetup,
        dial: Arc<dyn Dial>,
        wrap: Option<WrapTransport>,
    ) -> Result<Arc<FrontEnds>, StartError> {
        let options = raft_service::peer_options(&setup.config);
        let tls = crate::security::load(&setup.config).map_err(StartError::Disk)?;
        let dial = tls.clone().map_or(dial, |tls| Arc::new(TcpWithTls(tls)));
        let (mut dialler, address) = (None, setup.address.clone());
        let core = StoreCore::open(setup, join_client(dial.clone()), |me, cluster| {
            cluster.probe_with(Prober::new(dial.clone(), &options), &address);
            let transport = TcpTransport::with_dial(me, cluster.clone(), options.clone(), dial);
            dialler = Some(transport.clone());
            match wrap {
                Some(wrap) => wrap(me, transport),
                None => transport,
            }
        })?;
        let Some(transport) = dialler else {
            return Err(StartError::Disk("the store was not given a network".into()));
        };
        core.secure_with(tls)?;
        let peer_service = raft_service::peer_service(&core, &options);
        let permits = Permits::new(core.config().load().limits.max_connections as usize);
        core.metrics().attach(core.manager(), permits.clone());
        let api = Api::new(&core);
        Ok(Arc::new(FrontEnds { core, transport, peer_service, permits, api }))
    }

    /// The store's core.
    pub fn core(&self) -> &Arc<StoreCore> {
        &self.core
    }

    /// The operations that the front ends serve.
    pub fn api(&self) -> &Arc<Api> {
        &self.api
    }

    pub(super) fn tls(&self) -> Option<Arc<rdb_tls::Tls>> {
        self.core.manager().security().tls.get().cloned()
    }

    pub(super) fn health(&self) -> &Health {
        self.api.probes.health()
    }

    /// The routes of the HTTP port.
    pub fn http(&self) -> axum::Router {
        let scope = TaskScopeLayer::new(self.core.tasks().clone());
        http::routes(self.api.clone()).layer(scope)
    }

    /// The routes of the HTTP port during shutdown.
    pub fn last_http(&self) -> axum::Router {
        let scope = TaskScopeLayer::new(self.core.tasks().clone());
        http::shutdown_routes(self.api.clone()).layer(scope)
    }

    /// Serves the Redis protocol until `stop` is cancelled.
    pub(super) fn serve_resp(
        &self,
        port: rdb_redis_server::Port,
        listeners: Vec<rdb_redis_server::Listener>,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> + use<> {
        let served = rdb_redis_server::serve(
            port,
            listeners,
            self.api.redis.clone(),
            self.permits.clone(),
            self.tls(),
            stop,
        );
        self.core.tasks().within(|| rdb_runtime::tasks::inherit(served))
    }

    /// Ends the streams of other stores, and watches, which never end by themselves.
    pub fn close(&self) {
        self.core.manager().watches().close();
        self.peer_service.close();
    }

    /// Ends the connections to other stores.
    pub fn hang_up(&self) {
        self.transport.shutdown();
    }

    /// Serves gRPC on `listener` in `tasks` until `stop` is cancelled.
    pub fn serve<L: Listen>(&self, tasks: &mut JoinSet<()>, listener: L, stop: &CancellationToken) {
        let core = &self.core;
        let config = core.config().load();
        let limits = &config.limits;
        let max_request = limits.max_request.as_bytes() as usize;
        let (health_reporter, health) = health_service(self.health());
        let clients = ClientLayer::new(
            max_request as u64,
            self.tls().is_some(),
            self.api.gate.buffers().clone(),
        );
        let incoming = Incoming::new(listener, self.permits.clone()).with_tls(self.tls());
        let incoming = incoming.with_frames(&self.peer_service, core.tasks()).map_ok({
            let clients = clients.clone();
            move |connection| clients.meter(connection)
        });
        let trust = Trust { has_tls: self.tls().is_some(), is_insecure: config.auth.insecure };
        let routes = services::routes(self.api.clone(), max_request);
        let server = crate::frontend::grpc::server()
            .layer(ClusterIdLayer::new(core.cluster().clone()))
            .layer(clients)
            .layer(AdmissionLayer::new(self.api.clone()))
            .layer(TaskScopeLayer::new(core.tasks().clone()))
            .add_routes(old_handshake::route(routes, core.cluster().clone(), trust))
            .add_service(health)
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        tasks.spawn(async move {
            if let Err(error) = server.await {
                tracing::error!(%error, "the gRPC port is closed");
            }
        });
        let (health, stop) = (self.health().clone(), stop.clone());
        tasks.spawn(report_health(health_reporter, health, stop));
    }
}
