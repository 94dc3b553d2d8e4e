//! Writes values. A server converts a small collection to its compact encoding when it loads it.

use super::blobs::Listpack;
use super::{LIBRARY, Version, stream};
use crate::elements::{Element, StreamId};
use bytes::{BufMut, Bytes};
use rdb_types::collection::Kind;
use std::collections::BTreeMap;

const NODE_ENTRIES: usize = 100;
/// The latest deadline that Redis accepts for a field.
const MAX_REDIS_DEADLINE_MS: u64 = (1 << 46) - 1;

type Entry<'a> = (StreamId, &'a [(Bytes, Bytes)]);

pub(super) fn put_length(out: &mut Vec<u8>, length: u64) {
    match length {
        ..0x40 => out.put_u8(length as u8),
        0x40..0x4000 => out.put_u16(0x4000 | length as u16),
        0x4000..0x1_0000_0000 => out.put_uint(0x80 << 32 | length, 5),
        _ => {
            out.put_u8(0x81);
            out.put_u64(length);
        }
    }
}

/// Appends a string, which is also a value of type 0.
pub fn put_string(out: &mut Vec<u8>, string: &[u8]) {
    put_length(out, string.len() as u64);
    out.put_slice(string);
}

/// Appends the code of a library, to a file or to the payload of `FUNCTION DUMP`.
pub fn put_library(out: &mut Vec<u8>, source: &[u8]) {
    out.put_u8(LIBRARY);
    put_string(out, source);
}

fn put_id(out: &mut Vec<u8>, id: StreamId) {
    put_length(out, id.ms);
    put_length(out, id.sequence);
}

/// What is written around the elements of a collection. They are passed twice, in the same slices: to [`Shape::add`], and then
/// to [`Shape::put_elements`].
#[derive(Debug, Default)]
pub struct Shape {
    kind: Kind,
    count: u64,
    first_deadline_ms: Option<u64>,
    nodes: u64,
    first_id: Option<StreamId>,
    /// The last id, the greatest deleted one, and the number of entries added.
    state: (StreamId, StreamId, u64),
    groups: BTreeMap<Bytes, Group>,
}

#[derive(Debug, Default)]
struct Group {
    position: (StreamId, Option<u64>),
    /// The time and the number of deliveries.
    pending: BTreeMap<StreamId, (i64, u64)>,
    consumers: BTreeMap<Bytes, Consumer>,
}

#[derive(Debug, Default)]
struct Consumer {
    /// When it was last seen, and last active.
    times_ms: [i64; 2],
    pending: Vec<StreamId>,
}

impl Shape {
    /// The shape of an empty collection.
    pub fn new(kind: Kind) -> Shape {
        Shape { kind, ..Shape::default() }
    }

    /// Counts elements. Only the groups of a stream are kept.
    pub fn add(&mut self, elements: &[Element]) {
        let before = self.count;
        for element in elements.iter().cloned() {
            self.count +=
                u64::from(self.kind != Kind::Stream || matches!(element, Element::Entry { .. }));
            match element {
                Element::Field { expires_at_ms: at_ms @ 1.., .. } => {
                    self.first_deadline_ms =
                        Some(at_ms.min(self.first_deadline_ms.unwrap_or(MAX_REDIS_DEADLINE_MS)));
                }
                Element::Entry { id, .. } => self.first_id = self.first_id.or(Some(id)),
                Element::State { last_id, max_deleted_id, entries_added } => {
                    self.state = (last_id, max_deleted_id, entries_added)
                }
                Element::Group { name, last_delivered_id, entries_read } => {
                    self.groups.entry(name).or_default().position =
                        (last_delivered_id, entries_read);
                }
                Element::Consumer { group, name, seen_at_ms, active_at_ms } => {
                    let consumers = &mut self.groups.entry(group).or_default().consumers;
                    consumers.entry(name).or_default().times_ms =
                        [seen_at_ms, active_at_ms.unwrap_or(-1)];
                }
                Element::Pending { group, id, consumer, delivered_at_ms, deliveries } => {
                    let group = self.groups.entry(group).or_default();
                    group.pending.insert(id, (delivered_at_ms, deliveries));
                    group.consumers.entry(consumer).or_default().pending.push(id);
                }
                _ => {}
            }
        }
        self.nodes += (self.count - before).div_ceil(NODE_ENTRIES as u64);
    }

    /// The oldest version that keeps everything. [`Version::REDIS_7_4`] can stand for [`Version::VALKEY_9`].
    pub fn version(&self) -> Version {
        let mut consumers = self.groups.values().flat_map(|it| it.consumers.values());
        match self.kind {
            _ if self.first_deadline_ms.is_some() => Version::VALKEY_9,
            _ if consumers.any(|it| it.times_ms[0] != it.times_ms[1]) => Version::REDIS_7_2,
            Kind::Stream => Version::REDIS_7,
            _ => Version::REDIS_5,
        }
    }

    /// The byte that selects the encoding.
    pub fn type_byte(&self, version: Version) -> u8 {
        assert!(
            self.first_deadline_ms.is_none() || version >= Version::REDIS_7_4,
            "deadlines are never dropped"
        );
        match self.kind {
            Kind::List => 1,
            Kind::Set => 2,
            Kind::SortedSet => 5,
            Kind::Hash if self.first_deadline_ms.is_none() => 4,
            Kind::Hash if version >= Version::VALKEY_9 => 22,
            Kind::Hash => 24,
            _ if version >= Version::REDIS_7_2 => stream::WITH_ACTIVE_TIMES,
            _ if version >= Version::REDIS_7 => stream::WITH_COUNTERS,
            _ => stream::FIRST_TYPE,
        }
    }

    /// Redis stores deadlines relative to this one.
    fn base_ms(&self, version: Version) -> Option<u64> {
        self.first_deadline_ms.filter(|_| version < Version::VALKEY_9)
    }

    /// Appends what comes before the elements.
    pub fn put_start(&self, out: &mut Vec<u8>, version: Version) {
        self.base_ms(version).into_iter().for_each(|ms| out.put_u64_le(ms));
        put_length(out, if self.kind == Kind::Stream { self.nodes } else { self.count });
    }

    /// Appends one slice of the elements.
    pub fn put_elements(&self, out: &mut Vec<u8>, version: Version, elements: &[Element]) {
        let mut entries = Vec::new();
        for element in elements {
            match element {
                Element::Item(it) | Element::Member(it) => put_string(out, it),
                Element::Scored { member, score } => {
                    put_string(out, member);
                    out.put_f64_le(*score);
                }
                Element::Field { name, value, expires_at_ms } => {
                    let deadline_ms = Some(*expires_at_ms).filter(|ms| *ms != 0);
                    if let Some(base_ms) = self.base_ms(version) {
                        put_length(
                            out,
                            deadline_ms.map_or(0, |ms| ms.min(MAX_REDIS_DEADLINE_MS) - base_ms + 1),
                        );
                    }
                    put_string(out, name);
                    put_string(out, value);
                    if self.first_deadline_ms.is_some() && version >= Version::VALKEY_9 {
                        out.put_u64_le(deadline_ms.unwrap_or(u64::MAX));
                    }
                }
                Element::Entry { id, fields } => entries.push((*id, &fields[..])),
                _ => {}
            }
        }
        entries.chunks(NODE_ENTRIES).for_each(|node| put_node(out, node));
    }

    /// Appends what comes after the elements.
    pub fn put_end(&self, out: &mut Vec<u8>, version: Version) {
        let (Kind::Stream, (last_id, max_deleted_id, entries_added)) = (self.kind, self.state)
        else {
            return;
        };
        put_length(out, self.count);
        put_id(out, last_id);
        if version >= Version::REDIS_7 {
            put_id(out, self.first_id.unwrap_or_default());
            put_id(out, max_deleted_id);
            put_length(out, entries_added);
        }
        put_length(out, self.groups.len() as u64);
        for (name, group) in &self.groups {
            put_string(out, name);
            group.put(out, version);
        }
    }
}

impl Group {
    fn put(&self, out: &mut Vec<u8>, version: Version) {
        put_id(out, self.position.0);
        if version >= Version::REDIS_7 {
            put_length(out, self.position.1.unwrap_or(u64::MAX));
        }
        put_length(out, self.pending.len() as u64);
        for (id, (at_ms, deliveries)) in &self.pending {
            out.put_u128(id.bits());
            out.put_i64_le(*at_ms);
            put_length(out, *deliveries);
        }
        put_length(out, self.consumers.len() as u64);
        for (name, Consumer { times_ms, pending }) in &self.consumers {
            put_string(out, name);
            times_ms[..=usize::from(version >= Version::REDIS_7_2)]
                .iter()
                .for_each(|ms| out.put_i64_le(*ms));
            put_length(out, pending.len() as u64);
            pending.iter().for_each(|id| out.put_u128(id.bits()));
        }
    }
}

/// [`stream`] shows the layout.
fn put_node(out: &mut Vec<u8>, entries: &[Entry]) {
    let ((base, first), mut pack) = (entries[0], Listpack::default());
    [entries.len(), 0, first.len()].into_iter().for_each(|it| pack.number(it as u64));
    first.iter().for_each(|(name, _)| pack.text(name));
    pack.number(0);
    for (id, fields) in entries {
        let (count, is_alike) =
            (fields.len() as u64, fields.iter().map(|it| &it.0).eq(first.iter().map(|it| &it.0)));
        pack.number(if is_alike { stream::SAME_NAMES.unsigned_abs() } else { 0 });
        pack.number(id.ms.wrapping_sub(base.ms));
        pack.number(id.sequence.wrapping_sub(base.sequence));
        if !is_alike {
            pack.number(count);
        }
        for (name, value) in *fields {
            [name, value][usize::from(is_alike)..].iter().for_each(|it| pack.text(it));
        }
        pack.number(if is_alike { 3 + count } else { 4 + 2 * count });
    }
    put_string(out, &base.bits().to_be_bytes());
    put_string(out, &pack.finish());
}
