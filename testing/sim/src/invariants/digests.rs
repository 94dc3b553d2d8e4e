//! Replicas at the same applied index always have the same digest, and the digest matches the data.

use rdb_types::{Digest, NamespaceId, RegionId, StoreId};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "equal index, equal digest";

/// The observed digests, by region, namespace and index.
#[derive(Default)]
pub struct Digests(BTreeMap<(RegionId, u64, NamespaceId), (Digest, StoreId)>);

impl Digests {
    /// Records the digest of a store's namespace at applied index `index`.
    ///
    /// # Errors
    /// A different digest was recorded at that index.
    pub fn record(
        &mut self,
        region: RegionId,
        index: u64,
        namespace: NamespaceId,
        digest: Digest,
        store: StoreId,
    ) -> Result<(), String> {
        let (known, by) = *self.0.entry((region, index, namespace)).or_insert((digest, store));
        if known == digest {
            return Ok(());
        }
        Err(format!(
            "stores {by} and {store} differ in namespace {namespace} of region {region} at index {index}"
        ))
    }

    /// The number of digests recorded.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

/// Checks a store's maintained digest against one computed from its records.
///
/// # Errors
/// They differ.
pub fn agree(
    store: StoreId,
    region: RegionId,
    namespace: NamespaceId,
    maintained: Digest,
    computed: Digest,
) -> Result<(), String> {
    if maintained == computed {
        return Ok(());
    }
    Err(format!(
        "the records of store {store} in namespace {namespace} of region {region} do not match its digest"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::{Record, Timestamp};

    #[test]
    fn detects_different_data_at_one_index() {
        let (one, two) = (StoreId::new(1).unwrap(), StoreId::new(2).unwrap());
        let (region, namespace) = (RegionId(2), NamespaceId(1));
        let record = Record { timestamp: Timestamp(9), ..Record::default() };
        let mut other = Digest::default();
        other.add(b"key", &record);
        let mut digests = Digests::default();
        digests.record(region, 4, namespace, Digest::default(), one).unwrap();
        digests.record(region, 5, namespace, other, two).unwrap();
        assert!(digests.record(region, 4, namespace, other, two).is_err());
        assert!(agree(one, region, namespace, other, Digest::default()).is_err());
    }
}
