//! No store stops itself while its disk is healthy.
//!
//! A store stops if its disk contradicts what the cluster has seen. It is then restarted, so a false detection
//! would go unnoticed without this check.

/// The invariant's name in reports.
pub const NAME: &str = "stays up";

/// Checks a store that stopped itself with the reason `why`.
///
/// # Errors
/// Its disk was not corrupted.
pub fn check(store: impl std::fmt::Display, why: &str, is_corrupted: bool) -> Result<(), String> {
    match is_corrupted {
        true => Ok(()),
        false => Err(format!("store {store} stopped itself: {why}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_corruption_justifies_a_stop() {
        check(1, "its disk is damaged", true).unwrap();
        assert!(check(1, "its disk is older than the cluster", false).is_err());
    }
}
