//! Clock skew does not spread between stores.
//!
//! However wrong one clock is, no store persists another store's timestamp that is further ahead of simulated time
//! than the allowed drift and skew.

use rdb_types::{StoreId, Timestamp};

/// The invariant's name in reports.
pub const NAME: &str = "clocks bounded";

/// The offset that drift, skew and restarts can explain, in milliseconds. A clock jump is either half a second or at
/// least an hour.
const MAX_AHEAD_MS: u64 = 60_000;

/// Checks a timestamp from `origin` on the disk of `store`, at simulated time `now_ms`.
///
/// # Errors
/// The timestamp is too far ahead.
pub fn check(
    store: StoreId,
    origin: StoreId,
    timestamp: Timestamp,
    now_ms: u64,
) -> Result<(), String> {
    let ahead_ms = timestamp.unix_ms().saturating_sub(now_ms);
    // An isolated store with a skewed clock keeps its own writes. All other stores hold them back.
    if store == origin || ahead_ms <= MAX_AHEAD_MS {
        return Ok(());
    }
    Err(format!(
        "store {store} holds a write from store {origin} whose timestamp is {ahead_ms} ms ahead"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_far_future_timestamp() {
        let (one, two) = (StoreId::new(1).unwrap(), StoreId::new(2).unwrap());
        let now_ms = 2_000_000_000_000;
        let skewed = Timestamp::pack(now_ms + 3_600_000, 0, two);
        assert!(check(one, two, skewed, now_ms).is_err());
        assert!(check(two, two, skewed, now_ms).is_ok());
        assert!(check(one, two, Timestamp::pack(now_ms + 900, 0, two), now_ms).is_ok());
    }
}
