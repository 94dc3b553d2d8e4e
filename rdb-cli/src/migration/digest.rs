//! Summarizes the value of a key, so that the two sides can be compared without holding either.

use super::side::{Emit, Event};
use crate::exit::Error;
use crate::records::Record;
use bytes::Bytes;
use prost::Message;
use rdb_proto::collections::Element;
use rdb_proto::collections::element::Kind as Contents;
use rdb_types::collection::Kind;
use std::collections::{BTreeMap, HashMap};
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

/// Expiry times may differ by this much, because they move by the latency of a copy and with the clocks.
const TOLERANCE_MS: u64 = 3000;
/// The same, between two times that are rounded to seconds.
pub(super) const TOLERANCE_S: u32 = 4;
/// A key is not written again to move its expiry by this much.
const NEGLIGIBLE_MS: u64 = 100;
pub(super) const MISSING_IN_TARGET: &str = "missing in the target";
pub(super) const ONLY_IN_TARGET: &str = "only in the target";

/// The default is that of a missing key.
#[derive(Default)]
pub(super) struct Digest {
    kind: Option<Kind>,
    expires_at_ms: u64,
    /// The number and the sum of the hashes of the value, or of the elements that have no deadline.
    contents: (u64, u128),
    /// The share of a stream's state and consumers in that sum. Loading a stream that changed while it was read can add to them.
    derived: u128,
    /// By the hash of a field and its value.
    deadlines: BTreeMap<u128, u64>,
}

impl Digest {
    pub(super) fn add(&mut self, record: &Record) {
        (self.kind, self.expires_at_ms) = (Some(record.kind()), record.expires_at_ms);
        match &record.part {
            Some(part) => part.elements.iter().cloned().for_each(|it| self.add_element(it)),
            // Redis keeps the result of the last PFCOUNT in the header of a HyperLogLog.
            None => {
                self.contents = match record.value.split_at_checked(16) {
                    Some((
                        [b'H', b'Y', b'L', b'L', encoding @ (0 | 1), 0, 0, 0, ..],
                        registers,
                    )) => (1, xxh3_128_with_seed(registers, 1 + u64::from(*encoding))),
                    _ => (1, xxh3_128(&record.value)),
                }
            }
        }
    }

    /// Leaves out a stream's idle times, and the counters that older servers lack.
    fn add_element(&mut self, mut element: Element) {
        let (mut position, mut deadline_ms) = (0, 0);
        match &mut element.kind {
            Some(Contents::Item(_)) => position = self.contents.0,
            Some(Contents::Field(it)) => deadline_ms = std::mem::take(&mut it.expires_at_ms),
            Some(Contents::Scored(it)) => it.score += 0.0,
            Some(Contents::State(it)) => (it.max_deleted_id, it.entries_added) = (None, 0),
            Some(Contents::Group(it)) => it.entries_read = None,
            // It stands for the owner of entries that have none.
            Some(Contents::Consumer(it)) if it.name.is_empty() => return,
            Some(Contents::Consumer(it)) => (it.seen_at_ms, it.active_at_ms) = (0, None),
            Some(Contents::Pending(it)) => it.delivered_at_ms = 0,
            _ => {}
        }
        let hash = xxh3_128_with_seed(&element.encode_to_vec(), position);
        if matches!(element.kind, Some(Contents::State(_) | Contents::Consumer(_))) {
            self.derived = self.derived.wrapping_add(hash);
        }
        match deadline_ms {
            0 => self.contents = (self.contents.0 + 1, self.contents.1.wrapping_add(hash)),
            _ => drop(self.deadlines.insert(hash, deadline_ms)),
        }
    }

    /// The number of elements without a deadline, or 1 for a string.
    pub(super) fn count(&self) -> u64 {
        self.contents.0
    }

    pub(super) fn is_collection(&self) -> bool {
        self.kind.is_some_and(Kind::is_collection)
    }

    /// Ignores the expiry times.
    pub(super) fn has_contents_of(&self, other: &Digest) -> bool {
        (self.kind, self.contents) == (other.kind, other.contents)
    }

    pub(super) fn exists(&self) -> bool {
        self.kind.is_some()
    }

    /// The Unix time at which nothing of it is left; 0: never.
    pub(super) fn gone_at_ms(&self) -> u64 {
        let last_field = self.deadlines.values().max().filter(|_| self.count() == 0);
        *last_field
            .into_iter()
            .chain([&self.expires_at_ms])
            .filter(|it| **it > 0)
            .min()
            .unwrap_or(&0)
    }

    /// See [`Fingerprint::hash`].
    pub(super) fn short_hash(&self) -> u32 {
        let sum = self.contents.1.wrapping_sub(self.derived) as u32;
        self.kind.filter(|_| self.count() > 0).map_or(0, |kind| (sum ^ kind as u32).max(1))
    }

    pub(super) fn fingerprint(&self) -> Fingerprint {
        let fields = self.deadlines.iter().map(|(hash, ms)| ((hash >> 64) as u64, seconds(*ms)));
        Fingerprint {
            hash: self.short_hash(),
            expiry_s: seconds(self.expires_at_ms),
            fields: fields.collect(),
        }
    }

    /// Whether writing this value over the other would change nothing. A digest does not cover all of a stream.
    pub(super) fn is_same(&self, other: &Digest) -> bool {
        let is_close = |(one, other): (&u64, &u64)| one.abs_diff(*other) <= NEGLIGIBLE_MS;
        self.kind != Some(Kind::Stream)
            && (self.kind, self.contents) == (other.kind, other.contents)
            && is_close((&self.expires_at_ms, &other.expires_at_ms))
            && self.deadlines.keys().eq(other.deadlines.keys())
            && self.deadlines.values().zip(other.deadlines.values()).all(is_close)
    }

    /// How the target's value differs from this one. What is about to expire may be missing on either side.
    pub(super) fn difference(&self, target: &Digest, now_ms: u64) -> Option<&'static str> {
        let is_fading = |at_ms| is_fading(at_ms, now_ms);
        let is_gone = |it: &Digest| !it.exists() || is_fading(it.gone_at_ms());
        let has_deadlines_of = |one: &Digest, other: &Digest| {
            other.deadlines.iter().all(|(field, ms)| {
                one.deadlines
                    .get(field)
                    .map_or(is_fading(*ms), |it| it.abs_diff(*ms) <= TOLERANCE_MS)
            })
        };
        Some(match (self.kind, target.kind) {
            (None, _) | (_, None) if is_gone(self) && is_gone(target) => return None,
            (None, _) => ONLY_IN_TARGET,
            (_, None) => MISSING_IN_TARGET,
            (one, other) if one != other => "the type differs",
            _ if self.contents != target.contents => "the value differs",
            _ if self.expires_at_ms.abs_diff(target.expires_at_ms) > TOLERANCE_MS => {
                "the expiry differs"
            }
            _ if has_deadlines_of(self, target) && has_deadlines_of(target, self) => return None,
            _ => "a field that expires differs",
        })
    }
}

fn seconds(ms: u64) -> u32 {
    ms.div_ceil(1000).try_into().unwrap_or(u32::MAX)
}

/// Whether what has this deadline may be gone by now.
pub(super) fn is_fading(at_ms: u64, now_ms: u64) -> bool {
    (1..=now_ms + TOLERANCE_MS).contains(&at_ms)
}

/// Enough of a value to recognize it later, when parts of it may have expired. The default is that of a missing key.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Fingerprint {
    /// Of the type and of everything without a deadline of its own, or 0 if there is no such thing.
    pub(super) hash: u32,
    /// Unix time; 0: never.
    pub(super) expiry_s: u32,
    /// The hash and the deadline of each field that has one, in order.
    pub(super) fields: Vec<(u64, u32)>,
}

impl Fingerprint {
    /// Stands for any value that cannot be read.
    pub(super) const OPAQUE: Fingerprint = Fingerprint { hash: 1, expiry_s: 0, fields: Vec::new() };

    pub(super) fn of(value: &Result<Digest, String>) -> Fingerprint {
        value.as_ref().map_or(Fingerprint::OPAQUE, Digest::fingerprint)
    }

    pub(super) fn is_missing(&self) -> bool {
        self.hash == 0 && self.fields.is_empty()
    }

    pub(super) fn may_be_gone(&self, now_ms: u64) -> bool {
        let is_due = |at_s: u32| is_fading(u64::from(at_s) * 1000, now_ms);
        is_due(self.expiry_s) || (self.hash == 0 && self.fields.iter().all(|it| is_due(it.1)))
    }

    pub(super) fn deadline_of(&self, field: u64) -> Option<u32> {
        Some(self.fields[self.fields.binary_search_by_key(&field, |it| it.0).ok()?].1)
    }

    /// Whether time alone can have turned this value into `found`. A TTL counts from its write, so one that `was_slow` ends later.
    pub(super) fn matches(&self, found: &Fingerprint, now_ms: u64, was_slow: bool) -> bool {
        if found.is_missing() {
            return self.may_be_gone(now_ms);
        }
        let is_close = |ours: u32, found: u32| {
            ours.abs_diff(found) <= TOLERANCE_S || (was_slow && (1..found).contains(&ours))
        };
        self.hash == found.hash
            && is_close(self.expiry_s, found.expiry_s)
            && found
                .fields
                .iter()
                .all(|it| self.deadline_of(it.0).is_some_and(|ours| is_close(ours, it.1)))
            && self.fields.iter().all(|it| {
                found.deadline_of(it.0).is_some() || is_fading(u64::from(it.1) * 1000, now_ms)
            })
    }
}

/// Each key's value, or why it cannot be read.
#[derive(Default)]
pub(super) struct Digests(pub(super) HashMap<Bytes, Result<Digest, String>>);

impl Digests {
    pub(super) fn of(read: impl FnOnce(Emit) -> Result<(), Error>) -> Result<Digests, Error> {
        let mut all = Digests::default();
        read(&mut |event| {
            all.add(event);
            Ok(())
        })?;
        Ok(all)
    }

    /// Returns whether the event completes its key.
    pub(super) fn add(&mut self, event: Event) -> bool {
        let has_more = matches!(&event, Event::Record(record) if record.has_more());
        let (key, value) = match event {
            Event::Record(record) => {
                let earlier = self.take(&record.key).ok().filter(|_| record.is_continuation());
                let mut digest = earlier.unwrap_or_default();
                digest.add(&record);
                // The key shares its memory with a page of values.
                (Bytes::copy_from_slice(&record.key), Ok(digest))
            }
            Event::Gone(key) => (key, Ok(Digest::default())),
            Event::Omitted(key, why) => (key, Err(why)),
        };
        self.0.insert(key, value);
        !has_more
    }

    pub(super) fn take(&mut self, key: &[u8]) -> Result<Digest, String> {
        self.0.remove(key).unwrap_or(Ok(Digest::default()))
    }
}
