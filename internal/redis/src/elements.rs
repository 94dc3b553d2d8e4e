//! The logical contents of collections, for export, import and viewers.
//!
//! A [`Decoder`] turns stored rows into [`Element`]s, and [`read_page`] does so a page at a time.
//! [`load()`] writes them back. Loading a collection's elements in order, in batches of any size, rebuilds it exactly.
//!
//! Lists and sorted sets are in their own order, and hashes and sets in that of their members' hashes. A stream has its
//! state, then its entries, groups, consumers and pending entries.

mod decode;
mod edit;
mod edit_key;
mod load;
mod page;
#[cfg(test)]
mod tests;

pub use crate::commands::streams::id::StreamId;
pub use decode::Decoder;
pub use edit::{EDIT, Edit};
pub use edit_key::{EDIT_KEY, KeyEdit};
pub use load::{Batch, has_version, load, load_string, only_extends};
pub use page::{first_index, read_page};

use bytes::Bytes;
use rdb_types::collection::Kind;

/// One part of a collection. Times are in Unix milliseconds.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    /// A field of a hash.
    Field {
        /// The field's name.
        name: Bytes,
        /// Its value.
        value: Bytes,
        /// 0 for never. A [`Decoder`] sees only values, and leaves this to its caller.
        expires_at_ms: u64,
    },
    /// An item of a list.
    Item(Bytes),
    /// A member of a set.
    Member(Bytes),
    /// A member of a sorted set.
    Scored {
        /// The member.
        member: Bytes,
        /// Never NaN.
        score: f64,
    },
    /// The counters of a stream. Even an empty stream has them.
    State {
        /// New entries get greater ids.
        last_id: StreamId,
        /// The greatest id that `XDEL` removed, or 0-0.
        max_deleted_id: StreamId,
        /// The number of entries that were ever added.
        entries_added: u64,
    },
    /// An entry of a stream.
    Entry {
        /// Greater than the id of the entry before it.
        id: StreamId,
        /// At least one name with its value. Names can repeat.
        fields: Vec<(Bytes, Bytes)>,
    },
    /// A consumer group.
    Group {
        /// The group's name.
        name: Bytes,
        /// The group reads the entries after this id.
        last_delivered_id: StreamId,
        /// `None` if it is unknown.
        entries_read: Option<u64>,
    },
    /// A consumer. It follows its group.
    Consumer {
        /// The group's name.
        group: Bytes,
        /// The consumer's name.
        name: Bytes,
        /// The time of its last attempt to read or claim.
        seen_at_ms: i64,
        /// The time of its last success, if any.
        active_at_ms: Option<i64>,
    },
    /// An entry that was delivered and not acknowledged. It follows its group.
    Pending {
        /// The group's name.
        group: Bytes,
        /// The entry itself may have left the stream.
        id: StreamId,
        /// The owner's name.
        consumer: Bytes,
        /// The time of the last delivery.
        delivered_at_ms: i64,
        /// The number of deliveries.
        deliveries: u64,
    },
}

impl Element {
    /// The type of the collections that can hold it.
    pub fn kind(&self) -> Kind {
        match self {
            Element::Field { .. } => Kind::Hash,
            Element::Item(_) => Kind::List,
            Element::Member(_) => Kind::Set,
            Element::Scored { .. } => Kind::SortedSet,
            _ => Kind::Stream,
        }
    }

    /// The approximate size in memory.
    pub fn size(&self) -> usize {
        size_of::<Element>()
            + match self {
                Element::State { .. } => 0,
                Element::Item(name)
                | Element::Member(name)
                | Element::Scored { member: name, .. }
                | Element::Group { name, .. } => name.len(),
                Element::Field { name, value: other, .. }
                | Element::Consumer { name, group: other, .. }
                | Element::Pending { consumer: name, group: other, .. } => name.len() + other.len(),
                Element::Entry { fields, .. } => {
                    fields.iter().map(|it| size_of_val(it) + it.0.len() + it.1.len()).sum()
                }
            }
    }
}
