//! Every switch terminates.
//!
//! Soon after all faults heal, every replica of every region has either reached the mode in the cluster tables or
//! rolled back.

/// The invariant's name in reports.
pub const NAME: &str = "a switch is done or undone";

/// Time limit after healing, in simulated milliseconds. A switch aborts after ten seconds, and then rolls back.
pub const WITHIN_MS: u64 = 30_000;

/// Checks that no switch is pending at the deadline. `why` describes the remaining work, if any.
///
/// # Errors
/// A switch is still pending.
pub fn check(why: Option<&str>) -> Result<(), String> {
    match why {
        None => Ok(()),
        Some(why) => Err(format!("{WITHIN_MS} ms after all faults healed: {why}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_stuck_switch() {
        check(None).unwrap();
        assert!(check(Some("a region is being sealed")).is_err());
    }
}
