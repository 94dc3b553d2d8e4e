//! Holds the parts of a large collection until it has been read whole.

use super::reply::Failure;
use prost::Message;
use rdb_proto::collections::{Element, LoadRequest};
use std::io::{self, Read, Seek, Write};
use tempfile::SpooledTempFile;

/// Beyond this, the parts go to an unnamed temporary file.
const MEMORY_BYTES: usize = 16 << 20;

pub(super) struct Spool {
    file: SpooledTempFile,
    part_bytes: Vec<usize>,
    /// The later parts, once the file has failed. A container may have no writable directory.
    unwritten: Vec<Vec<Element>>,
}

impl Spool {
    pub(super) fn new() -> Spool {
        Spool {
            file: SpooledTempFile::new(MEMORY_BYTES),
            part_bytes: Vec::new(),
            unwritten: Vec::new(),
        }
    }

    pub(super) fn parts(&self) -> u64 {
        (self.part_bytes.len() + self.unwritten.len()) as u64
    }

    pub(super) fn push(&mut self, elements: Vec<Element>) {
        let part = LoadRequest { elements, ..LoadRequest::default() };
        match self.unwritten.is_empty() && self.file.write_all(&part.encode_to_vec()).is_ok() {
            true => self.part_bytes.push(part.encoded_len()),
            false => self.unwritten.push(part.elements),
        }
    }

    /// Passes each part to `send`, with its number from 1.
    pub(super) fn replay(
        mut self,
        mut send: impl FnMut(u64, Vec<Element>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let failed =
            |error: io::Error| Failure::Fatal(format!("cannot read a temporary file: {error}"));
        self.file.rewind().map_err(failed)?;
        let mut numbers = 1..;
        for (bytes, number) in self.part_bytes.into_iter().zip(&mut numbers) {
            let mut part = vec![0; bytes];
            self.file.read_exact(&mut part).map_err(failed)?;
            let part = LoadRequest::decode(&part[..]).map_err(|error| failed(error.into()))?;
            send(number, part.elements)?;
        }
        numbers.zip(self.unwritten).try_for_each(|(number, elements)| send(number, elements))
    }
}
