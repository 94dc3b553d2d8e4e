//! Summarizes the value of a key, so that the two sides can be compared without holding either.

use crate::records::Record;
use prost::Message;
use rdb_proto::collections::Element;
use rdb_proto::collections::element::Kind as Contents;
use rdb_types::collection::Kind;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

/// Expiry times may differ by this much, because they move by the latency of a copy and with the clocks.
const TOLERANCE_MS: u64 = 3000;

/// The default is that of a missing key.
#[derive(Default)]
pub(super) struct Digest {
    kind: Option<Kind>,
    expires_at_ms: u64,
    /// The number and the sum of the hashes of the value, or of the elements that have no deadline.
    contents: (u64, u128),
    /// By the hash of a field and its value.
    deadlines: BTreeMap<u128, u64>,
}

impl Digest {
    pub(super) fn add(&mut self, record: Record) {
        (self.kind, self.expires_at_ms) = (Some(record.kind()), record.expires_at_ms);
        match record.part {
            Some(part) => part.elements.into_iter().for_each(|it| self.add_element(it)),
            None => self.contents = (1, xxh3_128(&record.value)),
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
        match deadline_ms {
            0 => self.contents = (self.contents.0 + 1, self.contents.1.wrapping_add(hash)),
            _ => drop(self.deadlines.insert(hash, deadline_ms)),
        }
    }

    /// How the target's value differs from this one. What is about to expire may be missing on either side.
    pub(super) fn difference(&self, target: &Digest, now_ms: u64) -> Option<&'static str> {
        let is_fading = |at_ms: u64| (1..=now_ms + TOLERANCE_MS).contains(&at_ms);
        let is_gone = |it: &Digest| {
            is_fading(it.expires_at_ms)
                || (it.contents.0 == 0 && it.deadlines.values().all(|ms| is_fading(*ms)))
        };
        let has_deadlines_of = |one: &Digest, other: &Digest| {
            other.deadlines.iter().all(|(field, ms)| {
                one.deadlines
                    .get(field)
                    .map_or(is_fading(*ms), |it| it.abs_diff(*ms) <= TOLERANCE_MS)
            })
        };
        Some(match (self.kind, target.kind) {
            (None, _) | (_, None) if is_gone(self) && is_gone(target) => return None,
            (None, _) => "only in the target",
            (_, None) => "missing in the target",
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
