//! All stores soon list every quarantined write, in either mode, so that it survives the loss of a disk.

use bytes::Bytes;
use rdb_types::{StoreId, Timestamp};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "what is set aside is listed by all";

/// Compares the stores' lists of keys and timestamps, taken a few seconds after healing and the last seal.
///
/// # Errors
/// One store lists a write that another does not.
pub fn check(lists: &BTreeMap<StoreId, Vec<(Bytes, Timestamp)>>) -> Result<(), String> {
    for (store, list) in lists {
        for (other, theirs) in lists {
            if let Some((key, timestamp)) = list.iter().find(|row| !theirs.contains(row)) {
                return Err(format!(
                    "store {store} lists write {timestamp:?} of {key:?} as quarantined, but store {other} does not"
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_write_that_not_all_stores_list() {
        let store = |id| StoreId::new(id).unwrap();
        let row = |key: &'static str| (Bytes::from_static(key.as_bytes()), Timestamp(7));
        let mut lists = BTreeMap::from([
            (store(1), vec![row("a"), row("b")]),
            (store(2), vec![row("a"), row("b")]),
        ]);
        check(&lists).unwrap();
        lists.insert(store(3), vec![row("a")]);
        assert!(check(&lists).is_err());
    }
}
