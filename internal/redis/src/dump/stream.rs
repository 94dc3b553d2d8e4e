//! Reads a stream: its nodes of entries, its counters, then its groups.
//!
//! ```text
//! node    base id, and a listpack of: live count, deleted count, field count, names..., 0, entry...
//! entry   flags, ms and sequence from the base, values... or (field count, names and values...), item count
//! ```

use super::blobs::{Items, Layout};
use super::input::Input;
use super::{Visit, invalid};
use crate::elements::{Element, StreamId};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{self, Read};

const DELETED: i64 = 1;
/// The flag of an entry that has its node's names.
pub(super) const SAME_NAMES: i64 = 2;
const MAX_FIELDS: i64 = 1 << 16;

// Each of these type bytes adds something to the one before.
pub(super) const FIRST_TYPE: u8 = 15;
pub(super) const WITH_COUNTERS: u8 = 19;
pub(super) const WITH_ACTIVE_TIMES: u8 = 21;
const WITH_PRODUCERS: u8 = 26;
const WITH_UNOWNED_ENTRIES: u8 = 27;

fn require(holds: bool, why: &str) -> io::Result<()> {
    holds.then_some(()).ok_or_else(|| invalid(format!("a stream is malformed: {why}")))
}

fn counted<T>(items: &mut Items, read: impl Fn(&mut Items) -> io::Result<T>) -> io::Result<Vec<T>> {
    let count = items.number()?;
    require((1..=MAX_FIELDS).contains(&count), "an entry must have 1 to 65,536 fields")?;
    (0..count).map(|_| read(items)).collect()
}

impl<R: Read> Input<R> {
    fn id(&mut self) -> io::Result<StreamId> {
        Ok(StreamId { ms: self.length()?, sequence: self.length()? })
    }

    fn raw_id(&mut self) -> io::Result<StreamId> {
        Ok(StreamId::from_bits(u128::from_be_bytes(self.array()?)))
    }

    pub(super) fn stream(&mut self, code: u8, visit: Visit) -> io::Result<()> {
        let mut top = StreamId::MIN;
        self.repeat(|it| it.node(&mut top, visit))?;
        let (length, last_id) = (self.length()?, self.id()?);
        let (_first_id, max_deleted_id, entries_added) = match code {
            WITH_COUNTERS.. => (self.id()?, self.id()?, self.length()?),
            _ => (StreamId::MIN, StreamId::MIN, length),
        };
        require(
            last_id >= top.max(max_deleted_id) && i64::try_from(entries_added).is_ok(),
            "its counters are out of range",
        )?;
        visit(Element::State { last_id, max_deleted_id, entries_added })?;
        self.repeat(|it| it.group(code, visit))?;
        // The recent ids of idempotent producers, between two settings and two counters.
        if code >= WITH_PRODUCERS {
            self.skip_lengths(2)?;
            self.repeat(|it| {
                it.string()
                    .and_then(|_| it.repeat(|it| it.string().and_then(|_| it.skip_lengths(2))))
            })?;
            self.skip_lengths(2)?;
        }
        Ok(())
    }

    fn node(&mut self, top: &mut StreamId, visit: Visit) -> io::Result<()> {
        let (base, blob, None) = (self.string()?, self.string()?, self.oversized) else {
            return Ok(());
        };
        let base = base[..].try_into().map_err(|_| invalid("a stream's id is malformed"))?;
        let (base, items) = (
            StreamId::from_bits(u128::from_be_bytes(base)),
            &mut Items::new(Layout::Listpack, &blob)?,
        );
        let (_live, _deleted, names, _end) =
            (items.number()?, items.number()?, counted(items, |it| it.item())?, items.number()?);
        while items.has_more()? {
            let (flags, ms, sequence) = (items.number()?, items.number()?, items.number()?);
            let id = StreamId {
                ms: base.ms.wrapping_add_signed(ms),
                sequence: base.sequence.wrapping_add_signed(sequence),
            };
            let fields = match flags & SAME_NAMES {
                0 => counted(items, |it| Ok((it.item()?, it.item()?)))?,
                _ => names
                    .iter()
                    .map(|name| Ok((name.clone(), items.item()?)))
                    .collect::<io::Result<_>>()?,
            };
            items.number()?;
            if flags & DELETED == 0 {
                require(std::mem::replace(top, id) < id, "its entries are out of order")?;
                visit(Element::Entry { id, fields })?;
            }
        }
        Ok(())
    }

    /// The pending entries come before their consumers, so those of one group are held in memory.
    fn group(&mut self, code: u8, visit: Visit) -> io::Result<()> {
        let (group, last_delivered_id) = (self.string()?, self.id()?);
        let entries_read = (code >= WITH_COUNTERS)
            .then(|| self.length())
            .transpose()?
            .filter(|it| it.cast_signed() >= 0);
        visit(Element::Group { name: group.clone(), last_delivered_id, entries_read })?;
        let mut pending = BTreeMap::new();
        self.repeat(|it| {
            require(
                pending.insert(it.raw_id()?, (it.time_ms()?.max(0), it.length()?)).is_none(),
                "an entry is pending twice",
            )
        })?;
        let mut owned = |input: &mut Self, consumer: &Bytes| {
            let id = input.raw_id()?;
            let (delivered_at_ms, deliveries) =
                pending.remove(&id).ok_or_else(|| invalid("a consumer's entry is not pending"))?;
            io::Result::Ok(Element::Pending {
                group: group.clone(),
                id,
                consumer: consumer.clone(),
                delivered_at_ms,
                deliveries,
            })
        };
        self.repeat(|it| {
            let (name, seen_at_ms) = (it.string()?, it.time_ms()?.max(0));
            let active_at_ms =
                Some(if code >= WITH_ACTIVE_TIMES { it.time_ms()? } else { seen_at_ms })
                    .filter(|ms| *ms >= 0);
            visit(Element::Consumer {
                group: group.clone(),
                name: name.clone(),
                seen_at_ms,
                active_at_ms,
            })?;
            it.repeat(|it| visit(owned(it, &name)?))
        })?;
        // `XPENDING` shows an entry that `XNACK` has released with an empty consumer.
        if code >= WITH_UNOWNED_ENTRIES {
            self.repeat(|it| visit(owned(it, &Bytes::new())?))?;
        }
        require(pending.is_empty(), "a pending entry has no consumer")
    }
}
