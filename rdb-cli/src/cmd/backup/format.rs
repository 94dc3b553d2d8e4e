//! The backup file format. `docs/reference/backup.md` specifies it.
//!
//! ```text
//! file    magic "FLAREBAK", version u32, frame...
//! frame   length u32, checksum u64, `length` bytes: one Block, compressed with zstd
//! ```
//!
//! Integers are big endian. Each checksum is the XXH3-64 of the frame's compressed bytes, seeded
//! with the previous checksum, so a frame cannot be dropped, repeated or moved unnoticed.

use prost::Message;
use rdb_proto::backup::{Block, block::Kind};
use std::io::{self, Read};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) const MAGIC: &[u8; 8] = b"FLAREBAK";
/// The newest version. Version 2 adds collections and 3 gaps. A backup has the lowest one that it needs.
pub(super) const VERSION: u32 = 3;
/// The limit of a block, before and after compression. A store sends about 1 MiB, or one record.
const MAX_BLOCK_BYTES: usize = 64 << 20;
const ZSTD_LEVEL: i32 = 1;

/// Turns blocks into the bytes of a file.
#[derive(Default)]
pub(super) struct Encoder {
    /// The last checksum; `None` before the first block.
    checksum: Option<u64>,
}

impl Encoder {
    /// Returns the bytes to append for `block`.
    pub(super) fn encode(&mut self, block: &Block) -> io::Result<Vec<u8>> {
        let compressed = zstd::bulk::compress(&block.encode_to_vec(), ZSTD_LEVEL)?;
        let mut out = match self.checksum {
            None => {
                let version = match &block.kind {
                    Some(Kind::Header(header)) => header.format.max(1),
                    _ => 1,
                };
                [&MAGIC[..], &version.to_be_bytes()].concat()
            }
            Some(_) => Vec::new(),
        };
        let checksum = xxh3_64_with_seed(&compressed, self.checksum.unwrap_or(0));
        self.checksum = Some(checksum);
        out.extend(u32::try_from(compressed.len()).map_err(io::Error::other)?.to_be_bytes());
        out.extend(checksum.to_be_bytes());
        out.extend(compressed);
        Ok(out)
    }
}

/// Reads the blocks of a file. Errors are messages for the user.
pub(super) struct Decoder<R> {
    input: R,
    version: u32,
    offset: u64,
    checksum: u64,
}

impl<R: Read> Decoder<R> {
    pub(super) fn new(input: R) -> Result<Decoder<R>, String> {
        let mut decoder = Decoder { input, version: 0, offset: 0, checksum: 0 };
        if decoder.read(MAGIC.len())? != MAGIC {
            return Err("it is not a FlareDB backup; if it was compressed or encrypted afterwards, undo that first".to_owned());
        }
        let version = decoder.read(4)?.try_into().map_err(|_| decoder.truncated())?;
        match u32::from_be_bytes(version) {
            version @ 1..=VERSION => Ok(Decoder { version, ..decoder }),
            other => Err(format!(
                "it has format version {other}, and this flaredb reads versions 1 to {VERSION}: use a newer one"
            )),
        }
    }

    /// Returns the next block, or `None` at the end of the file.
    pub(super) fn next(&mut self) -> Result<Option<Kind>, String> {
        let start = self.offset;
        let corrupt = |why: &str| format!("it is corrupt at byte {start}: {why}");
        let head = self.read(12)?;
        let Some((length, checksum)) = head.split_first_chunk() else {
            return if head.is_empty() { Ok(None) } else { Err(self.truncated()) };
        };
        let length = u32::from_be_bytes(*length) as usize;
        let checksum = u64::from_be_bytes(checksum.try_into().map_err(|_| self.truncated())?);
        if length > MAX_BLOCK_BYTES {
            return Err(corrupt("the block is too large"));
        }
        let compressed = self.read(length)?;
        if compressed.len() < length {
            return Err(self.truncated());
        }
        if checksum != xxh3_64_with_seed(&compressed, self.checksum) {
            return Err(corrupt("the checksum does not match"));
        }
        self.checksum = checksum;
        let size = zstd::zstd_safe::get_frame_content_size(&compressed).ok().flatten();
        let size = size.filter(|size| *size <= MAX_BLOCK_BYTES as u64);
        let size = size.ok_or_else(|| corrupt("the block has no valid size"))?;
        let encoded = zstd::bulk::decompress(&compressed, size as usize)
            .map_err(|error| corrupt(&error.to_string()))?;
        let block = Block::decode(bytes::Bytes::from(encoded))
            .map_err(|error| corrupt(&error.to_string()))?;
        match block.kind {
            None => Err(corrupt("the block is of an unknown kind")),
            Some(Kind::Header(header)) if header.format.max(1) != self.version => {
                Err(corrupt("the header has another format version"))
            }
            kind => Ok(kind),
        }
    }

    /// Reads `count` bytes, or fewer at the end of the file.
    fn read(&mut self, count: usize) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::with_capacity(count);
        let read = self.input.by_ref().take(count as u64).read_to_end(&mut bytes);
        self.offset += read.map_err(|error| error.to_string())? as u64;
        Ok(bytes)
    }

    fn truncated(&self) -> String {
        format!("it is incomplete: it ends inside a block, at byte {}", self.offset)
    }
}
