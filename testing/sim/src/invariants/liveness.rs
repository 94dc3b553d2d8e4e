//! After all faults heal, every store serves writes and linearizable reads.

/// The invariant's name in reports.
pub const NAME: &str = "goes on after healing";

/// Time limit after healing, in simulated milliseconds. All stores may have to start, elect leaders and catch up.
pub const WITHIN_MS: u64 = 15_000;

/// The same as a duration.
pub const WITHIN: std::time::Duration = std::time::Duration::from_millis(WITHIN_MS);
