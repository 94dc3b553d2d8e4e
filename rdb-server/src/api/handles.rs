//! The handles that services are built from. Each keeps only those that it uses.

use super::access::Access;
use crate::config::LiveConfig;
use crate::namespace::Namespaces;
use crate::region::Regions;
use crate::reload::Reloader;
use crate::router::Router;
use crate::store::StoreCore;
use crate::store::local::LocalStore;
use crate::stores::Stores;
use crate::telemetry::metrics::Metrics;
use rdb_request::client_buffers::{ClientBuffers, budget_for};
use rdb_types::StoreId;
use std::sync::Arc;

#[derive(Clone)]
pub(super) struct Handles {
    pub(super) store_id: StoreId,
    pub(super) config: LiveConfig,
    pub(super) router: Router,
    pub(super) regions: Regions,
    pub(super) store: LocalStore,
    pub(super) namespaces: Namespaces,
    pub(super) stores: Stores,
    pub(super) reloader: Arc<Reloader>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) access: Arc<Access>,
    pub(super) buffers: Arc<ClientBuffers>,
}

impl Handles {
    pub(super) fn new(core: &StoreCore) -> Handles {
        Handles {
            store_id: core.me(),
            config: core.config().clone(),
            router: core.router(),
            regions: core.regions(),
            store: LocalStore::new(core),
            namespaces: core.namespaces().clone(),
            stores: Stores::new(core.me(), core.manager().clone(), core.transport().clone()),
            reloader: core.reloader().clone(),
            metrics: core.metrics().clone(),
            access: Arc::new(Access::new(core)),
            buffers: ClientBuffers::new(budget_for(rdb_runtime::host::memory_limit_bytes())),
        }
    }
}
