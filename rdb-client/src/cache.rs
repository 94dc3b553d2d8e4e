//! Caches the modes, epochs and session tokens that receipts and errors report.
//!
//! Invariants:
//! - A region's epoch only grows until it is evicted, and its mode is that of the highest epoch.
//! - The client sends the lowest epoch of a namespace's known regions, so a region is never
//!   considered stale for lagging behind another.
//! - A session token drops a dependency only after a store has checked it.

use crate::failure::Failure;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rdb_proto::convert;
use rdb_proto::kv::Receipt;
use rdb_types::session::joined;
use rdb_types::{Mode, Reason, SessionToken};
use std::collections::BTreeMap;

/// The maximum number of cached namespaces. Exceeding it clears the cache.
const MAX_NAMESPACES: usize = 4096;

/// Modes and epochs of namespaces.
#[derive(Default)]
pub(crate) struct ModeCache(RwLock<BTreeMap<String, Namespace>>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Namespace {
    /// The mode in the latest response whose epoch was not outdated.
    mode: Option<Mode>,
    regions: BTreeMap<u64, Region>,
}

/// The cached state of a namespace in one region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Region {
    epoch: u64,
    mode: Option<Mode>,
}

impl ModeCache {
    /// Records the mode and epoch of a receipt.
    pub(crate) fn record_receipt(&self, namespace: &str, receipt: &Receipt) {
        let mode = convert::mode(receipt.mode);
        self.record_epoch(namespace, receipt.region_id, receipt.epoch, mode);
    }

    /// Records the mode and epoch that a rejection reports, if any.
    pub(crate) fn record_rejection(&self, namespace: &str, rejection: &Failure) {
        let number = |key| rejection.metadata.get(key)?.parse::<u64>().ok();
        let (Some(region), Some(epoch)) = (number("region"), number("epoch")) else {
            return;
        };
        match rejection.reason {
            Some(Reason::ModeChanged | Reason::ModeSwitching) => {
                let mode = match rejection.metadata.get("state").map(String::as_str) {
                    Some("sealing") => Some(Mode::Eventual),
                    Some(state) => state.parse().ok(),
                    None => None,
                };
                self.record_epoch(namespace, region, epoch, mode);
            }
            // The region is new to the cache, so the request carried another region's epoch.
            Some(Reason::StaleReplica) if !self.has_region(namespace, region) => {
                self.record_epoch(namespace, region, epoch, None);
            }
            // The store confirmed with its leader that no higher epoch exists. The cluster was restored from older data, or
            // is a different cluster.
            Some(Reason::StaleReplica) if rejection.metadata.contains_key("confirmed") => {
                self.0.write().remove(namespace);
            }
            _ => {}
        }
    }

    fn record_epoch(&self, namespace: &str, region: u64, epoch: u64, mode: Option<Mode>) {
        let is_up_to_date = |cached: &Namespace| {
            let known = cached.regions.get(&region);
            known.is_some_and(|known| {
                known.epoch > epoch || (*known == Region { epoch, mode } && cached.mode == mode)
            })
        };
        if self.0.read().get(namespace).is_some_and(is_up_to_date) {
            return;
        }
        let mut namespaces = self.0.write();
        if namespaces.len() >= MAX_NAMESPACES && !namespaces.contains_key(namespace) {
            namespaces.clear();
        }
        let cached = namespaces.entry(namespace.to_owned()).or_default();
        let known = cached.regions.entry(region).or_default();
        // Responses can arrive out of order. The mode of the higher epoch wins.
        if epoch < known.epoch {
            return;
        }
        known.mode = match epoch > known.epoch {
            true => mode,
            false => mode.or(known.mode),
        };
        known.epoch = epoch;
        cached.mode = mode.or(cached.mode);
    }

    fn has_region(&self, namespace: &str, region: u64) -> bool {
        let namespaces = self.0.read();
        let cached = namespaces.get(namespace);
        cached.is_some_and(|cached| cached.regions.contains_key(&region))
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

    /// The lowest known epoch, which is safe to send whichever region serves the request. 0 if none is known.
    pub(crate) fn seen_epoch(&self, namespace: &str) -> u64 {
        let namespaces = self.0.read();
        let regions = namespaces.get(namespace).map(|cached| cached.regions.values());
        let epochs = regions.into_iter().flatten().map(|region| region.epoch);
        epochs.min().unwrap_or(0)
    }

    /// Like [`ModeCache::seen_epoch`], for a transaction or a compare-and-swap. An eventual region rejects those if the
    /// epoch is below its own, so this never reports the epoch of a region that the client has not seen lately.
    pub(crate) fn seen_epoch_of_atomic(&self, namespace: &str) -> u64 {
        match self.may_be_eventual(namespace) {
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

/// The session tokens and newest versions of one session, per namespace.
#[derive(Default)]
pub(crate) struct SessionState(Mutex<BTreeMap<String, NamespaceSession>>);

/// A session's state in one namespace.
#[derive(Default)]
struct NamespaceSession {
    /// Session tokens by region id.
    tokens: BTreeMap<u64, Bytes>,
    /// The newest version that was read or written.
    newest_version: u64,
    /// The region that responded last, which will most likely serve the next request too.
    last_region: u64,
}

impl SessionState {
    /// Merges the session token of a receipt. `sent_token` is the token that the request carried, or empty.
    pub(crate) fn record_receipt(&self, namespace: &str, receipt: &Receipt, sent_token: &[u8]) {
        if receipt.session.is_empty() {
            return;
        }
        let mut namespaces = self.0.lock();
        let cached = namespaces.entry(namespace.to_owned()).or_default();
        cached.last_region = receipt.region_id;
        let token = cached.tokens.entry(receipt.region_id).or_default();
        *token = joined(token, sent_token, &receipt.session);
    }

    /// Records a version that was read or written.
    pub(crate) fn record_version(&self, namespace: &str, version: u64) {
        if version > 0 {
            let mut namespaces = self.0.lock();
            let cached = namespaces.entry(namespace.to_owned()).or_default();
            cached.newest_version = cached.newest_version.max(version);
        }
    }

    /// The newest version that was read or written, or 0. The next write gets a newer version on any store.
    pub(crate) fn newest_version(&self, namespace: &str) -> u64 {
        self.0.lock().get(namespace).map_or(0, |cached| cached.newest_version)
    }

    /// Continues the session with the token `fresh`, after a write that `sent_token` depends on was quarantined.
    pub(crate) fn replace_lost_token(&self, namespace: &str, sent_token: &[u8], fresh: &Bytes) {
        let Some(region) = SessionToken::decode(fresh).map(|token| token.region().0) else {
            return;
        };
        let mut namespaces = self.0.lock();
        let cached = namespaces.entry(namespace.to_owned()).or_default();
        let token = cached.tokens.entry(region).or_default();
        *token = joined(token, sent_token, fresh);
    }

    /// The token for a read in `region`, or by default in the region that responded last. Empty if there is none.
    pub(crate) fn token(&self, namespace: &str, region: Option<u64>) -> Bytes {
        let namespaces = self.0.lock();
        let cached = namespaces.get(namespace);
        cached
            .and_then(|cached| cached.tokens.get(&region.unwrap_or(cached.last_region)).cloned())
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::{Epoch, NamespaceId, RegionId, StoreId};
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

    fn token(epoch: u64) -> SessionToken {
        SessionToken::new(RegionId(2), NamespaceId(5), Epoch(epoch))
    }

    fn token_after_seal(seal: u64, parts: &[(u64, u64)]) -> SessionToken {
        let store = |id| StoreId::new(id).unwrap();
        let vector = parts.iter().map(|(id, at)| (store(*id), *at)).collect();
        token(seal + 1).with_writes(Epoch(seal), &vector)
    }

    fn receipt_with(token: &SessionToken) -> Receipt {
        Receipt { session: token.encode(), ..receipt(Mode::Eventual, 2, 1) }
    }

    #[test]
    fn session_merges_the_tokens_of_all_responses() {
        let session = SessionState::default();
        assert!(session.token("n", None).is_empty());
        // Responses from two stores, each missing a write that the other has.
        session.record_receipt("n", &receipt_with(&token_after_seal(0, &[(1, 9)])), b"");
        session.record_receipt("n", &receipt_with(&token_after_seal(0, &[(1, 3), (2, 4)])), b"");
        let merged = token_after_seal(0, &[(1, 9), (2, 4)]).encode();
        assert_eq!(session.token("n", None), merged);
        assert_eq!(session.token("n", Some(2)), merged);
        assert!(session.token("n", Some(3)).is_empty());
        assert!(session.token("other", None).is_empty());
    }

    #[test]
    fn session_tracks_the_newest_version() {
        let session = SessionState::default();
        assert_eq!(session.newest_version("n"), 0);
        for version in [7, 9, 0, 8] {
            session.record_version("n", version);
        }
        assert_eq!((session.newest_version("n"), session.newest_version("other")), (9, 0));
    }

    #[test]
    fn session_keeps_pre_switch_writes_until_a_store_checks_them() {
        let session = SessionState::default();
        session.record_receipt("n", &receipt_with(&token_after_seal(0, &[(3, 7)])), b"");
        // A later strong write keeps the dependency, because no store has checked the first write yet.
        session.record_receipt("n", &receipt_with(&token(3).at_revision(1)), b"");
        let sent_token = session.token("n", None);
        assert!(SessionToken::decode(&sent_token).unwrap().writes(Epoch(0)).is_some());
        session.record_receipt("n", &receipt_with(&token(3).at_revision(2)), &sent_token);
        assert_eq!(session.token("n", None), token(3).at_revision(2).encode());
    }

    #[test]
    fn session_keeps_other_dependencies_after_a_lost_write() {
        let session = SessionState::default();
        session.record_receipt("n", &receipt_with(&token_after_seal(0, &[(3, 7)])), b"");
        session.record_receipt("n", &receipt_with(&token(3).at_revision(4)), b"");
        let sent_token = session.token("n", None);
        // Meanwhile, another call of the session gets a response.
        session.record_receipt("n", &receipt_with(&token(3).at_revision(6)), b"");
        session.replace_lost_token("n", &sent_token, &token(3).at_revision(4).encode());
        assert_eq!(session.token("n", None), token(3).at_revision(6).encode());
    }
}
