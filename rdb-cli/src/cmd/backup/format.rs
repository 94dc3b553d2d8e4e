//! The backup file format. `docs/reference/formats.md` specifies it.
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
/// The newest version. Version 2 adds collections, 3 gaps and 4 slots. A backup has the lowest one that it needs.
pub(super) const VERSION: u32 = rdb_proto::SLOTS_FORMAT;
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
        out.extend(frame(block, self.checksum.get_or_insert(0))?);
        Ok(out)
    }
}

/// Encodes the frame that follows the one with `checksum`, and updates that.
pub(super) fn frame(message: &impl Message, checksum: &mut u64) -> io::Result<Vec<u8>> {
    let compressed = zstd::bulk::compress(&message.encode_to_vec(), ZSTD_LEVEL)?;
    let length = u32::try_from(compressed.len()).map_err(io::Error::other)?;
    *checksum = xxh3_64_with_seed(&compressed, *checksum);
    Ok([&length.to_be_bytes()[..], &checksum.to_be_bytes(), &compressed].concat())
}

/// Reads the blocks of a file. Errors are messages for the user.
pub(super) struct Decoder<R> {
    frames: Frames<R>,
    version: u32,
}

impl<R: Read> Decoder<R> {
    pub(super) fn new(input: R) -> Result<Decoder<R>, String> {
        let mut frames = Frames::new(input);
        match frames.version_after(MAGIC)? {
            None => Err("it is not a FlareDB backup; if it was compressed or encrypted afterwards, undo that first".to_owned()),
            Some(version @ 1..=VERSION) => Ok(Decoder { frames, version }),
            Some(other) => Err(format!(
                "it has format version {other}, and this flaredb reads versions 1 to {VERSION}: use a newer one"
            )),
        }
    }

    /// Returns the next block, or `None` at the end of the file.
    pub(super) fn next(&mut self) -> Result<Option<Kind>, String> {
        let start = self.frames.offset;
        match self.frames.next::<Block>()?.map(|block| block.kind) {
            Some(None) => Err(corrupt(start, "the block is of an unknown kind")),
            Some(Some(Kind::Header(header))) if header.format.max(1) != self.version => {
                Err(corrupt(start, "the header has another format version"))
            }
            kind => Ok(kind.flatten()),
        }
    }
}

fn corrupt(offset: u64, why: &str) -> String {
    format!("it is corrupt at byte {offset}: {why}")
}

/// Reads the frames of a file. Errors are messages for the user.
pub(super) struct Frames<R> {
    input: R,
    offset: u64,
    checksum: u64,
}

impl<R: Read> Frames<R> {
    pub(super) fn new(input: R) -> Frames<R> {
        Frames { input, offset: 0, checksum: 0 }
    }

    /// Reads the start of a file. `None` if it has another magic.
    pub(super) fn version_after(&mut self, magic: &[u8]) -> Result<Option<u32>, String> {
        if self.read(magic.len())? != magic {
            return Ok(None);
        }
        Ok(Some(u32::from_be_bytes(self.read(4)?.try_into().map_err(|_| self.truncated())?)))
    }

    /// Reads the remaining frames through another reader.
    pub(super) fn through<O>(
        self,
        wrap: impl FnOnce(R) -> Result<O, String>,
    ) -> Result<Frames<O>, String> {
        Ok(Frames { input: wrap(self.input)?, offset: self.offset, checksum: self.checksum })
    }

    /// Returns the next message, or `None` at the end of the file.
    pub(super) fn next<M: Message + Default>(&mut self) -> Result<Option<M>, String> {
        let start = self.offset;
        let corrupt = |why: &str| corrupt(start, why);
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
        M::decode(bytes::Bytes::from(encoded))
            .map(Some)
            .map_err(|error| corrupt(&error.to_string()))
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
