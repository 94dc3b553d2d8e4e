//! Caches the modes, epochs and shards that receipts and errors report.
//!
//! Invariants:
//! - A region's epoch only grows until it is evicted, and its mode is that of the highest epoch.
//! - The client sends the lowest epoch of a namespace's known regions, so a region is never
//!   considered stale for lagging behind another.

use crate::failure::Failure;
use bytes::Bytes;
use parking_lot::RwLock;
use rdb_proto::convert;
use rdb_proto::kv::Receipt;
use rdb_types::{Mode, Reason, Sharding};
use std::collections::BTreeMap;

/// The maximum number of cached namespaces. Exceeding it clears the cache.
const MAX_NAMESPACES: usize = 4096;

/// Modes and epochs of namespaces.
#[derive(Default)]
pub(crate) struct ModeCache(RwLock<BTreeMap<String, Namespace>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Namespace {
    /// 0 if no store has reported it.
    id: u32,
    /// The mode in the latest response whose epoch was not outdated.
    mode: Option<Mode>,
    regions: BTreeMap<u64, Region>,
    sharding: Sharding,
    /// The regions of a sharded namespace by their first positions.
    shards: BTreeMap<Bytes, u64>,
}

/// The cached state of a namespace in one region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Region {
    epoch: u64,
    mode: Option<Mode>,
}

/// The shard that probably holds a key. It may have been split since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shard {
    pub(crate) region: u64,
    pub(crate) is_first: bool,
}

/// Records the namespace id of a receipt. Returns whether it replaces another.
pub(crate) fn is_recreated(id: &mut u32, receipt: &Receipt) -> bool {
    let new = receipt.namespace_id;
    new != 0 && ![0, new].contains(&std::mem::replace(id, new))
}

/// Removes the shards that a merge has replaced with that of a receipt, and returns their regions. They have lower ids.
pub(crate) fn remove_merged(shards: &mut BTreeMap<Bytes, u64>, receipt: &Receipt) -> Vec<u64> {
    let (Some(start), Some(end)) = (&receipt.shard_start, &receipt.shard_end) else {
        return Vec::new();
    };
    let within =
        shards.range::<Bytes, _>(start..).take_while(|(first, _)| end.is_empty() || *first < end);
    let older = within.filter(|(_, region)| **region < receipt.region_id);
    let starts = Vec::from_iter(older.map(|(first, _)| first.clone()));
    starts.iter().filter_map(|first| shards.remove(first)).collect()
}

impl Namespace {
    /// Whether a receipt would change nothing.
    fn knows(&self, receipt: &Receipt) -> bool {
        let (epoch, mode) = (receipt.epoch, convert::mode(receipt.mode));
        let is_current = |known: &Region| {
            known.epoch > epoch || (*known == Region { epoch, mode } && self.mode == mode)
        };
        let has_shard = |start| self.shards.get::<Bytes>(start) == Some(&receipt.region_id);
        [0, self.id].contains(&receipt.namespace_id)
            && self.regions.get(&receipt.region_id).is_some_and(is_current)
            && receipt.shard_position().as_ref().is_none_or(has_shard)
    }

    fn record_epoch(&mut self, region: u64, epoch: u64, mode: Option<Mode>) {
        let known = self.regions.entry(region).or_default();
        // Responses can arrive out of order. The mode of the higher epoch wins.
        if epoch < known.epoch {
            return;
        }
        known.mode = match epoch > known.epoch {
            true => mode,
            false => mode.or(known.mode),
        };
        known.epoch = epoch;
        self.mode = mode.or(self.mode);
    }
}

impl ModeCache {
    /// Records the mode, epoch and shard of a receipt.
    pub(crate) fn record_receipt(&self, namespace: &str, receipt: &Receipt) {
        if self.0.read().get(namespace).is_some_and(|cached| cached.knows(receipt)) {
            return;
        }
        self.update(namespace, |cached| {
            if is_recreated(&mut cached.id, receipt) {
                *cached = Namespace { id: cached.id, ..Namespace::default() };
            }
            cached.record_epoch(receipt.region_id, receipt.epoch, convert::mode(receipt.mode));
            for region in remove_merged(&mut cached.shards, receipt) {
                cached.regions.remove(&region);
            }
            cached.sharding = receipt.sharding();
            if let Some(start) = &receipt.shard_position() {
                cached.shards.insert(Bytes::copy_from_slice(start), receipt.region_id);
            }
        });
    }

    /// Replaces all but the first shard of a namespace that is in use.
    pub(crate) fn record_shards(&self, namespace: &str, shards: BTreeMap<Bytes, u64>) {
        if let Some(cached) = self.0.write().get_mut(namespace) {
            cached.shards.retain(|start, _| start.is_empty());
            cached.shards.extend(shards);
        }
    }

    /// The shard of a key, as far as it is known. Failing that, any other makes a retry ask for the right one.
    pub(crate) fn shard_of(&self, namespace: &str, key: &Bytes) -> Option<Shard> {
        let namespaces = self.0.read();
        let Namespace { shards, sharding, .. } = namespaces.get(namespace)?;
        let known = sharding.guess(shards, key);
        known.map(|(start, region)| Shard { region: *region, is_first: start.is_empty() })
    }

    /// The epoch of one region, if it is known.
    pub(crate) fn epoch_of(&self, namespace: &str, region: u64) -> Option<u64> {
        Some(self.0.read().get(namespace)?.regions.get(&region)?.epoch)
    }

    /// Records the mode and epoch that a rejection reports, if any.
    pub(crate) fn record_rejection(&self, namespace: &str, rejection: &Failure) {
        let Some((region, epoch)) = rejection.region_and_epoch() else { return };
        match rejection.reason {
            Some(Reason::ModeChanged | Reason::ModeSwitching) => {
                let mode = match rejection.metadata.get("state").map(String::as_str) {
                    Some("sealing") => Some(Mode::Eventual),
                    Some(state) => state.parse().ok(),
                    None => None,
                };
                self.update(namespace, |cached| cached.record_epoch(region, epoch, mode));
            }
            // The region is new to the cache, so the request carried another region's epoch.
            Some(Reason::StaleReplica) if self.epoch_of(namespace, region).is_none() => {
                self.update(namespace, |cached| cached.record_epoch(region, epoch, None));
            }
            // The store confirmed with its leader that no higher epoch exists. The cluster was restored from older data, or
            // is a different cluster.
            Some(Reason::StaleReplica) if rejection.metadata.contains_key("confirmed") => {
                self.0.write().remove(namespace);
            }
            _ => {}
        }
    }

    fn update(&self, namespace: &str, change: impl FnOnce(&mut Namespace)) {
        let mut namespaces = self.0.write();
        if namespaces.len() >= MAX_NAMESPACES && !namespaces.contains_key(namespace) {
            namespaces.clear();
        }
        change(namespaces.entry(namespace.to_owned()).or_default());
    }

    /// Whether the namespace is known to be eventual, so that every replica accepts writes.
    pub(crate) fn is_eventual(&self, namespace: &str) -> bool {
        self.mode(namespace) == Some(Mode::Eventual)
    }

    /// The mode of a namespace, or `None` if it is unknown.
    pub(crate) fn mode(&self, namespace: &str) -> Option<Mode> {
        let namespaces = self.0.read();
        namespaces.get(namespace).and_then(|cached| cached.mode)
    }

    /// Whether the namespace is eventual in any region, so that a replica may hold a write that no other has. Regions
    /// differ during a switch.
    pub(crate) fn may_be_eventual(&self, namespace: &str) -> bool {
        let namespaces = self.0.read();
        let regions = namespaces.get(namespace).map(|cached| cached.regions.values());
        let mut regions = regions.into_iter().flatten();
        regions.any(|region| region.mode == Some(Mode::Eventual))
    }

    /// Like [`ModeCache::may_be_eventual`], for the keys of one shard's region. Other shards may not have responded since
    /// a switch, so only the latest of their responses counts.
    pub(crate) fn may_be_eventual_in(&self, namespace: &str, shard: Option<u64>) -> bool {
        let own = shard.and_then(|region| self.0.read().get(namespace)?.regions.get(&region)?.mode);
        match own {
            Some(mode) => mode == Mode::Eventual || self.is_eventual(namespace),
            None => self.may_be_eventual(namespace),
        }
    }

    /// The lowest known epoch, which is safe to send whichever region serves the request. 0 if none is known.
    pub(crate) fn seen_epoch(&self, namespace: &str) -> u64 {
        let namespaces = self.0.read();
        let regions = namespaces.get(namespace).map(|cached| cached.regions.values());
        let epochs = regions.into_iter().flatten().map(|region| region.epoch);
        epochs.min().unwrap_or(0)
    }

    /// Like [`ModeCache::seen_epoch`], for a transaction or a compare-and-swap. An eventual region rejects those if the
    /// epoch is below its own, so this never reports the epoch of a region that the client has not seen lately.
    pub(crate) fn seen_epoch_of_atomic(&self, namespace: &str, shard: Option<u64>) -> u64 {
        match self.may_be_eventual_in(namespace, shard) {
            true => self.common_epoch(namespace),
            false => self.seen_epoch(namespace),
        }
    }

    /// The epoch that all known regions share. 0 if they differ or none is known.
    pub(crate) fn common_epoch(&self, namespace: &str) -> u64 {
        let namespaces = self.0.read();
        let regions = namespaces.get(namespace).map(|cached| cached.regions.values());
        let mut epochs = regions.into_iter().flatten().map(|region| region.epoch);
        let first = epochs.next().unwrap_or(0);
        if epochs.all(|epoch| epoch == first) { first } else { 0 }
    }

    /// The namespaces that are known to be eventual.
    pub(crate) fn eventual(&self) -> Vec<String> {
        let namespaces = self.0.read();
        let eventual = namespaces.iter().filter(|(_, cached)| cached.mode == Some(Mode::Eventual));
        eventual.map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    fn receipt(mode: Mode, region_id: u64, epoch: u64) -> Receipt {
        Receipt { mode: convert::mode_to_wire(mode), region_id, epoch, ..Default::default() }
    }

    fn rejection(reason: &str, metadata: &[(&str, &str)]) -> Failure {
        let metadata = metadata.iter();
        Failure::from_wire(rdb_proto::kv::Failure {
            code: Code::Unavailable as i32,
            reason: reason.to_owned(),
            metadata: metadata
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            ..Default::default()
        })
    }

    #[test]
    fn mode_follows_newest_epoch_and_seen_epoch_follows_slowest_region() {
        let cache = ModeCache::default();
        assert_eq!((cache.is_eventual("n"), cache.seen_epoch("n")), (false, 0));
        cache.record_receipt("n", &receipt(Mode::Eventual, 2, 4));
        cache.record_receipt("n", &receipt(Mode::Strong, 2, 3));
        assert!(cache.is_eventual("n"), "an older answer came late");
        cache.record_receipt("n", &receipt(Mode::Eventual, 3, 2));
        assert_eq!((cache.seen_epoch("n"), cache.common_epoch("n")), (2, 0));
        cache.record_receipt("n", &receipt(Mode::Strong, 3, 5));
        assert_eq!((cache.is_eventual("n"), cache.seen_epoch("n")), (false, 4));
        assert!(cache.may_be_eventual("n"), "one region still is");
        cache.record_receipt("n", &receipt(Mode::Strong, 2, 5));
        assert!(!cache.may_be_eventual("n"));
        assert_eq!((cache.seen_epoch("n"), cache.common_epoch("n")), (5, 5));
    }

    #[test]
    fn rejections_update_the_mode_in_both_directions() {
        let cache = ModeCache::default();
        cache.record_receipt("n", &receipt(Mode::Strong, 2, 1));
        let at = |epoch, state| [("region", "2"), ("epoch", epoch), ("state", state)];
        cache.record_rejection("n", &rejection("MODE_CHANGED", &at("2", "eventual")));
        assert!(cache.is_eventual("n") && cache.may_be_eventual("n"));
        cache.record_rejection("n", &rejection("MODE_SWITCHING", &at("3", "sealing")));
        assert!(cache.is_eventual("n"));
        assert_eq!(cache.seen_epoch("n"), 3);
        cache.record_rejection("n", &rejection("MODE_CHANGED", &at("4", "strong")));
        assert!(!cache.is_eventual("n"));
        // Outdated and unrelated rejections change nothing.
        cache.record_rejection("n", &rejection("MODE_CHANGED", &at("2", "eventual")));
        cache.record_rejection("n", &rejection("NO_QUORUM", &at("9", "eventual")));
        cache.record_rejection("n", &rejection("STALE_REPLICA", &at("1", "")));
        assert_eq!((cache.is_eventual("n"), cache.seen_epoch("n")), (false, 4));
    }

    #[test]
    fn stale_replica_error_records_the_epoch_only_of_an_unknown_region() {
        let cache = ModeCache::default();
        cache.record_receipt("n", &receipt(Mode::Strong, 2, 7));
        let stale = rejection("STALE_REPLICA", &[("region", "3"), ("epoch", "4")]);
        cache.record_rejection("n", &stale);
        assert_eq!(cache.seen_epoch("n"), 4);
        assert!(!cache.is_eventual("n"));
        // Once the region is known, the rejection only means that this replica lags, so the cache is unchanged.
        cache.record_receipt("n", &receipt(Mode::Eventual, 3, 5));
        cache.record_rejection("n", &stale);
        let ahead = rejection("STALE_REPLICA", &[("region", "3"), ("epoch", "6")]);
        cache.record_rejection("n", &ahead);
        assert!(cache.may_be_eventual("n"));
        assert_eq!(cache.seen_epoch("n"), 5);
    }

    #[test]
    fn a_recreated_namespace_starts_afresh() {
        let cache = ModeCache::default();
        let shard_start = Some("m".into());
        cache.record_receipt(
            "n",
            &Receipt { namespace_id: 3, shard_start, ..receipt(Mode::Eventual, 7, 2) },
        );
        // A receipt without an id changes nothing.
        cache.record_receipt("n", &receipt(Mode::Eventual, 7, 4));
        assert_eq!(cache.shard_of("n", &"z".into()), Some(Shard { region: 7, is_first: false }));
        cache.record_receipt("n", &Receipt { namespace_id: 5, ..receipt(Mode::Strong, 8, 5) });
        assert_eq!(
            (cache.shard_of("n", &"z".into()), cache.may_be_eventual("n"), cache.seen_epoch("n")),
            (None, false, 5)
        );
    }
}
