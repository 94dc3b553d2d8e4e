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
}

impl Spool {
    pub(super) fn new() -> Spool {
        Spool { file: SpooledTempFile::new(MEMORY_BYTES), part_bytes: Vec::new() }
    }

    pub(super) fn parts(&self) -> u64 {
        self.part_bytes.len() as u64
    }

    pub(super) fn push(&mut self, elements: Vec<Element>) -> Result<(), Failure> {
        let part = LoadRequest { elements, ..LoadRequest::default() }.encode_to_vec();
        self.part_bytes.push(part.len());
        self.file.write_all(&part).map_err(|error| {
            Failure::Key(format!("cannot write its temporary copy (set TMPDIR): {error}"))
        })
    }

    /// Passes each part to `send`, with its number from 1.
    pub(super) fn replay(
        mut self,
        mut send: impl FnMut(u64, Vec<Element>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let failed =
            |error: io::Error| Failure::Fatal(format!("cannot read a temporary file: {error}"));
        self.file.rewind().map_err(failed)?;
        for (number, bytes) in (1..).zip(self.part_bytes) {
            let mut part = vec![0; bytes];
            self.file.read_exact(&mut part).map_err(failed)?;
            let part = LoadRequest::decode(&part[..]).map_err(|error| failed(error.into()))?;
            send(number, part.elements)?;
        }
        Ok(())
    }
}
