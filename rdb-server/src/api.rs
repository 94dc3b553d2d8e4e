//! Every client operation, implemented once and independent of any protocol.
//!
//! A front end decodes a request, builds a [`RequestContext`], calls one method of a service and
//! encodes the result. Authorization ([`access`]), the [`audit`] log, validation, admission, deadlines and request
//! metrics belong here. The
//! protobuf messages serve as plain data types; no tonic or axum type appears in this module.
//!
//! | Module | Operations |
//! |---|---|
//! | [`kv`] | get, put, delete, compare-and-swap, scan, watch, batch, transactions; read and export collections |
//! | [`redis`], [`load`] | the store's side of the Redis server; loads of collections |
//! | [`primary`] | the announced primary for Sentinel and Cluster clients |
//! | [`dispatcher`], [`forwarded`] | the requests of other stores, and of those that have no replica of a namespace |
//! | [`namespaces`] | create, update, delete, describe, list, replication status |
//! | [`modes`] | show and switch consistency modes |
//! | [`conflicts`] | list, restore and dismiss writes that lost a conflict |
//! | [`backup`], [`loading`] | stream a backup, and load a namespace |
//! | [`archives`] | record the progress of continuous backups |
//! | [`migrations`] | record imports from Redis servers, and exports to them |
//! | [`scrub`] | check a namespace on the disks of its stores |
//! | [`slow`] | list and reset slow requests |
//! | [`diagnostics`] | the stores' history, configuration and Redis connections |
//! | [`admin`] | cluster status, leadership transfer, reload, log level, clock |
//! | [`events`] | list the cluster's events |
//! | [`members`] | add, list, remove, promote and demote stores |
//! | [`placement`] | enable and pause placement, set a number of replicas, list and move regions |
//! | [`tokens`] | enable auth; create, list, rotate and revoke tokens; change Redis users |
//! | [`rdb`] | load an RDB file into a new store, and write one for `SAVE` and `SYNC` |
//! | [`health`] | readiness and metrics |
//!
//! The operations that the simulator calls return boxed futures, because an `async fn` is compiled again in every crate that polls it.
//!
//! Invariant: every operation passes through the [`gate`] before it reads or changes any data.

mod access;
mod admin;
mod archives;
mod audit;
mod backup;
mod bounds;
mod conflicts;
mod diagnostics;
mod dispatcher;
mod error;
mod events;
mod forwarded;
mod gate;
mod handles;
mod health;
mod kv;
mod load;
mod loading;
mod members;
mod migrations;
mod modes;
mod namespaces;
mod placement;
mod primary;
mod rate;
mod rdb;
mod redis;
mod replication;
mod scrub;
mod sharding;
mod slow;
mod strays;
mod tokens;
mod walk;
mod wall_time;

pub use conflicts::element_of;
pub use error::{ApiError, ApiResult, ApiStream};
pub(crate) use health::Health;
pub(crate) use kv::{FolderRequest, Snapshot};
pub(crate) use rdb::check_first_load;
pub use rdb_request::context::{Caller, RequestContext};

use crate::store::StoreCore;
use dispatcher::Dispatcher;
use handles::Handles;
use rdb_redis_server::Redis;
use std::sync::Arc;

/// The services of one store. No service refers back to this.
pub struct Api {
    /// Reads and writes keys.
    pub keys: Arc<kv::KeyService>,
    /// Streams backups.
    pub backup: Arc<backup::BackupService>,
    /// Adds, lists and removes stores.
    pub members: Arc<members::MemberService>,
    pub(crate) gate: Arc<gate::Gate>,
    pub(crate) catalog: Arc<namespaces::NamespaceService>,
    pub(crate) modes: Arc<modes::ModeService>,
    /// Lists, restores and dismisses conflicts.
    pub conflicts: Arc<conflicts::ConflictService>,
    pub(crate) loading: Arc<loading::LoadingService>,
    pub(crate) admin: Arc<admin::AdminService>,
    pub(crate) placement: Arc<placement::PlacementService>,
    pub(crate) shards: Arc<sharding::ShardService>,
    pub(crate) tokens: Arc<tokens::TokenService>,
    pub(crate) events: Arc<events::EventService>,
    pub(crate) slow_log: Arc<slow::SlowLogService>,
    pub(crate) diagnostics: Arc<diagnostics::DiagnosticsService>,
    pub(crate) scrub: Arc<scrub::ScrubService>,
    pub(crate) probes: Arc<health::ProbeService>,
    pub(crate) primary: Arc<primary::PrimaryService>,
    pub(crate) loads: Arc<load::LoadService>,
    pub(crate) migrations: Arc<migrations::MigrationService>,
    pub(crate) archives: Arc<archives::ArchiveService>,
    pub(crate) forwarded: Arc<forwarded::ForwardedService>,
    /// Runs Redis commands.
    pub redis: Arc<Redis>,
    saver: Arc<rdb::Saver>,
    clock: Arc<rdb_runtime::clock::StoreClock>,
    /// The peer manager has only a weak reference.
    _dispatcher: Arc<Dispatcher>,
}

impl Api {
    /// Creates the services. All front ends must share them, because they hold the limits on concurrent reads and scans,
    /// and on the memory of clients.
    pub fn new(core: &StoreCore) -> Arc<Api> {
        let handles = &Handles::new(core);
        let gate = gate::Gate::new(handles);
        let catalog = namespaces::NamespaceService::new(handles, &gate);
        let modes = modes::ModeService::new(handles, &gate);
        let backup = backup::BackupService::new(handles, &gate, &catalog);
        let keys = kv::KeyService::new(handles, &gate, &catalog, &backup);
        let loading = loading::LoadingService::new(handles, &gate, &keys);
        let members = members::MemberService::new(handles, &gate);
        let directives = namespaces::DirectiveService::new(core, handles, &catalog);
        let admin = admin::AdminService::new(handles, &gate, &directives);
        let placement = placement::PlacementService::new(handles, &gate, &catalog, &admin);
        let shards = sharding::ShardService::new(handles, &gate, &placement);
        let tokens = tokens::TokenService::new(handles, &gate);
        let events = events::EventService::new(handles, &gate);
        let slow_log = slow::SlowLogService::new(handles, &gate);
        let diagnostics = diagnostics::DiagnosticsService::new(handles, &gate);
        let scrub = scrub::ScrubService::new(handles, &gate, &catalog);
        let probes = health::ProbeService::new(handles, &gate, Health::new(core));
        let primary = primary::PrimaryService::new(handles, &gate, probes.health().clone());
        let saver = rdb::Saver::new(handles, &gate, &backup, &keys);
        let redis_store = redis::RedisStore::new(
            handles,
            &gate,
            &catalog,
            &keys,
            &slow_log,
            &primary,
            (&tokens, saver.clone()),
        );
        let redis = Redis::new(
            core.me(),
            redis_store,
            handles.access.clone(),
            core.tasks().clone(),
            handles.buffers.clone(),
            core.manager().hub().clone(),
            core.manager().clients().clone(),
        );
        let conflicts = conflicts::ConflictService::new(handles, &gate, &catalog, &redis);
        let loads = load::LoadService::new(handles, &gate, &keys, &redis);
        let migrations = migrations::MigrationService::new(handles, &gate, &redis);
        let archives = archives::ArchiveService::new(handles, &gate);
        let forwarded = forwarded::ForwardedService::new(handles, &keys, &conflicts, &redis);

        let dispatcher = Arc::new(Dispatcher {
            regions: core.regions(),
            keys: keys.clone(),
            redis: redis.clone(),
            primary: primary.clone(),
            backup: backup.clone(),
            loading: loading.clone(),
            forwarded: forwarded.clone(),
            diagnostics: diagnostics.clone(),
            scrub: scrub.clone(),
        });
        let weak = Arc::downgrade(&dispatcher);
        core.manager().dispatch_to(Box::new(move |from, request, timeout| {
            Some(weak.upgrade()?.handle(from, request, timeout))
        }));
        core.tasks().spawn_vital(keys.clone().run_caches());
        core.tasks().spawn_vital(loading.clone().publish_loads());
        core.tasks().spawn_vital(namespaces::follow_databases(handles.clone(), redis.clone()));
        if gate.config().auth.declares_users() || core.has_stored_users() {
            handles.access.startup().require(crate::startup::Step::Users);
        }
        rdb::Loader::new(handles, &catalog, &loads, &loading, &redis).start(
            core,
            directives,
            saver.clone(),
        );
        // A simulated store writes no files.
        if core.has_data_dir() || gate.config().resp.directives.rdb_file.is_some() {
            core.tasks().spawn_vital(saver.clone().follow_rules());
        }
        // Only a simulated store has no data directory, and its configuration is never reloaded.
        if core.has_data_dir() || gate.config().auth.declares_users() {
            core.tasks().spawn(tokens.clone().keep_declared_users(handles.reloader.clone()));
            core.tasks().spawn(handles.access.clone().confirm_tokens());
        }
        if let Some(path) = gate.config().auth.root_token_file.clone() {
            core.tasks().spawn(tokens.clone().apply_root_token_file(path));
        }
        Arc::new(Api {
            gate,
            catalog,
            keys,
            modes,
            conflicts,
            backup,
            loading,
            members,
            admin,
            placement,
            shards,
            tokens,
            events,
            slow_log,
            diagnostics,
            scrub,
            probes,
            loads,
            migrations,
            archives,
            forwarded,
            redis,
            primary,
            saver,
            clock: core.manager().context().clock.clone(),
            _dispatcher: dispatcher,
        })
    }

    /// Writes the RDB file if `SHUTDOWN`, `choice` or the rules of `save` ask for it, in that order.
    pub(crate) async fn save_at_exit(&self, choice: Option<bool>) {
        self.saver.save_at_exit(self.redis.saves_at_exit().or(choice)).await;
    }

    /// Takes part in announcing a primary to Redis clients. A store without addresses only helps to choose it. Call it once.
    pub fn start_discovery(&self, addresses: Option<rdb_proto::raft::RedisAddresses>) {
        self.primary.start(self.redis.clone(), addresses);
    }
}
