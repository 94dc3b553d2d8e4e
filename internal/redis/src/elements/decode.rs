//! Turns the rows of a collection into elements.

use super::Element;
use crate::collection::{Collection, corrupt, tag};
use crate::commands::lists::list::List;
use crate::commands::sorted_sets::format::{Bounds, entry_of};
use crate::commands::streams::format::{
    self, ConsumerRow, GroupRow, PendingRow, State, WHOLE_GROUP,
};
use crate::commands::streams::id::StreamId;
use crate::members::member_of;
use crate::reply::Abort;
use crate::storage::Value;
use bytes::Bytes;
use rdb_types::Expiry;
use rdb_types::collection::{Header, Kind};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Decodes one collection, a row at a time. It keeps no rows, only the names of groups and the numbers of consumers.
#[derive(Debug)]
pub struct Decoder {
    kind: Kind,
    /// The subkeys of the fields, items, members or entries that count.
    pub(super) bounds: Range<Bytes>,
    state: Option<State>,
    /// By number.
    pub(super) groups: BTreeMap<u64, (Bytes, GroupRow)>,
    consumers: BTreeSet<u64>,
}

impl Decoder {
    /// Starts on a collection's header.
    pub fn new(kind: Kind, header: &Header) -> Result<Decoder, Abort> {
        let mut state = None;
        let bounds = match kind {
            Kind::Hash => tag::all(tag::HASH_FIELD),
            Kind::List => {
                let value = Value { kind, bytes: header.encode(), expiry: Expiry::Never };
                List::of(Collection::of(&Bytes::new(), value)?)?.subkeys(0..header.count)
            }
            Kind::Set => tag::all(tag::SET_MEMBER),
            Kind::SortedSet if header.fields.is_empty() => tag::all(tag::SORTED_BY_SCORE),
            Kind::SortedSet => {
                Bounds::decode(&header.fields).ok_or_else(|| corrupt("header"))?.range()
            }
            Kind::Stream => {
                state.insert(State::decode(header.fields.clone())?).entry_keys(StreamId::ALL)
            }
            Kind::String | Kind::Row => return Err(corrupt("header")),
        };
        Ok(Decoder { kind, bounds, state, groups: BTreeMap::new(), consumers: BTreeSet::new() })
    }

    /// The element that comes before those of the rows. Only a stream has one.
    pub fn first(&self) -> Option<Element> {
        self.state.as_ref().map(|state| Element::State {
            last_id: state.last,
            max_deleted_id: state.max_deleted,
            entries_added: state.entries_added,
        })
    }

    /// Decodes the next row in subkey order, of those that are newer than the header's `cleared_at`. A redundant or
    /// discarded row gives `None`.
    pub fn decode(&mut self, subkey: Bytes, value: Bytes) -> Result<Option<Element>, Abort> {
        if !self.bounds.contains(&subkey) {
            return if self.state.is_some() {
                self.decode_of_group(subkey, value)
            } else {
                Ok(None)
            };
        }
        Ok(Some(match self.kind {
            Kind::Hash => {
                let (name, value) = member_of((subkey, value));
                Element::Field { name, value, expires_at_ms: 0 }
            }
            Kind::List => Element::Item(value),
            Kind::Set => Element::Member(member_of((subkey, value)).0),
            Kind::SortedSet => {
                let (member, score) = entry_of(&subkey)?;
                Element::Scored { member, score }
            }
            _ => {
                let parts = format::decode_entry(value)?;
                let fields = parts.as_chunks().0.iter().cloned().map(<(_, _)>::from).collect();
                Element::Entry { id: format::id_of(&subkey)?, fields }
            }
        }))
    }

    fn decode_of_group(&mut self, subkey: Bytes, value: Bytes) -> Result<Option<Element>, Abort> {
        Ok(Some(match subkey.first() {
            Some(&tag::STREAM_GROUP) => {
                let (([], name), row) = (format::split_key(subkey)?, GroupRow::decode(value)?);
                let (last_delivered_id, entries_read) = (row.last_delivered, row.entries_read);
                self.groups.insert(row.number, (name.clone(), row));
                Element::Group { name, last_delivered_id, entries_read }
            }
            Some(&tag::STREAM_CONSUMER) => {
                let ([group], name) = format::split_key(subkey)?;
                let Some((group, _)) = self.groups.get(&group) else { return Ok(None) };
                let row = ConsumerRow::decode(value)?;
                self.consumers.insert(row.number);
                let (seen_at_ms, active_at_ms) = (row.seen_ms, row.active_ms);
                Element::Consumer { group: group.clone(), name, seen_at_ms, active_at_ms }
            }
            Some(&tag::STREAM_PENDING) => {
                let ([group, WHOLE_GROUP], id) = format::split_key(subkey)? else {
                    return Ok(None);
                };
                let row = PendingRow::decode(value)?;
                let has_consumer = self.consumers.contains(&row.consumer_number);
                let Some((group, _)) = self.groups.get(&group).filter(|_| has_consumer) else {
                    return Ok(None);
                };
                Element::Pending {
                    group: group.clone(),
                    id: format::id_of(&id)?,
                    consumer: row.consumer,
                    delivered_at_ms: row.delivered_ms,
                    deliveries: row.deliveries,
                }
            }
            _ => return Ok(None),
        }))
    }
}
