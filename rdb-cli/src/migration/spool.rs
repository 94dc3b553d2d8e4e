//! Holds the parts of a large collection until it has been read whole, or a long list of keys.

use crate::cmd::import::collections::footprint;
use crate::exit::Error;
use crate::records::{Part, Record};
use bytes::Bytes;
use prost::Message;
use rdb_proto::collections::element::{Field, Kind as Contents};
use rdb_proto::collections::{Element, LoadRequest};
use rdb_types::collection::Kind;
use std::io::{self, Read, Seek, Write};
use tempfile::SpooledTempFile;

/// Beyond this, the parts go to an unnamed temporary file.
const MEMORY_BYTES: usize = 16 << 20;

pub(crate) struct Spool {
    file: SpooledTempFile,
    part_bytes: Vec<usize>,
    /// The later parts, once the file has failed. A container may have no writable directory.
    unwritten: Vec<Vec<Element>>,
    last: Vec<Element>,
    last_bytes: usize,
}

impl Spool {
    pub(crate) fn new() -> Spool {
        Spool {
            file: SpooledTempFile::new(MEMORY_BYTES),
            part_bytes: Vec::new(),
            unwritten: Vec::new(),
            last: Vec::new(),
            last_bytes: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.last.is_empty()
    }

    /// Adds an element, to a new part if the last would exceed this [`footprint`].
    pub(crate) fn push(&mut self, element: Element, capacity: usize) {
        let bytes = footprint(&element);
        if self.last_bytes + bytes > capacity {
            self.push_part(Vec::new());
        }
        self.last_bytes += bytes;
        self.last.push(element);
    }

    pub(crate) fn push_part(&mut self, elements: Vec<Element>) {
        let part = LoadRequest {
            elements: std::mem::replace(&mut self.last, elements),
            ..LoadRequest::default()
        };
        self.last_bytes = 0;
        match self.unwritten.is_empty() && self.file.write_all(&part.encode_to_vec()).is_ok() {
            _ if part.elements.is_empty() => {}
            true => self.part_bytes.push(part.encoded_len()),
            false => self.unwritten.push(part.elements),
        }
    }

    fn parts(&mut self) -> impl Iterator<Item = Result<Vec<Element>, Error>> {
        let Spool { file, part_bytes, unwritten, last, .. } = self;
        let stored = part_bytes.iter().enumerate().map(|(at, bytes)| -> io::Result<_> {
            let mut part = vec![0; *bytes];
            if at == 0 {
                file.rewind()?;
            }
            file.read_exact(&mut part)?;
            Ok(LoadRequest::decode(Bytes::from(part))?.elements)
        });
        let stored =
            stored.map(|it| it.map_err(|error| Error::io("cannot read a temporary file", &error)));
        stored.chain(unwritten.iter().chain([&*last]).cloned().map(Ok))
    }

    /// One record for each part. Nothing may be added afterwards.
    pub(crate) fn records(
        &mut self,
        key: Bytes,
        kind: Kind,
        expires_at_ms: u64,
    ) -> impl Iterator<Item = Result<Record, Error>> {
        let count = (self.part_bytes.len() + self.unwritten.len() + 1) as u64;
        self.parts().zip(1..).map(move |(elements, number)| {
            let part = Some(Part { kind, number, more: number < count, elements: elements? });
            Ok(Record { key: key.clone(), expires_at_ms, part, ..Record::default() })
        })
    }
}

/// Any number of keys, each with a few bytes of its user's.
pub(super) struct KeyList {
    spool: Spool,
    pub(super) count: u64,
}

impl Default for KeyList {
    fn default() -> KeyList {
        KeyList { spool: Spool::new(), count: 0 }
    }
}

impl KeyList {
    const PAGE_BYTES: usize = 256 << 10;

    pub(super) fn push(&mut self, key: &[u8], note: &[u8]) {
        // A key can share its memory with a page of values.
        let [name, value] = [key, note].map(Bytes::copy_from_slice);
        let kind = Some(Contents::Field(Field { name, value, expires_at_ms: 0 }));
        self.spool.push(Element { kind }, KeyList::PAGE_BYTES);
        self.count += 1;
    }

    /// Some keys at a time, and their notes.
    pub(super) fn pages(
        &mut self,
    ) -> impl Iterator<Item = Result<(Vec<Bytes>, Vec<Bytes>), Error>> {
        let entry = |element: Element| match element.kind? {
            Contents::Field(it) => Some((it.name, it.value)),
            _ => None,
        };
        self.spool.parts().map(move |part| Ok(part?.into_iter().filter_map(entry).unzip()))
    }
}
