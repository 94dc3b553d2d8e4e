//! A store that has once served an eventual namespace accepts writes to it, even when isolated.
//!
//! A store with a full disk is exempt. Writes that it admitted earlier wait for disk space.

use rdb_types::StoreId;

/// Its name.
pub const NAME: &str = "eventual writes are accepted alone";

/// A store refused an eventual write for this reason. `full`: its disk was full while the write was under way.
///
/// # Errors
/// The reason is that it reaches no others.
pub fn check(store: StoreId, reason: &str, served_before: bool, full: bool) -> Result<(), String> {
    let needs_others = ["NO_QUORUM", "NOT_LEADER", "DEADLINE_EXCEEDED"].contains(&reason);
    if served_before && needs_others && !(full && reason == "DEADLINE_EXCEEDED") {
        return Err(format!("store {store} rejected an eventual write: {reason}"));
    }
    Ok(())
}

/// A store refused an eventual write for this reason. `clocks_are_right`: none has ever jumped or drifted.
///
/// # Errors
/// It blames a clock all the same.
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
    fn blaming_a_right_clock_is_seen() {
        let one = StoreId::new(1).unwrap();
        assert!(despite_clock(one, "CLOCK_SKEW", true).is_err());
        assert!(despite_clock(one, "CLOCK_SKEW", false).is_ok());
    }

    #[test]
    fn needing_a_quorum_is_seen() {
        let one = StoreId::new(1).unwrap();
        assert!(check(one, "NO_QUORUM", true, true).is_err());
        assert!(check(one, "NO_QUORUM", false, false).is_ok());
        assert!(check(one, "CLOCK_SKEW", true, false).is_ok());
        assert!(check(one, "DEADLINE_EXCEEDED", true, false).is_err());
        assert!(check(one, "DEADLINE_EXCEEDED", true, true).is_ok());
    }
}
