//! Converts between the parts of an export and the records of a backup.

use bytes::Bytes;
use rdb_proto::backup::Record;
use rdb_proto::collections::Part;
use rdb_redis::elements::{self, Batch, Element};
use rdb_redis::memory::Memory;
use rdb_redis_server::elements::{from_message, to_message};
use rdb_types::collection::{Header, Kind};
use rdb_types::deadlines::{BACKUP_KIND, parse_subkey};

/// Turns whole keys into records, by the code that builds them in a store.
#[derive(Default)]
pub struct Encoder(Memory);

impl Encoder {
    /// Appends the records of a string or a whole collection.
    ///
    /// # Errors
    /// Returns the part if it is invalid.
    pub fn encode(&mut self, part: Part, out: &mut Vec<Record>) -> Result<(), Box<Part>> {
        let (key, expires_at_ms) = (&part.key, part.expires_at_ms.unsigned_abs());
        let Some(kind) = Kind::named(part.r#type.as_bytes()) else { return Err(Box::new(part)) };
        if kind == Kind::String {
            out.push(Record {
                key: part.key,
                value: part.value,
                expires_at_ms,
                ..Record::default()
            });
            return Ok(());
        }
        let elements: Option<Vec<_>> = part.elements.iter().cloned().map(from_message).collect();
        let load = |elements: Vec<Element>| {
            let batch = Batch {
                kind,
                elements: &elements,
                is_replacing: false,
                expiry: None,
                has_lifetimes: false,
            };
            self.0.transact(|db| elements::load(db, key, batch)).ok()
        };
        if elements.and_then(load).is_none() {
            return Err(Box::new(part));
        }
        let record = |kind, subkey, value| Record {
            key: key.clone(),
            value,
            expires_at_ms,
            kind,
            subkey,
            version: 0,
        };
        let Some((header, rows)) = self.0.take(key) else { return Ok(()) };
        out.push(record(kind as u32, Bytes::new(), header));
        // A field with a deadline takes the place of its index row.
        for (subkey, row) in rows.iter().filter(|(_, row)| row.expires_at_ms == 0) {
            out.push(match parse_subkey(subkey).and_then(|(_, field)| rows.get(&field)) {
                Some(field) => record(BACKUP_KIND, subkey.clone(), field.value.clone()),
                None => record(Kind::Row as u32, subkey.clone(), row.value.clone()),
            });
        }
        Ok(())
    }
}

/// Turns the records of a backup into parts.
pub struct Decoder {
    part_bytes: usize,
    /// The collection whose rows are arriving, and the size of its elements.
    open: Option<(Part, elements::Decoder, usize)>,
}

impl Decoder {
    /// A part has up to about this many bytes beside its key, unless it has one element.
    pub fn new(part_bytes: usize) -> Decoder {
        Decoder { part_bytes, open: None }
    }

    /// Appends the parts that a record completes. A collection's rows follow its header, in the order of their subkeys.
    ///
    /// # Errors
    /// The reason why the record is malformed.
    pub fn decode(&mut self, record: Record, out: &mut Vec<Part>) -> Result<(), String> {
        let kind = Kind::from_number(record.stored_kind()).ok_or("a record has an unknown kind")?;
        if kind != Kind::Row {
            out.extend(self.finish());
            let expires_at_ms = i64::try_from(record.expires_at_ms).unwrap_or(i64::MAX);
            let part = Part {
                key: record.key,
                r#type: kind.as_str().to_owned(),
                expires_at_ms,
                ..Part::default()
            };
            if kind == Kind::String {
                out.push(Part { value: record.value, ..part });
                return Ok(());
            }
            let header = Header::decode(record.value).ok_or("a collection is malformed")?;
            let rows = elements::Decoder::new(kind, &header).map_err(|it| it.to_string())?;
            let elements = Vec::from_iter(rows.first().map(to_message));
            self.open = Some((Part { elements, ..part }, rows, 0));
            return Ok(());
        }
        let (part, rows, bytes) = self.open.as_mut().ok_or("a row follows no collection")?;
        let timed = parse_subkey(&record.subkey).filter(|_| record.kind == BACKUP_KIND);
        let (deadline_ms, subkey) = timed.unwrap_or((0, record.subkey));
        let Some(mut element) = rows.decode(subkey, record.value).map_err(|it| it.to_string())?
        else {
            return Ok(());
        };
        if let Element::Field { expires_at_ms, .. } = &mut element {
            *expires_at_ms = deadline_ms;
        }
        if *bytes > 0 && *bytes + element.size() > self.part_bytes {
            let elements = std::mem::take(&mut part.elements);
            out.push(Part { elements, more: true, ..part.clone() });
            *bytes = 0;
        }
        *bytes += element.size();
        part.elements.push(to_message(element));
        Ok(())
    }

    /// Returns the last part of the collection whose rows have ended, if there is one.
    pub fn finish(&mut self) -> Option<Part> {
        self.open.take().map(|(part, ..)| part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_redis::elements::StreamId;

    fn part(elements: Vec<Element>) -> Part {
        let r#type = elements[0].kind().as_str().to_owned();
        let elements = elements.into_iter().map(to_message).collect();
        Part { key: "k".into(), r#type, expires_at_ms: 7, elements, ..Part::default() }
    }

    #[test]
    fn every_type_survives_both_conversions_in_parts_of_any_size() {
        let field = |name: &'static str, expires_at_ms| Element::Field {
            name: name.into(),
            value: "v".into(),
            expires_at_ms,
        };
        let (id, group) = (StreamId { ms: 1, sequence: 1 }, Bytes::from("g"));
        let stream = vec![
            Element::State { last_id: id, max_deleted_id: StreamId::default(), entries_added: 1 },
            Element::Entry { id, fields: vec![("f".into(), "v".into())] },
            Element::Group { name: group.clone(), last_delivered_id: id, entries_read: Some(1) },
            Element::Consumer {
                group: group.clone(),
                name: "c".into(),
                seen_at_ms: 5,
                active_at_ms: Some(4),
            },
            Element::Pending { group, id, consumer: "c".into(), delivered_at_ms: 3, deliveries: 2 },
        ];
        let scored = |member: &'static str, score| Element::Scored { member: member.into(), score };
        let mut encoder = Encoder::default();
        for given in [
            part(vec![field("timed", 9), field("kept", 0)]),
            part(["b", "a", "b"].map(|it| Element::Item(it.into())).into()),
            part(vec![Element::Member("m".into())]),
            part(vec![scored("low", -1.5), scored("high", f64::INFINITY)]),
            part(stream),
            Part {
                key: "k".into(),
                r#type: "string".to_owned(),
                value: "v".into(),
                ..Part::default()
            },
        ] {
            let mut records = Vec::new();
            encoder.encode(given.clone(), &mut records).unwrap();
            for part_bytes in [1, usize::MAX] {
                let (mut decoder, mut parts) = (Decoder::new(part_bytes), Vec::new());
                records.iter().for_each(|it| decoder.decode(it.clone(), &mut parts).unwrap());
                parts.extend(decoder.finish());
                assert!(parts.iter().rev().skip(1).all(|it| it.more));
                let elements = Vec::from_iter(parts.iter().flat_map(|it| it.elements.clone()));
                assert_eq!(Part { elements, ..parts.pop().unwrap() }, given);
            }
        }
    }

    #[test]
    fn an_invalid_collection_is_returned_and_leaves_nothing() {
        let mixed = part(vec![Element::Item("a".into()), Element::Member("b".into())]);
        let mut records = Vec::new();
        assert_eq!(Encoder::default().encode(mixed.clone(), &mut records), Err(Box::new(mixed)));
        assert_eq!(records, []);
    }
}
