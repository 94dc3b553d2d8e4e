//! A store that has once served an eventual namespace accepts writes to it, even when isolated.
//!
//! A store with a full disk is exempt. Writes that it admitted earlier wait for disk space.

use rdb_types::StoreId;

/// The invariant's name in reports.
pub const NAME: &str = "eventual writes are accepted alone";

/// Checks the reason for which a store rejected an eventual write. `full` means that its disk was full while the write
/// was in flight.
///
/// # Errors
/// The reason shows that the store depends on other stores.
pub fn check(store: StoreId, reason: &str, served_before: bool, full: bool) -> Result<(), String> {
    let needs_others = ["NO_QUORUM", "NOT_LEADER", "DEADLINE_EXCEEDED"].contains(&reason);
    if served_before && needs_others && !(full && reason == "DEADLINE_EXCEEDED") {
        return Err(format!("store {store} rejected an eventual write: {reason}"));
    }
    Ok(())
}

/// Checks that a rejection blames clock skew only if a clock has jumped or drifted.
///
/// # Errors
/// The reason is `CLOCK_SKEW`, but `clocks_are_right`.
pub fn despite_clock(store: StoreId, reason: &str, clocks_are_right: bool) -> Result<(), String> {
    if reason == "CLOCK_SKEW" && clocks_are_right {
        return Err(format!("store {store} returned {reason}, but no clock is skewed"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_false_clock_skew_error() {
        let one = StoreId::new(1).unwrap();
        assert!(despite_clock(one, "CLOCK_SKEW", true).is_err());
        assert!(despite_clock(one, "CLOCK_SKEW", false).is_ok());
    }

    #[test]
    fn detects_a_write_that_needs_a_quorum() {
        let one = StoreId::new(1).unwrap();
        assert!(check(one, "NO_QUORUM", true, true).is_err());
        assert!(check(one, "NO_QUORUM", false, false).is_ok());
        assert!(check(one, "CLOCK_SKEW", true, false).is_ok());
        assert!(check(one, "DEADLINE_EXCEEDED", true, false).is_err());
        assert!(check(one, "DEADLINE_EXCEEDED", true, true).is_ok());
    }
}
