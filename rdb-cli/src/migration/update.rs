//! The new value of one key, which can be written more than once.

use super::digest::Digest;
use super::side::{Event, Pair, Side};
use super::spool::Spool;
use super::table::{Id, Table};
use crate::cmd::import::collections::requests;
use crate::exit::Error;
use crate::records::{Part, Record};
use bytes::Bytes;
use rdb_proto::collections::Element;
use rdb_proto::collections::element::{Field, Kind as Contents, Scored};
use rdb_types::collection::Kind;

/// Without a record, it deletes the key.
#[derive(Default)]
pub(super) struct Update {
    pub(super) key: Bytes,
    /// Without its elements, if there are `parts`.
    pub(super) record: Option<Record>,
    parts: Option<Box<Spool>>,
    pub(super) digest: Digest,
    pub(super) prefixes: Vec<u32>,
    /// Why the target cannot take it.
    pub(super) rejection: Option<&'static str>,
}

impl Update {
    pub(super) fn of(key: Bytes) -> Update {
        Update { key, ..Update::default() }
    }

    pub(super) fn add(&mut self, mut record: Record) {
        self.digest.add(&record);
        if let Some(part) = record.part.as_mut().filter(|it| it.more || it.number > 1) {
            self.prefixes.extend(part.more.then(|| self.digest.short_hash()));
            self.parts
                .get_or_insert_with(|| Box::new(Spool::new()))
                .push_part(std::mem::take(&mut part.elements));
        }
        self.record = Some(record);
    }

    pub(super) fn write(&mut self, side: &mut dyn Side, pair: &Pair) -> Result<(), Error> {
        match self.record {
            None => side.delete(pair, self.key.clone()),
            Some(_) => self.for_each_record(|it| side.write(pair, it)),
        }
    }

    pub(super) fn for_each_record(
        &mut self,
        mut visit: impl FnMut(Record) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match (&self.record, &mut self.parts) {
            (None, _) => Ok(()),
            (Some(record), None) => visit(record.clone()),
            (Some(last), Some(parts)) => parts
                .records(self.key.clone(), last.kind(), last.expires_at_ms)
                .try_for_each(|it| visit(it?)),
        }
    }

    /// Whether `found` is what its first requests write, and no more.
    pub(super) fn begins_with(
        &mut self,
        found: &Digest,
        max_request_bytes: u64,
    ) -> Result<bool, Error> {
        let (mut written, mut is_prefix) = (Digest::default(), false);
        self.for_each_record(|record| {
            let kind = record.kind();
            for request in requests(record, max_request_bytes) {
                let part = Some(Part { kind, number: 1, more: true, elements: request.elements });
                written.add(&Record { part, ..Record::default() });
                is_prefix |= written.short_hash() == found.short_hash();
            }
            Ok(())
        })?;
        Ok(is_prefix)
    }

    /// Writes the parts from this one on, without the fields and members that the target has by now. A stream takes no older entries.
    pub(super) fn add_missing(
        &mut self,
        side: &mut dyn Side,
        pair: &Pair,
        first_part: u64,
    ) -> Result<(), Error> {
        let (Some(last), Some(parts)) = (&self.record, &mut self.parts) else { return Ok(()) };
        let (mut present, mut kind) = (Table::default(), None);
        side.read(pair, std::slice::from_ref(&self.key), &mut |event| {
            if let Event::Record(record) = event {
                kind = Some(record.kind());
                record
                    .elements()
                    .iter()
                    .filter_map(name_of)
                    .for_each(|it| _ = present.set(it, Some(())));
            }
            Ok(())
        })?;
        let Some(kind) = kind.filter(|it| *it == last.kind() && *it != Kind::Stream) else {
            return Ok(());
        };
        for record in parts.records(self.key.clone(), kind, 0) {
            let mut record = record?;
            if let Some(part) = record.part.as_mut().filter(|it| it.number >= first_part) {
                part.elements.retain(|it| name_of(it).is_none_or(|it| present.get(it).is_none()));
                side.write(pair, record)?;
            }
        }
        side.flush(pair).map(drop)
    }
}

fn name_of(element: &Element) -> Option<Id> {
    match element.kind.as_ref()? {
        Contents::Field(Field { name, .. }) | Contents::Scored(Scored { member: name, .. }) => {
            Some(Id::of(name))
        }
        _ => None,
    }
}
