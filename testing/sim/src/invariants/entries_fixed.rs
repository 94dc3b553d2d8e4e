//! Origin log entries never change.
//!
//! An origin and sequence number identify the same content on every disk and in every message. A log has no gaps up
//! to its replica's version vector.

use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "entries never change";
/// The name under which gaps are reported.
pub const GAPS: &str = "vectors have no gap";

/// Identifies an origin's log in one eventual period, by the epoch of the preceding seal. In the next period, the
/// sequence number of a quarantined write holds an empty entry.
pub type Log = (RegionId, NamespaceId, StoreId, u64);

/// The first observed content of each origin log entry.
#[derive(Default)]
pub struct Entries(BTreeMap<(Log, u64), (u64, String)>);

impl Entries {
    /// Records an entry. `content` is the hash of its bytes, and `site` describes where it was seen.
    ///
    /// # Errors
    /// Different content was seen at that sequence number.
    pub fn record(
        &mut self,
        log: Log,
        sequence: u64,
        content: u64,
        site: &str,
    ) -> Result<(), String> {
        let (known, first) =
            self.0.entry((log, sequence)).or_insert_with(|| (content, site.to_owned()));
        if *known == content {
            return Ok(());
        }
        let (region, namespace, origin, _) = log;
        Err(format!(
            "entry {sequence} of store {origin} in namespace {namespace} of region {region} has two versions: one {first} and another {site}"
        ))
    }

    /// The number of entries recorded.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

/// Checks that a log's next entry, which starts at `first`, follows sequence number `previous`.
///
/// # Errors
/// There is a gap.
pub fn follows(store: StoreId, log: Log, previous: u64, first: u64) -> Result<(), String> {
    if first <= previous + 1 {
        return Ok(());
    }
    let (region, namespace, origin, _) = log;
    Err(format!(
        "store {store} has entry {first} of store {origin} in namespace {namespace} of region {region}, but a gap after {previous}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_changed_entry_and_a_gap() {
        let one = StoreId::new(1).unwrap();
        let log = (RegionId(2), NamespaceId(1), one, 0);
        let mut entries = Entries::default();
        entries.record(log, 1, 7, "here").unwrap();
        entries.record(log, 1, 7, "there").unwrap();
        assert!(entries.record(log, 1, 8, "there").is_err());
        assert!(follows(one, log, 4, 5).is_ok());
        assert!(follows(one, log, 4, 6).is_err());
    }
}
