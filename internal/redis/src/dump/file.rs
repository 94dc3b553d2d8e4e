//! Reads and writes the frame of an RDB file: its version, databases, expiry times, libraries and checksum.

use super::encode::{put_length, put_string};
use super::input::Input;
use super::{Contents, Crc64Redis, LIBRARY, Version, Visit, invalid};
use bytes::{BufMut, Bytes};
use crc_fast::Digest;
use std::io::{self, Read};

// Only Redis Enterprise writes these two. Each is followed by one number.
const RAM_LRU: u8 = 107;
const SLOT_NUMBER: u8 = 121;
const NO_EVICTION: u8 = 241;
const HASH_TEMPLATE: u8 = 242;
/// In Redis, what modules have attached to a key. In Valkey, an import of slots.
const KEY_METADATA: u8 = 243;
const SLOT_SIZES: u8 = 244;
const MODULE_DATA: u8 = 247;
const IDLE_TIME: u8 = 248;
const FREQUENCY: u8 = 249;
const PROPERTY: u8 = 250;
const DATABASE_SIZES: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;

const FIRST_WITH_CHECKSUM: Version = Version(5);

fn version_of(magic: &[u8]) -> Option<Version> {
    let digits = magic.strip_prefix(b"REDIS").or(magic.strip_prefix(b"VALKEY"))?;
    str::from_utf8(digits).ok()?.parse().ok().map(Version)
}

/// Whether these bytes start an RDB file. Text has neither a zero byte nor, in UTF-8, a byte from 245 up.
pub fn is_file(head: &[u8]) -> bool {
    let Some((magic, body)) = head.split_at_checked(9) else { return false };
    version_of(magic).is_some()
        && matches!(body, [RAM_LRU | SLOT_NUMBER | NO_EVICTION..=END, ..])
        && body.iter().any(|it| matches!(it, 0 | LIBRARY..))
}

/// A part of a file.
#[derive(Debug)]
pub enum Item {
    /// A key, whose [value](FileReader::value) must be read next.
    Key {
        /// The number of its database.
        database: u32,
        /// The key itself.
        name: Bytes,
        /// Unix time; 0: never.
        expires_at_ms: u64,
    },
    /// The code of a library of functions.
    Library(Bytes),
    /// A name and a value that describe the file.
    Property(Bytes, Bytes),
}

/// Counts and checksums what is read.
struct Checked<R>(R, Digest);

impl<R: Read> Read for Checked<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| self.1.update(&buffer[..*count]))
    }
}

/// Reads a file in one pass. Nothing is known to be intact before the end.
pub struct FileReader<R> {
    input: Input<Checked<R>>,
    database: u32,
    type_byte: u8,
}

impl<R: Read> FileReader<R> {
    /// `reader` should be buffered. A value with a longer string than the limit is skipped.
    /// The same limit applies to the total size of the file's hash templates.
    pub fn new(reader: R, max_string_bytes: u64) -> io::Result<FileReader<R>> {
        let mut input =
            Input::new(Checked(reader, Digest::new(Crc64Redis)), Version(0), max_string_bytes);
        let magic = input.array::<9>()?;
        input.is_valkey = magic.starts_with(b"VALKEY");
        input.version =
            version_of(&magic).ok_or_else(|| invalid("it does not start like an RDB file"))?;
        Ok(FileReader { input, database: 0, type_byte: 0 })
    }

    /// The number of bytes read so far.
    pub fn offset(&self) -> u64 {
        self.input.reader.1.get_amount()
    }

    /// Returns `None` at the end of a file whose checksum is right.
    pub fn item(&mut self) -> io::Result<Option<Item>> {
        let (input, mut expires_at_ms) = (&mut self.input, 0);
        loop {
            match input.byte()? {
                RAM_LRU | SLOT_NUMBER if !input.is_valkey => input.skip_lengths(1)?,
                NO_EVICTION if input.is_redis_since(Version::REDIS_8_12) => {}
                HASH_TEMPLATE if input.is_redis_since(Version::REDIS_8_10) => {
                    input.define_template()?
                }
                KEY_METADATA if input.is_valkey => {
                    input.whole_string().and_then(|_| input.repeat(|it| it.skip_lengths(2)))?
                }
                KEY_METADATA => {
                    input.repeat(|it| it.bytes(4).and_then(|_| it.skip_module_data()))?
                }
                SLOT_SIZES => input.skip_lengths(3)?,
                LIBRARY => return Ok(Some(Item::Library(input.whole_string()?))),
                MODULE_DATA => input.length().and_then(|_| input.skip_module_data())?,
                IDLE_TIME => input.skip_lengths(1)?,
                FREQUENCY => drop(input.byte()?),
                PROPERTY => {
                    return Ok(Some(Item::Property(input.whole_string()?, input.whole_string()?)));
                }
                DATABASE_SIZES => input.skip_lengths(2)?,
                EXPIRY_MS => expires_at_ms = input.time_ms()?.max(1).unsigned_abs(),
                EXPIRY_SECONDS => {
                    expires_at_ms = 1000 * u64::from(u32::from_le_bytes(input.array()?).max(1))
                }
                DATABASE => {
                    self.database = input
                        .length()?
                        .try_into()
                        .map_err(|_| invalid("a database number is out of range"))?
                }
                END => return self.finish().map(|()| None),
                code => {
                    // An unknown opcode is not followed by a name.
                    input.check_type(code)?;
                    self.type_byte = code;
                    return Ok(Some(Item::Key {
                        database: self.database,
                        name: input.whole_string()?,
                        expires_at_ms,
                    }));
                }
            }
        }
    }

    /// Reads the value of the last key.
    pub fn value(&mut self, visit: Visit) -> io::Result<Contents> {
        self.input.value(self.type_byte, visit)
    }

    fn finish(&mut self) -> io::Result<()> {
        // A server with `rdbchecksum no` writes 0.
        let (valid, mut rest) = ([0, self.input.reader.1.finalize()], Vec::new());
        let has_checksum = self.input.version >= FIRST_WITH_CHECKSUM;
        if has_checksum && !valid.contains(&u64::from_le_bytes(self.input.array()?)) {
            return Err(invalid("its checksum does not match"));
        }
        self.input.reader.by_ref().take(8).read_to_end(&mut rest)?;
        match rest[..] {
            [b'*', b'0'..=b'9', ..] | [b'#', b'T', b'S', ..] => {
                Err(invalid("it has data after its end, as an append-only file (AOF) does"))
            }
            _ if rest.starts_with(b"REDIS") || rest.starts_with(b"VALKEY") => {
                Err(invalid("it has another RDB file after its end"))
            }
            // Only a checksum shows that this is the true end, and that the version is intact.
            [_, ..] if !has_checksum => Err(invalid("it has data after its end")),
            // redis-cli leaves its end mark after a file, or the tail of a longer one that it has overwritten. Those hold no keys.
            _ => Ok(()),
        }
    }
}

/// Writes a file, a buffer at a time.
pub struct FileWriter {
    /// Values and libraries are appended here.
    pub buffer: Vec<u8>,
    checksum: Digest,
}

impl FileWriter {
    /// Starts a file.
    pub fn new(version: Version) -> FileWriter {
        let magic = if version >= Version::VALKEY_9 {
            format!("VALKEY{:03}", version.0)
        } else {
            format!("REDIS{:04}", version.0)
        };
        FileWriter { buffer: magic.into_bytes(), checksum: Digest::new(Crc64Redis) }
    }

    /// Starts the keys of a database.
    pub fn select(&mut self, database: u32) {
        self.buffer.put_u8(DATABASE);
        put_length(&mut self.buffer, database.into());
    }

    /// Starts a key. Its value must follow.
    pub fn key(&mut self, name: &[u8], type_byte: u8, expires_at_ms: u64) {
        if expires_at_ms != 0 {
            self.buffer.put_u8(EXPIRY_MS);
            self.buffer.put_u64_le(expires_at_ms);
        }
        self.buffer.put_u8(type_byte);
        put_string(&mut self.buffer, name);
    }

    /// The bytes since the last call.
    pub fn take(&mut self) -> Vec<u8> {
        self.checksum.update(&self.buffer);
        std::mem::take(&mut self.buffer)
    }

    /// The last bytes of the file.
    pub fn finish(mut self) -> Vec<u8> {
        self.buffer.put_u8(END);
        [self.take(), self.checksum.finalize().to_le_bytes().into()].concat()
    }
}
