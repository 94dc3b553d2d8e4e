//! Redis's serialization format, in RDB files and in the payloads of `DUMP`.
//!
//! ```text
//! file      "REDIS" or "VALKEY", version, opcodes and keys..., ff, CRC-64
//! key       type, name, value
//! payload   type, value, version u16, CRC-64
//! ```
//!
//! | Module | Purpose |
//! |---|---|
//! | [`mod@file`] | reads the keys and libraries of a file |
//! | [`decode`], [`stream`], [`templates`] | turn a value of any encoding into [elements](crate::elements) |
//! | [`input`], [`blobs`] | lengths and strings; the small collections that are stored as one string |
//! | [`encode`] | writes values, in the plainest encodings |
//!
//! Invariant: no length in the input is trusted. Memory is allocated only for bytes that are there, and within a limit.

mod blobs;
mod decode;
mod encode;
mod file;
mod input;
mod stream;
mod templates;
#[cfg(test)]
mod tests;

pub use encode::{Shape, put_library, put_string};
pub use file::{FileReader, FileWriter, Item, is_file};

use crate::elements::Element;
use bytes::Bytes;
use crc_fast::CrcAlgorithm::Crc64Redis;
use input::Input;
use rdb_types::collection::Kind;
use std::io;

/// The opcode of a library of functions.
const LIBRARY: u8 = 245;

/// A version of the format. Redis and Valkey each reject the other's versions above 11.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(pub u16);

impl Version {
    /// The oldest that is written.
    pub const REDIS_5: Version = Version(9);
    /// Adds functions, and the counters of streams.
    pub const REDIS_7: Version = Version(10);
    /// Adds the time of a consumer's last successful read.
    pub const REDIS_7_2: Version = Version(11);
    /// Adds the deadlines of fields.
    pub const REDIS_7_4: Version = Version(12);
    /// Adds hash templates.
    const REDIS_8_10: Version = Version(15);
    /// Adds a flag that protects a key from eviction, and types that are not read.
    const REDIS_8_12: Version = Version(17);
    /// Adds the deadlines of fields to version 11, in another form than Redis.
    pub const VALKEY_9: Version = Version(80);
}

/// A value that has been read.
#[derive(Debug, PartialEq, Eq)]
pub enum Contents {
    /// A string.
    String(Bytes),
    /// A collection, whose elements have been visited.
    Collection(Kind),
    /// It was passed over for this reason. Some of its elements may have been visited.
    Skipped(String),
}

/// Takes the elements of a collection, in an order in which they can be [loaded](crate::elements::load()).
pub type Visit<'a> = &'a mut dyn FnMut(Element) -> io::Result<()>;

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

fn unsupported(why: &str) -> io::Error {
    invalid(format!(
        "{why}. Import from the running server instead: flaredb import redis://HOST:PORT"
    ))
}

/// A payload whose checksum is right.
pub struct Payload<'a>(Input<&'a [u8]>);

impl<'a> Payload<'a> {
    /// Appends the version and the checksum to a body.
    pub fn seal(mut body: Vec<u8>, version: Version) -> Bytes {
        body.extend(version.0.to_le_bytes());
        body.extend(crc_fast::checksum(Crc64Redis, &body).to_le_bytes());
        body.into()
    }

    /// The payload of a collection. `version_for` gets the oldest version that keeps all of it.
    pub fn of(
        kind: Kind,
        elements: &[Element],
        version_for: impl FnOnce(Version) -> Version,
    ) -> Bytes {
        let mut shape = Shape::new(kind);
        shape.add(elements);
        let version = version_for(shape.version());
        let mut body = vec![shape.type_byte(version)];
        shape.put_start(&mut body, version);
        shape.put_elements(&mut body, version, elements);
        shape.put_end(&mut body, version);
        Payload::seal(body, version)
    }

    /// Returns `None` if the checksum is wrong. No string over the limit will be decompressed.
    pub fn open(payload: &'a [u8], max_string_bytes: u64) -> Option<Payload<'a>> {
        let (covered, checksum) = payload.split_last_chunk()?;
        let (body, version) = covered.split_last_chunk()?;
        let input = Input::new(body, Version(u16::from_le_bytes(*version)), max_string_bytes);
        (crc_fast::checksum(Crc64Redis, covered) == u64::from_le_bytes(*checksum))
            .then_some(Payload(input))
    }

    /// Reads the value of a key.
    pub fn value(mut self, visit: Visit) -> io::Result<Contents> {
        let code = self.0.byte()?;
        let contents = self.0.value(code, visit)?;
        self.0
            .reader
            .is_empty()
            .then_some(contents)
            .ok_or_else(|| invalid("there is data after the value"))
    }

    /// Reads the next library of `FUNCTION DUMP`.
    pub fn library(&mut self) -> io::Result<Option<Bytes>> {
        if self.0.reader.is_empty() {
            return Ok(None);
        }
        match self.0.byte()? {
            LIBRARY => self.0.whole_string().map(Some),
            _ => Err(invalid("given type is not a function")),
        }
    }
}
