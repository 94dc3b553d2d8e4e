//! Keeps the session tokens and newest versions of one session.
//!
//! Invariant: a token drops a dependency only after a store has checked it.

use crate::cache::{is_recreated, remove_merged};
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_proto::kv::Receipt;
use rdb_types::session::joined;
use rdb_types::{SessionToken, Sharding, WatchCursor, WatchToken};
use std::collections::BTreeMap;
use std::ops::Bound;

/// The keys that a read needs a token for.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    Key(&'a [u8]),
    /// From a key up to another, or to the end if that is empty.
    Range(&'a [u8], &'a [u8]),
    Region(u64),
}

/// The state of one session, per namespace.
#[derive(Default)]
pub(crate) struct SessionState(Mutex<BTreeMap<String, NamespaceSession>>);

#[derive(Default)]
struct NamespaceSession {
    /// The namespace that `tokens` and `shards` describe, or 0 if no store has reported it.
    id: u32,
    /// Session tokens by region id.
    tokens: BTreeMap<u64, Bytes>,
    sharding: Sharding,
    /// The regions of a sharded namespace by their first positions. A key's writes are in the last one that starts at or
    /// before it, or were there when it split.
    shards: BTreeMap<Bytes, u64>,
    /// The newest version that was read or written.
    newest_version: u64,
    /// The region that responded last, which will most likely serve the next request too.
    last_region: u64,
}

impl NamespaceSession {
    fn join(&mut self, region: u64, sent_token: &[u8], new: &Bytes) {
        let token = self.tokens.entry(region).or_default();
        *token = joined(token, &part_for(region, sent_token), &part_for(region, new));
    }

    fn token(&self, scope: Scope<'_>) -> Option<Bytes> {
        let region = match scope {
            Scope::Region(region) => region,
            _ if self.shards.is_empty() => self.last_region,
            Scope::Key(key) => *self.sharding.find(&self.shards, key)?.1,
            Scope::Range(start, end) => return self.token_of_range(start, end),
        };
        self.tokens.get(&region).cloned()
    }

    fn token_of_range(&self, start: &[u8], end: &[u8]) -> Option<Bytes> {
        let decode = |region| SessionToken::decode(self.tokens.get(region)?);
        let cover = |tokens: Vec<SessionToken>| {
            WatchToken(tokens.into_iter().map(WatchCursor::from).collect()).encode()
        };
        let end = Some(end).filter(|it| !it.is_empty());
        if self.sharding.number_of_range(start, end).is_none() {
            // A store would take a single token for that of a client that does not know slots.
            return Some(cover(self.tokens.keys().filter_map(decode).collect()));
        }
        let (first, limit) = self
            .sharding
            .span_of_keys(Bytes::copy_from_slice(start), end.map(Bytes::copy_from_slice));
        let later = self.shards.range((Bound::Excluded(first), Bound::Unbounded));
        let later = later.take_while(|(first, _)| limit.as_ref().is_none_or(|it| *first < it));
        let shards = self.sharding.find(&self.shards, start).into_iter().chain(later);
        let tokens = Vec::from_iter(shards.filter_map(|(_, region)| decode(region)));
        match &tokens[..] {
            [] => None,
            [token] => Some(token.encode()),
            _ => Some(cover(tokens)),
        }
    }
}

/// A region's part of a token that may cover several.
fn part_for(region: u64, token: &[u8]) -> Bytes {
    let Some(WatchToken(cursors)) = WatchToken::decode(token) else {
        return Bytes::copy_from_slice(token);
    };
    cursors
        .iter()
        .find(|it| it.seen.region().0 == region)
        .map(|it| it.seen.encode())
        .unwrap_or_default()
}

impl SessionState {
    /// Merges the session token of a receipt. `sent_token` is the token that the request carried, or empty.
    pub(crate) fn record_receipt(&self, namespace: &str, receipt: &Receipt, sent_token: &[u8]) {
        if receipt.session.is_empty() {
            return;
        }
        let mut namespaces = self.0.lock();
        let cached = namespaces.entry(namespace.to_owned()).or_default();
        if is_recreated(&mut cached.id, receipt) {
            (cached.tokens, cached.shards, cached.last_region) = Default::default();
        }
        cached.sharding = receipt.sharding();
        if let Some(start) = &receipt.shard_position() {
            // The first shard may have answered before the namespace was sharded.
            if cached.shards.is_empty() && cached.last_region != 0 {
                cached.shards.insert(Bytes::new(), cached.last_region);
            }
            for region in remove_merged(&mut cached.shards, receipt) {
                cached.tokens.remove(&region);
            }
            if cached.shards.get(start) != Some(&receipt.region_id) {
                cached.shards.insert(Bytes::copy_from_slice(start), receipt.region_id);
            }
        }
        cached.last_region = receipt.region_id;
        cached.join(receipt.region_id, sent_token, &receipt.session);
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
        if let Some(token) = SessionToken::decode(fresh) {
            self.0.lock().entry(namespace.to_owned()).or_default().join(
                token.region().0,
                sent_token,
                fresh,
            );
        }
    }

    /// The token for a read. Empty if there is none.
    pub(crate) fn token(&self, namespace: &str, scope: Scope<'_>) -> Bytes {
        self.0.lock().get(namespace).and_then(|cached| cached.token(scope)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::{Epoch, NamespaceId, RegionId, StoreId};

    fn token(epoch: u64) -> SessionToken {
        SessionToken::new(RegionId(2), NamespaceId(5), Epoch(epoch))
    }

    fn token_after_seal(seal: u64, parts: &[(u64, u64)]) -> SessionToken {
        let store = |id| StoreId::new(id).unwrap();
        let vector = parts.iter().map(|(id, at)| (store(*id), *at)).collect();
        token(seal + 1).with_writes(Epoch(seal), &vector)
    }

    fn receipt_with(token: &SessionToken) -> Receipt {
        Receipt { session: token.encode(), region_id: 2, ..Receipt::default() }
    }

    #[test]
    fn session_merges_the_tokens_of_all_responses() {
        let session = SessionState::default();
        assert!(session.token("n", Scope::Key(b"k")).is_empty());
        // Responses from two stores, each missing a write that the other has.
        session.record_receipt("n", &receipt_with(&token_after_seal(0, &[(1, 9)])), b"");
        session.record_receipt("n", &receipt_with(&token_after_seal(0, &[(1, 3), (2, 4)])), b"");
        let merged = token_after_seal(0, &[(1, 9), (2, 4)]).encode();
        assert_eq!(session.token("n", Scope::Key(b"k")), merged);
        assert_eq!(session.token("n", Scope::Region(2)), merged);
        assert!(session.token("n", Scope::Region(3)).is_empty());
        assert!(session.token("other", Scope::Key(b"k")).is_empty());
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
        let sent_token = session.token("n", Scope::Key(b"k"));
        assert!(SessionToken::decode(&sent_token).unwrap().writes(Epoch(0)).is_some());
        session.record_receipt("n", &receipt_with(&token(3).at_revision(2)), &sent_token);
        assert_eq!(session.token("n", Scope::Key(b"k")), token(3).at_revision(2).encode());
    }

    #[test]
    fn session_keeps_other_dependencies_after_a_lost_write() {
        let session = SessionState::default();
        session.record_receipt("n", &receipt_with(&token_after_seal(0, &[(3, 7)])), b"");
        session.record_receipt("n", &receipt_with(&token(3).at_revision(4)), b"");
        let sent_token = session.token("n", Scope::Key(b"k"));
        // Meanwhile, another call of the session gets a response.
        session.record_receipt("n", &receipt_with(&token(3).at_revision(6)), b"");
        session.replace_lost_token("n", &sent_token, &token(3).at_revision(4).encode());
        assert_eq!(session.token("n", Scope::Key(b"k")), token(3).at_revision(6).encode());
    }

    #[test]
    fn a_read_of_a_sharded_namespace_gets_the_tokens_of_its_keys() {
        let session = SessionState::default();
        let of = |region| {
            SessionToken::new(RegionId(region), NamespaceId(region as u32), Epoch(1))
                .at_revision(region)
        };
        // Region 2 answers before the namespace is sharded.
        for (region, start) in [(2, None), (7, Some("m")), (8, Some("t"))] {
            let (session_token, shard_start) = (of(region).encode(), start.map(Bytes::from));
            session.record_receipt(
                "n",
                &Receipt {
                    region_id: region,
                    session: session_token,
                    shard_start,
                    ..Receipt::default()
                },
                &[],
            );
        }
        let token = |scope| session.token("n", scope);
        assert_eq!(
            [b"a", b"m", b"z"].map(|key| token(Scope::Key(key))),
            [2, 7, 8].map(|it| of(it).encode())
        );
        assert_eq!(token(Scope::Range(b"n", b"t")), of(7).encode());
        let both = token(Scope::Range(b"n", b""));
        assert_eq!(
            [2, 7, 8].map(|it| part_for(it, &both)),
            [Bytes::new(), of(7).encode(), of(8).encode()]
        );
    }

    #[test]
    fn a_merged_shard_replaces_only_older_shards_in_its_range() {
        let session = SessionState::default();
        let of = |region| SessionToken::new(RegionId(region), NamespaceId(9), Epoch(1)).encode();
        // Region 8 replaces 5 and 6. Its receipt arrives after that of its child.
        for (region_id, start, end) in [
            (5, "b", None),
            (6, "c", None),
            (7, "f", None),
            (9, "e", Some("f")),
            (8, "b", Some("f")),
        ] {
            let (shard_start, shard_end) = (Some(start.into()), end.map(Bytes::from));
            let receipt = Receipt {
                region_id,
                session: of(region_id),
                shard_start,
                shard_end,
                ..Receipt::default()
            };
            session.record_receipt("n", &receipt, &[]);
        }
        let tokens = [b"b", b"c", b"e", b"f"].map(|key| session.token("n", Scope::Key(key)));
        assert_eq!(tokens, [8, 8, 9, 7].map(of));
    }

    #[test]
    fn a_recreated_namespace_does_not_use_the_old_shards() {
        for shard_start in [None, Some(Bytes::new())] {
            let session = SessionState::default();
            let old = Receipt {
                namespace_id: 3,
                region_id: 7,
                shard_start: Some("m".into()),
                ..receipt_with(&token(1))
            };
            let new = Receipt { namespace_id: 5, shard_start, ..receipt_with(&token(2)) };
            session.record_receipt("n", &old, b"");
            session.record_receipt("n", &new, b"");
            assert_eq!(session.token("n", Scope::Key(b"z")), new.session);
        }
    }
}
