//! Identifies this build.

use std::sync::OnceLock;

/// The version, which ends in `-dev` between releases.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The abbreviated git commit at which this library was compiled, or `unknown`. Uncommitted changes do not show.
pub const COMMIT: &str = rdb_commit::commit!();
/// Both, as `--version` prints them.
pub const FULL: &str = concat!(env!("CARGO_PKG_VERSION"), " (", rdb_commit::commit!(), ")");

static PROGRAM: OnceLock<(&str, String)> = OnceLock::new();

/// Sets the commit of the program. It can be newer than [`COMMIT`], because a commit alone does not rebuild the library.
#[doc(hidden)]
pub fn set_commit(commit: &'static str) {
    PROGRAM.get_or_init(|| (commit, format!("{VERSION} ({commit})")));
}

pub(crate) fn commit() -> &'static str {
    PROGRAM.get().map_or(COMMIT, |(commit, _)| commit)
}

/// Like [`FULL`], with the commit of the program.
#[doc(hidden)]
pub fn full() -> &'static str {
    PROGRAM.get().map_or(FULL, |(_, full)| full)
}
