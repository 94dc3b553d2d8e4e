//! A replica appends to its origin logs only writes accepted after the last seal.
//!
//! Writes that a seal excluded are quarantined, and never enter a later eventual period automatically. The check
//! inspects each append, because a later write could hide a violation in the final state.

use rdb_types::{Dot, Epoch, NamespaceId, RegionId, StoreId};

/// The invariant's name in reports.
pub const NAME: &str = "nothing old sneaks in";

/// Checks the append of an entry that was accepted in `epoch`. The replica's last seal began epoch `sealed`.
///
/// # Errors
/// The entry is from an eventual period that has ended.
pub fn check(
    store: StoreId,
    (region, namespace): (RegionId, NamespaceId),
    dot: Dot,
    epoch: Epoch,
    sealed: Epoch,
) -> Result<(), String> {
    if epoch > sealed {
        return Ok(());
    }
    Err(format!(
        "store {store} appended entry {} of store {}, namespace {namespace}, region {region}, accepted in epoch {epoch}, after a seal began epoch {sealed}",
        dot.sequence, dot.origin
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_an_entry_from_before_the_seal() {
        let one = StoreId::new(1).unwrap();
        let dot = Dot { origin: one, sequence: 7 };
        let checked =
            |epoch| check(one, (RegionId(2), NamespaceId(5)), dot, Epoch(epoch), Epoch(4));
        checked(5).unwrap();
        assert!(checked(4).is_err());
        assert!(checked(2).is_err());
    }
}
