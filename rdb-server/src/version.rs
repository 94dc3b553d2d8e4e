//! Identifies this build.

/// The version, which ends in `-dev` between releases.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The abbreviated git commit, or `unknown`. Uncommitted changes do not show.
pub const COMMIT: &str = env!("RDB_COMMIT");
/// Both, as `--version` prints them.
pub const FULL: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("RDB_COMMIT"), ")");
