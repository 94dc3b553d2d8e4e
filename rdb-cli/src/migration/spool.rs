//! Holds the parts of a large collection until it has been read whole.

use crate::cmd::import::collections::footprint;
use crate::exit::Error;
use crate::records::{Part, Record};
use bytes::Bytes;
use prost::Message;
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

    /// One record for each part.
    pub(crate) fn records(
        self,
        key: Bytes,
        kind: Kind,
        expires_at_ms: u64,
    ) -> impl Iterator<Item = Result<Record, Error>> {
        let Spool { mut file, part_bytes, unwritten, last, .. } = self;
        let count = (part_bytes.len() + unwritten.len() + 1) as u64;
        let stored = part_bytes.into_iter().enumerate().map(move |(at, bytes)| -> io::Result<_> {
            let mut part = vec![0; bytes];
            if at == 0 {
                file.rewind()?;
            }
            file.read_exact(&mut part)?;
            Ok(LoadRequest::decode(Bytes::from(part))?.elements)
        });
        stored.chain(unwritten.into_iter().chain([last]).map(Ok)).zip(1..).map(
            move |(elements, number)| {
                let elements =
                    elements.map_err(|error| Error::io("cannot read a temporary file", &error))?;
                Ok(Record {
                    key: key.clone(),
                    expires_at_ms,
                    part: Some(Part { kind, number, more: number < count, elements }),
                    value: Bytes::new(),
                })
            },
        )
    }
}
