//! Chooses the keys that a cache evicts. It only reads, and runs outside apply.
//!
//! A [`Selector`] walks a replica's keys in a circle. A key's *rank* is the time of its last write or [read](ReadTimes). Each pass
//! samples the ranks of the keys that it spares, and the next takes the lowest fifth of those. An eviction thus costs about five
//! records read, and no memory for each key. The volatile policies walk the expiry index, which `volatile-ttl` takes in order.
//! The LFU policies rank by the number of recent reads first, and the random ones draw a rank in each pass.
//!
//! # Invariants
//!
//! - A victim has the version in which it was chosen, so apply spares a key that has been written since.
//! - Under a volatile policy, that version has an expiry.
//! - Expired collections go first. An eventual replica counts them until all replicas have been in contact.

mod read_times;
#[cfg(test)]
mod tests;

pub use read_times::{ReadTimes, hash_of};

use crate::expiring::Scope;
use crate::layout;
use bytes::Bytes;
use rand::{Rng, RngExt};
use rdb_proto::raft::{Eviction, EvictionOrder};
use rdb_storage::{Family, KeyRange, StorageError, View};
use rdb_types::collection::row_key;
use rdb_types::{GlobalKey, Mode, Record, Timestamp};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A number of keys, and of bytes.
pub type Size = [u64; 2];

/// The most victims, and bytes, in one write. Apply reads each of them.
const SLICE: Size = [512, 8 << 20];
/// The most records, and bytes, that are read at once.
const PAGE: Size = [2048, 16 << 20];
const PAGES_PER_SLICE: usize = 8;
const SAMPLE_RANKS: usize = 1024;
/// The first pass takes nothing until it has sampled this many keys.
const FIRST_SAMPLE_KEYS: usize = 1 << 17;
/// The size that is given to a collection with more rows than a slice may read. It ends the round, so that the cache is measured again.
const UNMEASURED: u64 = 1 << 48;
/// How often `volatile-ttl` returns to the start of the index, where new keys may have appeared.
const REWIND_MS: u64 = 1000;
/// An LFU rank has the time of the last write in this many bits, below the count.
const TIME_BITS: u32 = 48;

/// The size that a cache keeps. The rest of its limit takes the writes that arrive during an eviction.
pub fn target(limit: u64) -> u64 {
    limit - limit / 20
}

/// What a part of a cache must evict, for the whole to reach its [`target`].
///
/// A share of less than one key becomes a chance. A small part would otherwise lose a key in every round. The chance doubles
/// with each of the `vain_rounds` that left the size unchanged, because the other parts may have nothing to evict.
pub fn share_of_excess(
    part: Size,
    whole: Size,
    limits: Size,
    vain_rounds: u8,
    rng: &mut impl Rng,
) -> Size {
    let excess = [0, 1].map(|at| whole[at].saturating_sub(target(limits[at])));
    let fraction = |at: usize, of: u64| of as f64 / whole[at].max(1) as f64;
    let of_keys = fraction(0, excess[0].max(1)).max(fraction(1, excess[1]));
    let chance = of_keys * part[0] as f64 * 2f64.powi(vain_rounds.into());
    if part[0] < whole[0] && !rng.random_bool(chance.min(1.0)) {
        return [0; 2];
    }
    [0, 1].map(|at| {
        let share = u128::from(excess[at]) * u128::from(part[at].min(whole[at]));
        share.div_ceil(whole[at].max(1).into()) as u64
    })
}

/// A key to evict.
#[derive(Clone, Debug)]
pub struct Victim {
    /// The user's key.
    pub key: Bytes,
    /// Its timestamp, or in an eventual namespace its change tag.
    pub version: u64,
    /// Its size. That of a collection is counted only as far as needed.
    pub bytes: u64,
    has_rows: bool,
    rank: u64,
}

/// The state of a replica when victims are chosen.
pub struct Replica<'a> {
    /// Its rows.
    pub view: &'a dyn View,
    /// Its part of the expiry index, and the time.
    pub scope: Scope,
    /// The global keys of its records.
    pub keys: KeyRange,
    /// The recent reads through all stores.
    pub reads: &'a ReadTimes,
}

/// The position of one replica's walk. It is valid for one policy and epoch.
#[derive(Debug, Default)]
pub struct Selector {
    policy: Eviction,
    order: EvictionOrder,
    mode: Mode,
    /// The stored key at which the next page begins.
    from: Bytes,
    began_ms: u64,
    /// The highest rank that this pass takes.
    threshold: Option<u64>,
    /// A uniform sample of the ranks of the `spared` keys of this pass.
    sample: Vec<u64>,
    spared: usize,
    /// The last page's victims, with the lowest rank last.
    pool: Vec<Victim>,
    /// The index rows before this one had no expired collection at `expired_since_ms`. They are of hashes that have lost only some fields.
    expired_from: Bytes,
    expired_since_ms: Option<u64>,
    /// The pages before that row. More of them are read again less often.
    expired_pages: u64,
}

impl Selector {
    /// Starts a walk.
    pub fn new(policy: Eviction, mode: Mode) -> Selector {
        assert!(policy != Eviction::None, "nothing is evicted without a policy");
        Selector { policy, mode, ..Selector::default() }
    }

    /// Makes an LRU policy an LFU or a random one.
    pub fn with_order(self, order: EvictionOrder) -> Selector {
        Selector { order, ..self }
    }

    /// Whether the last call may have stopped short of a victim. Otherwise there is none.
    pub fn is_searching(&self) -> bool {
        !self.from.is_empty()
            || self.threshold.is_some()
            || (self.mode == Mode::Eventual && self.expired_since_ms.is_none())
    }

    /// Returns victims of up to about the wanted size, after a bounded amount of reading.
    ///
    /// # Errors
    /// A read failed or returned corrupt data.
    pub fn choose(
        &mut self,
        replica: &Replica,
        wanted: Size,
        rng: &mut impl Rng,
    ) -> Result<Vec<Victim>, StorageError> {
        if self.mode == Mode::Eventual
            && let Some(expired) = self.choose_expired(replica)?
        {
            return Ok(expired);
        }
        let (mut victims, mut bytes, mut pages) = (Vec::new(), 0, 0);
        let now_ms = replica.scope.now_ms;
        if self.policy == Eviction::VolatileTtl
            && !self.pool.is_empty()
            && now_ms.abs_diff(self.began_ms) > REWIND_MS
        {
            (self.from, self.pool) = Default::default();
        }
        loop {
            let count = victims.len() as u64;
            if (count >= wanted[0] && bytes >= wanted[1]) || count >= SLICE[0] || bytes >= SLICE[1]
            {
                return Ok(victims);
            }
            match self.pool.pop() {
                Some(it) if self.raised_by_reads(it.rank, &it.key, replica) > it.rank => {}
                Some(mut victim) => {
                    if victim.has_rows {
                        victim.bytes +=
                            row_bytes(&victim.key, replica, wanted[1].saturating_sub(bytes))?;
                    }
                    bytes += victim.bytes;
                    victims.push(victim);
                }
                // Another pass would find these victims again.
                None if pages == PAGES_PER_SLICE || (count > 0 && self.from.is_empty()) => {
                    return Ok(victims);
                }
                None => {
                    pages += 1;
                    self.read_page(replica, rng)?;
                }
            }
        }
    }

    /// Returns `None` once it has seen the whole past of the expiry index, without finding any.
    fn choose_expired(&mut self, replica: &Replica) -> Result<Option<Vec<Victim>>, StorageError> {
        let now_ms = replica.scope.now_ms;
        if self
            .expired_since_ms
            .take_if(|it| now_ms.abs_diff(*it) > REWIND_MS + 50 * self.expired_pages)
            .is_some()
        {
            (self.expired_from, self.expired_pages) = Default::default();
        }
        match expired(replica, &self.expired_from)? {
            (victims, _) if !victims.is_empty() => Ok(Some(victims)),
            (none, Some(next)) => {
                (self.expired_from, self.expired_pages) = (next, self.expired_pages + 1);
                Ok(Some(none))
            }
            (_, None) => {
                self.expired_since_ms.get_or_insert(now_ms);
                Ok(None)
            }
        }
    }

    fn raised_by_reads(&self, rank: u64, key: &[u8], replica: &Replica) -> u64 {
        let (reads, hash, now_ms) = (replica.reads, hash_of(key), replica.scope.now_ms);
        match self.order {
            EvictionOrder::Recency if self.policy != Eviction::VolatileTtl => reads
                .last_ms(hash, now_ms)
                .map_or(rank, |ms| Timestamp(rank).at_unix_ms_or_later(ms).0),
            EvictionOrder::Frequency => {
                let count = reads.count(hash, now_ms).unwrap_or(0).min(u16::MAX.into());
                rank.max(u64::from(count) << TIME_BITS | rank & ((1 << TIME_BITS) - 1))
            }
            _ => rank,
        }
    }

    fn read_page(&mut self, replica: &Replica, rng: &mut impl Rng) -> Result<(), StorageError> {
        let Replica { view, scope, keys, .. } = replica;
        let (family, ranges) = match self.policy {
            Eviction::AllkeysLru => {
                (Family::Data, layout::user_ranges(scope.namespace, keys.clone(), true))
            }
            _ => (Family::Expiry, vec![scope.index()]),
        };
        let (from, mut bytes) = (std::mem::take(&mut self.from), 0);
        if from.is_empty() {
            self.began_ms = scope.now_ms;
        }
        let ranges = ranges
            .into_iter()
            .map(|it| KeyRange { start: it.start.max(from.clone()), end: it.end });
        let rows = ranges.filter(|it| !it.is_empty()).flat_map(|it| view.scan(family, &it, false));
        for (count, row) in (0..).zip(rows) {
            let (key, value) = row?;
            if count == PAGE[0] || bytes >= PAGE[1] {
                self.from = Bytes::copy_from_slice(&key);
                break;
            }
            let found = match family {
                Family::Data => GlobalKey::from_bytes(key).zip(Some(value)),
                _ => match scope.parse(&key) {
                    Some((_, key)) => view.get(Family::Data, key.as_bytes())?.map(|it| (key, it)),
                    None => None,
                },
            };
            let Some((key, stored)) = found else { continue };
            bytes += stored.len() as u64;
            let record = decode(stored)?;
            self.examine(&key.user_key(), &record, replica, rng)?;
        }
        self.pool.sort_by_key(|it| Reverse(it.rank));
        if self.from.is_empty() || (self.threshold.is_none() && self.spared >= FIRST_SAMPLE_KEYS) {
            self.sample.sort_unstable();
            self.threshold = self.sample.get(self.sample.len() / 5).copied();
        }
        if self.from.is_empty() {
            (self.sample, self.spared) = Default::default();
        }
        Ok(())
    }

    fn examine(
        &mut self,
        key: &[u8],
        record: &Record,
        replica: &Replica,
        rng: &mut impl Rng,
    ) -> Result<(), StorageError> {
        let is_eligible = match record.expires_at_ms {
            0 => self.policy == Eviction::AllkeysLru,
            at_ms => at_ms > replica.scope.now_ms,
        };
        if record.tombstone || !is_eligible {
            return Ok(());
        }
        let is_sorted = self.policy == Eviction::VolatileTtl;
        let rank = match self.order {
            _ if is_sorted => record.expires_at_ms,
            EvictionOrder::Recency => record.timestamp.0,
            // A recent write counts as one read, so that a new key gets the chance of more.
            EvictionOrder::Frequency => {
                let written_ms = record.timestamp.unix_ms();
                let is_new = written_ms + read_times::PERIOD_MS > replica.scope.now_ms;
                u64::from(is_new) << TIME_BITS | written_ms
            }
            EvictionOrder::Random => rng.random(),
        };
        let rank = self.raised_by_reads(rank, key, replica);
        if is_sorted || Some(rank) <= self.threshold {
            let version =
                if self.mode == Mode::Strong { record.timestamp.0 } else { record.change_tag() };
            let (bytes, has_rows) = (record.size_bytes(key), record.header().is_some());
            self.pool.push(Victim {
                key: Bytes::copy_from_slice(key),
                version,
                bytes,
                has_rows,
                rank,
            });
            return Ok(());
        }
        self.spared += 1;
        if self.sample.len() < SAMPLE_RANKS {
            self.sample.push(rank);
        } else if let Some(slot) = self.sample.get_mut(rng.random_range(0..self.spared)) {
            *slot = rank;
        }
        Ok(())
    }
}

/// Some of the collections that have expired, and still count. Also returns the index row of the next page.
fn expired(replica: &Replica, from: &Bytes) -> Result<(Vec<Victim>, Option<Bytes>), StorageError> {
    let (Replica { view, scope, keys, .. }, mut victims, mut read_bytes) =
        (replica, BTreeMap::new(), 0);
    let past = layout::expiring_through(scope.home, scope.namespace, scope.now_ms);
    let past = KeyRange { start: past.start.max(from.clone()), end: past.end };
    for (count, row) in (0..).zip(view.scan(Family::Expiry, &past, false)) {
        let row = row?.0;
        if count == SLICE[0] || read_bytes >= SLICE[1] {
            return Ok((victims.into_values().collect(), Some(row)));
        }
        let Some((_, key)) = layout::parse_expiring(&row) else { continue };
        let key = layout::parse_expiring_fields(&key).map_or(key, |(_, hash)| hash);
        let Some(stored) =
            view.get(Family::Data, key.as_bytes())?.filter(|_| keys.contains(key.as_bytes()))
        else {
            continue;
        };
        read_bytes += stored.len() as u64;
        let (key, record) = (key.user_key(), decode(stored)?);
        if record.kind.is_collection() && !record.tombstone && record.is_expired_at(scope.now_ms) {
            let rows = row_bytes(&key, replica, u64::MAX)?;
            read_bytes += rows;
            let (version, bytes) = (record.change_tag(), record.size_bytes(&key) + rows);
            victims.insert(key.clone(), Victim { key, version, bytes, has_rows: true, rank: 0 });
        }
    }
    Ok((victims.into_values().collect(), None))
}

fn decode(stored: Bytes) -> Result<Record, StorageError> {
    Record::decode(stored).map_err(|it| StorageError::corruption("a record", it.to_string()))
}

/// Adds up a collection's rows, until they have `enough` bytes. An estimate that is too low would evict many more keys.
fn row_bytes(key: &[u8], replica: &Replica, enough: u64) -> Result<u64, StorageError> {
    let range =
        layout::global_range(replica.scope.namespace, &KeyRange::prefix(&row_key(key, &[])));
    let (mut rows, mut bytes) = (replica.view.scan(Family::Data, &range, false), 0);
    while bytes < enough {
        let Some((key, stored)) = rows.next().transpose()? else { break };
        let key = GlobalKey::from_bytes(key).map_or_else(Bytes::new, |it| it.user_key());
        bytes += decode(stored)?.size_bytes(&key);
        if bytes >= SLICE[1] {
            return Ok(UNMEASURED);
        }
    }
    Ok(bytes)
}
