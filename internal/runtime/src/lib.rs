//! A store's access to its environment: everything that the simulator replaces or seeds.
//!
//! | Module | Contents |
//! |---|---|
//! | [`tasks`] | per-store task registry, seeded RNG and blocking pool |
//! | [`prefetch`] | loads uncached records on that pool |
//! | [`watch`] | a watch channel with a deterministic wake-up order |
//! | [`clock`] | wall time, HLC timestamps and skew detection |
//! | [`disk_health`] | whether the disk is slow, and the store leaves its work to others |
//! | [`disk_space`] | which writes to reject when disk space is low |
//! | [`host`] | memory, file and CPU usage of the process |
//! | [`permits`] | connection limits |
//! | [`error`] | the error type of all server crates, and its wire forms |
//! | [`units`] | sizes and durations as text |
//! | [`store_keys`] | keys of the rows that belong to the store rather than a region |

pub mod clock;
pub mod disk_health;
pub mod disk_space;
pub mod error;
pub mod host;
pub mod permits;
pub mod prefetch;
pub mod store_keys;
pub mod tasks;
pub mod units;
pub mod watch;
