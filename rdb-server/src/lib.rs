//! A FlareDB store.
//!
//! To embed one, build a [`config::Config`] and start a [`server::Store`]. The hidden modules are public only for
//! the simulator and the tests, and may change in any release.
//!
//! A request passes through `frontend`, `api`, `router`, `region` and `peer` to `rdb-raft` and `rdb-region`. Each
//! module imports only from those below it in this table.
//!
//! | Module | Contents |
//! |---|---|
//! | [`server`], [`service_manager`] | listeners, start-up and shutdown; systemd notifications |
//! | `raft_service`, `frontend` | gRPC and HTTP: decode, call the API, encode |
//! | `api` | every operation once, with validation, admission and request metrics |
//! | `store` | assembles a store without its listeners and runs its background tasks |
//! | `telemetry` | metrics and logs |
//! | `router`, `namespace` | from a namespace and key to a region |
//! | `region` | the interface to a region, which hides its peer from the modules above |
//! | `scrub` | background and on-demand checks of the data on disk |
//! | `stores` | collects the status of the other stores |
//! | `peer_manager`, `peer` | this store's replicas |
//! | `reload` | reloads the configuration |
//! | `cluster` | bootstrap, membership and the handshake between stores |
//! | `security` | certificates |
//! | `side_files` | files beside the database, for rebuilds |
//! | [`config`] | flags, environment variables and the configuration file |
//! | [`version`] | the version and commit of this build |

pub mod config;
pub mod server;
pub mod service_manager;
pub mod version;

mod frontend;
mod namespace;
mod peer_manager;
mod raft_service;
mod region;
mod router;
mod scrub;
mod security;
mod side_files;
mod startup;
mod stores;
mod telemetry;
mod users;

#[doc(hidden)]
pub mod api;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod inputs;
#[doc(hidden)]
pub mod peer;
#[doc(hidden)]
pub mod reload;
#[doc(hidden)]
pub mod store;

/// The JSON types of the HTTP API that `flaredb` also uses.
#[doc(hidden)]
pub mod json {
    pub use rdb_diagnostics::events::kind::{parse_severity, severity_name};
    pub use rdb_json::collections::{CollectionPage, Element};
    pub use rdb_json::conflicts::{Conflict, Dismissed, Restored};
    pub use rdb_json::events::{ClusterEvent, ClusterEvents, parse_time};
    pub use rdb_json::history::HistorySample;
    pub use rdb_json::kv::{Change, Entry, Receipt};
    pub use rdb_json::members::Member;
    pub use rdb_json::modes::{ModeChange, NamespaceMode, Plan, Usage};
    pub use rdb_json::namespaces::Namespace;
    pub use rdb_json::regions::RegionPlacement;
    pub use rdb_json::slow_log::SlowRequest;
    pub use rdb_json::text_or_base64;
    pub use rdb_json::txn::{parse as parse_txn, render as render_txn};
}

// The embedding interface names types from these modules.
pub use rdb_raft::transport;
pub use rdb_runtime::{clock, error, tasks};
pub use telemetry::{logging, metrics};
