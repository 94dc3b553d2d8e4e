//! Writes the pages of an export as an RDB file.
//!
//! A collection starts with its size, so the parts of a large one wait in a second file until the last has arrived.
//!
//! Invariant: no write takes the disk space that the store needs to accept data.

use bytes::Bytes;
use prost::Message;
use rdb_proto::collections::Part;
use rdb_redis::dump::{FileWriter, Shape, Version, put_library, put_string};
use rdb_redis::elements::Element;
use rdb_redis_server::elements::from_message;
use rdb_storage::Space;
use rdb_types::collection::Kind;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::PathBuf;

/// The version that Redis 7.0 and every Valkey read. It has functions, but no expiry of fields.
/// A file changes to Valkey's version when it needs that.
const USUAL_VERSION: Version = Version::REDIS_7;

/// A directory for files, and the bytes that must stay free there.
#[derive(Clone)]
pub(super) struct Disk {
    pub(super) directory: PathBuf,
    pub(super) kept_bytes: u64,
}

impl Disk {
    pub(super) fn check_space(&self, bytes: u64) -> io::Result<()> {
        match Space::of(&self.directory).map(|it| it.free_bytes) {
            Some(free) if free < bytes.saturating_add(self.kept_bytes) => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!(
                    "it needs about {} MiB more, and the store {} MiB, but {} MiB are free",
                    bytes >> 20,
                    self.kept_bytes >> 20,
                    free >> 20
                ),
            )),
            _ => Ok(()),
        }
    }

    fn write(&self, mut file: &File, bytes: &[u8]) -> io::Result<()> {
        self.check_space(bytes.len() as u64).and_then(|()| file.write_all(bytes))
    }
}

pub(super) struct Encoder {
    disk: Disk,
    out: File,
    file: FileWriter,
    version: Version,
    database: Option<u32>,
    /// The collection whose last part has not arrived, and the file of its parts.
    open: Option<(Shape, File)>,
}

fn elements_of(part: Part) -> Vec<Element> {
    part.elements.into_iter().filter_map(from_message).collect()
}

impl Encoder {
    pub(super) fn new(disk: Disk, out: File, libraries: &[Bytes]) -> Encoder {
        let mut file = FileWriter::new(USUAL_VERSION);
        libraries.iter().for_each(|it| put_library(&mut file.buffer, it));
        Encoder { disk, out, file, version: USUAL_VERSION, database: None, open: None }
    }

    pub(super) fn add(&mut self, database: u32, parts: Vec<Part>) -> io::Result<()> {
        if !parts.is_empty() && self.database.replace(database) != Some(database) {
            self.file.select(database);
        }
        for part in parts {
            let kind = Kind::named(part.r#type.as_bytes());
            let kind = kind.ok_or_else(|| io::Error::other("a key has an unknown type"))?;
            if !kind.is_collection() {
                self.file.key(&part.key, 0, part.expires_at_ms.unsigned_abs());
                put_string(&mut self.file.buffer, &part.value);
            } else {
                self.add_elements(kind, part)?;
            }
        }
        self.flush()
    }

    fn add_elements(&mut self, kind: Kind, part: Part) -> io::Result<()> {
        let (shape, earlier) = self.open.take().unzip();
        let (mut shape, elements) =
            (shape.unwrap_or_else(|| Shape::new(kind)), elements_of(part.clone()));
        shape.add(&elements);
        if shape.version() >= Version::REDIS_7_4 {
            self.version = Version::VALKEY_9;
        }
        if part.more {
            let spool = earlier.map_or_else(|| tempfile::tempfile_in(&self.disk.directory), Ok)?;
            let encoded = part.encode_to_vec();
            self.disk
                .write(&spool, &[&(encoded.len() as u64).to_le_bytes(), &encoded[..]].concat())?;
            self.open = Some((shape, spool));
            return Ok(());
        }
        self.file.key(&part.key, shape.type_byte(self.version), part.expires_at_ms.unsigned_abs());
        shape.put_start(&mut self.file.buffer, self.version);
        if let Some(mut spool) = earlier {
            let mut left = spool.stream_position()?;
            let mut spool = spool.rewind().map(|()| BufReader::new(spool))?;
            while left > 0 {
                let mut size = [0; 8];
                spool.read_exact(&mut size)?;
                let mut encoded = vec![0; u64::from_le_bytes(size).min(left) as usize];
                spool.read_exact(&mut encoded)?;
                left -= (size.len() + encoded.len()) as u64;
                let earlier = elements_of(Part::decode(Bytes::from(encoded))?);
                shape.put_elements(&mut self.file.buffer, self.version, &earlier);
                self.flush()?;
            }
        }
        shape.put_elements(&mut self.file.buffer, self.version, &elements);
        shape.put_end(&mut self.file.buffer, self.version);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.disk.write(&self.out, &self.file.take())
    }

    /// Overwrites the header, whose size is fixed, and reads the rest again for the checksum.
    fn replace_version(&mut self) -> io::Result<()> {
        self.file = FileWriter::new(self.version);
        self.out.rewind().and_then(|()| self.out.write_all(&self.file.take()))?;
        while (&self.out).take(1 << 20).read_to_end(&mut self.file.buffer)? > 0 {
            self.file.take();
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        assert!(self.open.is_none(), "an export ends with the last part of a collection");
        if self.version != USUAL_VERSION {
            self.flush().and_then(|()| self.replace_version())?;
        }
        self.disk.write(&self.out, &self.file.finish()).and_then(|()| self.out.rewind())
    }
}
