//! Session tokens, which record the state that a client has observed.
//!
//! A read with a token waits until the replica has that state. This provides read-your-writes and
//! monotonic reads on any replica. Tokens are opaque to applications; FlareDB's client joins the
//! tokens from different stores.
//!
//! ```text
//! byte 0       format (3)
//! bytes 1..9   region
//!       9..13  namespace
//!      13..21  epoch
//!      21..29  revision; 0: none
//!      29..    eventual periods, oldest first; for each:
//!              epoch of the preceding seal u64 (0: none), count u16,
//!              `count` pairs of origin u16, sequence u64
//! last 10      optional: cluster tag u64, zero u16
//! ```
//!
//! Integers are big endian. The cluster tag has the shape of an empty period.
//! A token without a tag is accepted by any cluster.
//!
//! Strong writes and mode switches go through the region's Raft log and are never lost. One epoch
//! and one revision describe them, and a join takes the maximum of each.
//!
//! A seal, however, may quarantine eventual writes. Sequence numbers continue past those writes, so
//! a later vector covers them without proving that they exist. Only that seal's fence shows which
//! writes survived. A token therefore keeps one vector per eventual period (from one seal to the
//! next) and never joins vectors of different periods.
//!
//! A period stays in the token until a store answers a read that carried it, having checked it
//! against local state or the fence ([`SessionToken::record_checked`]). Other responses, such as those to
//! writes or from a mode without vectors, prove nothing about the period and do not remove it.
//!
//! A scan can return records of an unfinished anti-entropy sync, ahead of earlier writes of their
//! origins. Reads must wait for them, but a watch must not skip those earlier writes. They form a
//! period of their own, under the epoch after the seal's, in which there is never a seal.

use crate::{Epoch, NamespaceId, Record, RegionId, StoreId, VersionVector};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::borrow::Cow;
use std::collections::BTreeMap;

const FORMAT: u8 = 3;
const FIXED_BYTES: usize = 29;
/// The encoded size of a period's header, and of one origin with its sequence number.
const PERIOD_BYTES: usize = 10;
const ORIGIN_BYTES: usize = 10;

/// The number of recent periods that a token keeps separate. Older periods are merged into the oldest. Its fence must
/// then cover more than was seen in that period, so a loss may be reported falsely but is never missed. A region keeps
/// the same number of fences, so it could not check most of the older periods anyway.
const MAX_SEPARATE_PERIODS: usize = 8;

/// A hash of a cluster id, which binds a token to the cluster that issued it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterTag(u64);

impl ClusterTag {
    /// The tag of the cluster with this id.
    pub fn of(cluster_id: &str) -> ClusterTag {
        ClusterTag(xxhash_rust::xxh3::xxh3_64(cluster_id.as_bytes()))
    }
}

/// The state of a namespace in a region that a session has observed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionToken {
    cluster: Option<ClusterTag>,
    region: RegionId,
    namespace: NamespaceId,
    epoch: Epoch,
    revision: u64,
    /// The observed writes of each eventual period. No vector is empty.
    times: BTreeMap<Epoch, VersionVector>,
}

impl SessionToken {
    /// Creates a token that has observed only the epoch.
    pub fn new(region: RegionId, namespace: NamespaceId, epoch: Epoch) -> SessionToken {
        SessionToken {
            cluster: None,
            region,
            namespace,
            epoch,
            revision: 0,
            times: BTreeMap::new(),
        }
    }

    /// Binds the token to the cluster that issues it.
    #[must_use]
    pub fn issued_by(mut self, cluster: ClusterTag) -> SessionToken {
        self.cluster = Some(cluster);
        self
    }

    /// Whether a cluster other than this one issued the token.
    pub fn is_foreign_to(&self, cluster: ClusterTag) -> bool {
        self.cluster.is_some_and(|issuer| issuer != cluster)
    }

    /// Adds the observation of the region at `revision`.
    #[must_use]
    pub fn at_revision(mut self, revision: u64) -> SessionToken {
        self.revision = self.revision.max(revision);
        self
    }

    /// Adds observed writes of the eventual period that follows the seal at `since`.
    #[must_use]
    pub fn with_writes(mut self, since: Epoch, vector: &VersionVector) -> SessionToken {
        self.add(since, vector);
        self
    }

    /// The token's region.
    pub fn region(&self) -> RegionId {
        self.region
    }

    /// The token's namespace.
    pub fn namespace(&self) -> NamespaceId {
        self.namespace
    }

    /// The highest observed epoch of the namespace.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The highest observed revision of the region, or 0 for none.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The eventual periods with observed writes, oldest first. Each has the epoch of its preceding seal and the
    /// version vector of those writes.
    pub fn times(&self) -> impl Iterator<Item = (Epoch, &VersionVector)> {
        self.times.iter().map(|(since, vector)| (*since, vector))
    }

    /// The observed writes of the period that follows the seal at `since`.
    pub fn writes(&self, since: Epoch) -> Option<&VersionVector> {
        self.times.get(&since)
    }

    /// Records that `record` was returned. It may be newer than the known state of its region. `since` is the epoch of
    /// the last seal if the namespace is eventual.
    pub fn saw(&mut self, record: &Record, since: Option<Epoch>) {
        self.epoch = self.epoch.max(record.epoch);
        self.revision = self.revision.max(record.revision);
        // Sequence 0 means that the write came through the Raft log, which every replica in this epoch has applied.
        // Every replica also has the records from before the seal, even any beyond its fence.
        if let (Some(since), Some(origin)) = (since, record.timestamp.store())
            && record.origin_sequence > 0
            && record.epoch >= since
        {
            self.add(since, &VersionVector::from_iter([(origin, record.origin_sequence)]));
        }
    }

    /// Like [`SessionToken::saw`], for a record that the replica holds ahead of earlier writes of its origin.
    pub fn saw_ahead(&mut self, record: &Record, since: Option<Epoch>) {
        self.saw(record, since.map(|since| Epoch(since.0 + 1)));
    }

    /// The token as a read must satisfy it: the writes seen ahead are part of the periods that follow these seals.
    pub fn for_read(&self, seals: impl Iterator<Item = Epoch>) -> Cow<'_, SessionToken> {
        let mut token = Cow::Borrowed(self);
        for since in seals.chain([Epoch(0)]) {
            if let Some((key, ahead)) = self.times.get_key_value(&Epoch(since.0 + 1)) {
                token.to_mut().times.remove(key);
                token.to_mut().add(since, ahead);
            }
        }
        token
    }

    /// Merges another token into this one. Returns `false` and changes nothing if it belongs to another cluster, region
    /// or namespace.
    pub fn join(&mut self, other: &SessionToken) -> bool {
        if (self.region, self.namespace) != (other.region, other.namespace)
            || self.cluster.is_some_and(|cluster| other.is_foreign_to(cluster))
        {
            return false;
        }
        self.cluster = self.cluster.or(other.cluster);
        self.epoch = self.epoch.max(other.epoch);
        self.revision = self.revision.max(other.revision);
        for (since, vector) in other.times() {
            self.add(since, vector);
        }
        true
    }

    /// Drops the periods that a store has checked. The store returned `answer` for a read that carried `asked`, or with
    /// a report of its lost writes. Writes covered by `asked` need no further check, except those of the store's
    /// current period.
    pub fn record_checked(&mut self, asked: &SessionToken, answer: &SessionToken) {
        let of = |token: &SessionToken| (token.region, token.namespace);
        if of(self) != of(asked) || of(self) != of(answer) {
            return;
        }
        self.times.retain(|since, vector| {
            let record_checked = asked.times.get(since);
            answer.times.contains_key(since)
                || record_checked.is_none_or(|record_checked| !record_checked.covers(vector))
        });
    }

    /// Drops the periods before the seal at `since`.
    #[must_use]
    pub fn without_periods_before(mut self, since: Epoch) -> SessionToken {
        self.times = self.times.split_off(&since);
        self
    }

    fn add(&mut self, since: Epoch, vector: &VersionVector) {
        if vector.is_empty() {
            return;
        }
        self.times.entry(since).or_default().join(vector);
        while self.times.len() > MAX_SEPARATE_PERIODS + 1 {
            let (Some((oldest, mut vector)), Some((_, next))) =
                (self.times.pop_first(), self.times.pop_first())
            else {
                return;
            };
            vector.join(&next);
            self.times.insert(oldest, vector);
        }
    }

    /// Encodes the token for a client.
    pub fn encode(&self) -> Bytes {
        let parts: usize = self.times.values().map(|time| time.iter().count()).sum();
        let bytes = FIXED_BYTES + (self.times.len() + 1) * PERIOD_BYTES + parts * ORIGIN_BYTES;
        let mut out = BytesMut::with_capacity(bytes);
        out.put_u8(FORMAT);
        out.put_u64(self.region.0);
        out.put_u32(self.namespace.0);
        out.put_u64(self.epoch.0);
        out.put_u64(self.revision);
        for (since, vector) in &self.times {
            out.put_u64(since.0);
            // Store ids have 10 bits.
            out.put_u16(vector.iter().count() as u16);
            for (origin, sequence) in vector.iter() {
                out.put_u16(origin.get());
                out.put_u64(sequence);
            }
        }
        if let Some(ClusterTag(tag)) = self.cluster {
            out.put_u64(tag);
            out.put_u16(0);
        }
        out.freeze()
    }

    /// Decodes a token from a client. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<SessionToken> {
        let mut rest = bytes;
        if rest.len() < FIXED_BYTES || rest.get_u8() != FORMAT {
            return None;
        }
        let mut token = SessionToken {
            cluster: None,
            region: RegionId(rest.get_u64()),
            namespace: NamespaceId(rest.get_u32()),
            epoch: Epoch(rest.get_u64()),
            revision: rest.get_u64(),
            times: BTreeMap::new(),
        };
        while rest.has_remaining() {
            if rest.len() < PERIOD_BYTES {
                return None;
            }
            let since = Epoch(rest.get_u64());
            let count = usize::from(rest.get_u16());
            if count == 0 {
                token.cluster = Some(ClusterTag(since.0));
            }
            if rest.len() < count * ORIGIN_BYTES {
                return None;
            }
            let mut vector = VersionVector::new();
            for _ in 0..count {
                let origin = StoreId::new(u64::from(rest.get_u16()))?;
                vector.raise(origin, rest.get_u64());
            }
            token.add(since, &vector);
        }
        Some(token)
    }
}

/// Updates a session's token `known` from a response. Joins the response's token `new`, and drops the periods of the
/// request's token `asked` that the store has checked. `asked` is empty if the request had no token. Returns `new`
/// alone if it is unrelated to `known`: it is for another region, or the namespace was recreated.
pub fn joined(known: &[u8], asked: &[u8], new: &Bytes) -> Bytes {
    let tokens = (SessionToken::decode(known), SessionToken::decode(new));
    let (Some(mut known), Some(new_token)) = tokens else {
        return new.clone();
    };
    if let Some(asked) = SessionToken::decode(asked) {
        known.record_checked(&asked, &new_token);
    }
    if known.join(&new_token) { known.encode() } else { new.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timestamp;
    use proptest::prelude::*;

    fn store(id: u64) -> StoreId {
        StoreId::new(id).unwrap()
    }

    fn vector(parts: &[(u64, u64)]) -> VersionVector {
        parts.iter().map(|(id, at)| (store(*id), *at)).collect()
    }

    fn token(epoch: u64) -> SessionToken {
        SessionToken::new(RegionId(2), NamespaceId(5), Epoch(epoch))
    }

    fn joined(one: &SessionToken, other: &SessionToken) -> SessionToken {
        let mut joined = one.clone();
        assert!(joined.join(other));
        joined
    }

    #[test]
    fn tokens_round_trip_and_malformed_ones_are_rejected() {
        let tokens = [
            token(1),
            token(7).at_revision(77),
            token(9)
                .at_revision(1)
                .with_writes(Epoch(0), &vector(&[(1, 9), (1023, u64::MAX)]))
                .with_writes(Epoch(8), &vector(&[(2, 1)])),
        ];
        for token in &tokens {
            assert_eq!(SessionToken::decode(&token.encode()).unwrap(), *token);
        }
        let [plain, with_times] = [&tokens[0], &tokens[2]].map(SessionToken::encode);
        let no_store = [&plain[..], &[0; 8], &[0, 1], &[0; ORIGIN_BYTES]].concat();
        let another_format = [&[2][..], &plain[1..]].concat();
        for broken in [
            &b""[..],
            b"\x03short",
            &plain[..FIXED_BYTES - 1],
            &[&plain[..], &[0]].concat(),
            &with_times[..with_times.len() - 1],
            &no_store,
            &another_format,
        ] {
            assert!(SessionToken::decode(broken).is_none(), "{broken:?}");
        }
    }

    #[test]
    fn reading_a_record_adds_its_write_and_epoch() {
        let mut record = Record {
            timestamp: Timestamp::pack(1, 0, store(3)),
            epoch: Epoch(4),
            origin_sequence: 6,
            ..Record::default()
        };
        let mut seen = token(4);
        seen.saw(&record, Some(Epoch(2)));
        assert_eq!(seen, token(4).with_writes(Epoch(2), &vector(&[(3, 6)])));
        // A record read just after a seal that this replica's readers have not been notified of yet.
        record = Record { epoch: Epoch(5), origin_sequence: 0, revision: 9, ..record };
        let mut seen = token(4);
        seen.saw(&record, Some(Epoch(2)));
        assert_eq!(seen, token(5).at_revision(9));
    }

    #[test]
    fn a_period_stays_until_a_store_has_checked_it() {
        let wrote = token(2).with_writes(Epoch(0), &vector(&[(3, 7)]));
        // The namespace is switched, and the session writes again.
        let mut session = joined(&wrote, &token(4).at_revision(10));
        assert_eq!(session.writes(Epoch(0)), Some(&vector(&[(3, 7)])));
        assert_eq!((session.epoch(), session.revision()), (Epoch(4), 10));
        // A read carries the whole token and is answered while another write is in flight.
        let asked = session.clone();
        session.join(&token(6).with_writes(Epoch(4), &vector(&[(1, 1)])));
        let answer = token(4).at_revision(12);
        session.record_checked(&asked, &answer);
        session.join(&answer);
        assert_eq!(session.writes(Epoch(0)), None);
        assert_eq!(session.writes(Epoch(4)), Some(&vector(&[(1, 1)])));
        // Writes that the read did not carry remain unchecked.
        let mut more = joined(&wrote, &token(2).with_writes(Epoch(0), &vector(&[(3, 8)])));
        more.record_checked(&wrote, &token(4));
        assert_eq!(more.writes(Epoch(0)), Some(&vector(&[(3, 8)])));
    }

    #[test]
    fn tokens_of_another_region_or_namespace_are_left_alone() {
        let mut one = token(1);
        let others = [
            SessionToken::new(RegionId(3), NamespaceId(5), Epoch(9)),
            SessionToken::new(RegionId(2), NamespaceId(6), Epoch(9)),
        ];
        for other in others {
            assert!(!one.join(&other));
            one.record_checked(&other, &other);
        }
        assert_eq!(one, token(1));
    }

    fn tokens() -> impl Strategy<Value = SessionToken> {
        let parts = prop::collection::vec((1u64..4, 0u64..5), 0..4);
        let times = prop::collection::vec((0u64..12, parts), 0..12);
        (1u64..20, 0u64..9, times).prop_map(|(epoch, revision, times)| {
            times.into_iter().fold(token(epoch).at_revision(revision), |token, (since, parts)| {
                token.with_writes(Epoch(since), &vector(&parts))
            })
        })
    }

    /// Whether a region that keeps all fences would accept the token: each period's fence must cover the writes of that
    /// period.
    fn is_satisfied(token: &SessionToken, fences: &BTreeMap<Epoch, VersionVector>) -> bool {
        token.times().all(|(since, seen)| {
            let mut later =
                fences.range((std::ops::Bound::Excluded(since), std::ops::Bound::Unbounded));
            later.next().is_none_or(|(_, fence)| fence.covers(seen))
        })
    }

    /// Generates fences that only grow.
    fn fences() -> impl Strategy<Value = BTreeMap<Epoch, VersionVector>> {
        let steps = prop::collection::vec((1u64..4, 0u64..3), 0..4);
        prop::collection::btree_map((1u64..14).prop_map(Epoch), steps, 0..10).prop_map(|steps| {
            let mut fence = VersionVector::new();
            let fences = steps.into_iter().map(|(epoch, steps)| {
                for (origin, more) in steps {
                    fence.raise(store(origin), fence.get(store(origin)) + more);
                }
                (epoch, fence.clone())
            });
            fences.collect()
        })
    }

    proptest! {
        #[test]
        fn any_token_round_trips(token in tokens()) {
            prop_assert_eq!(SessionToken::decode(&token.encode()), Some(token));
        }

        #[test]
        fn arbitrary_bytes_are_rejected_or_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let bytes = [&[FORMAT][..], &bytes].concat();
            if let Some(token) = SessionToken::decode(&bytes) {
                prop_assert_eq!(SessionToken::decode(&token.encode()), Some(token));
            }
        }

        #[test]
        fn join_is_commutative_associative_and_idempotent(a in tokens(), b in tokens(), c in tokens()) {
            let both = joined(&a, &b);
            prop_assert_eq!(&both, &joined(&b, &a));
            prop_assert_eq!(joined(&a, &a), a.clone());
            prop_assert_eq!(joined(&both, &c), joined(&a, &joined(&b, &c)));
            prop_assert!(both.epoch() >= a.epoch() && both.revision() >= b.revision());
        }

        #[test]
        fn joined_token_is_at_least_as_strict_as_both(
            a in tokens(), b in tokens(), fences in fences()
        ) {
            let together = is_satisfied(&joined(&a, &b), &fences);
            let each = is_satisfied(&a, &fences) && is_satisfied(&b, &fences);
            // With more periods than the limit, the joined token is stricter, never laxer.
            prop_assert!(!together || each);
            if joined(&a, &b).times().count() <= MAX_SEPARATE_PERIODS {
                prop_assert_eq!(together, each);
            }
        }

        #[test]
        fn a_read_drops_only_the_periods_it_carried(
            asked in tokens(), meanwhile in tokens(), answer in tokens()
        ) {
            let mut session = joined(&asked, &meanwhile);
            let before = session.clone();
            session.record_checked(&asked, &answer);
            for (since, seen) in before.times() {
                let record_checked = asked.writes(since).is_some_and(|asked| asked.covers(seen));
                let stays = !record_checked || answer.writes(since).is_some();
                prop_assert_eq!(session.writes(since), stays.then_some(seen));
            }
            prop_assert_eq!(session.epoch(), before.epoch());
            prop_assert_eq!(session.revision(), before.revision());
        }
    }
}
