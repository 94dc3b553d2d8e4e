//! No replica reports another as corrupt.
//!
//! Replicas that have seen the same writes hold the same data under any fault. A badly timed comparison that found
//! a difference would raise a false alert.

use rdb_types::StoreId;

/// The invariant's name in reports.
pub const NAME: &str = "nothing is to be repaired";

/// Checks the number of times that a store has detected a diverged replica since it started.
///
/// # Errors
/// The number is not zero.
pub fn check(store: StoreId, repairs: u64) -> Result<(), String> {
    match repairs {
        0 => Ok(()),
        _ => Err(format!(
            "store {store} detected divergence from a replica with the same writes {repairs} times"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_repair() {
        let one = StoreId::new(1).unwrap();
        check(one, 0).unwrap();
        assert!(check(one, 1).is_err());
    }
}
