//! Reads the numbers, lengths and strings that everything else consists of.

use super::templates::Templates;
use super::{Version, invalid};
use bytes::{Buf, Bytes};
use std::io::{self, Read};

/// At most this much is allocated before the bytes have arrived.
const TRUSTED_BYTES: u64 = 64 << 10;

pub(super) struct Input<R> {
    pub(super) reader: R,
    pub(super) version: Version,
    /// Selects the meaning of the types from 22 up and of the opcodes below 244.
    pub(super) is_valkey: bool,
    pub(super) max_string_bytes: u64,
    pub(super) templates: Templates,
    /// The length of a string that was over the limit, and has been returned as empty.
    pub(super) oversized: Option<u64>,
}

impl<R: Read> Input<R> {
    pub(super) fn new(reader: R, version: Version, max_string_bytes: u64) -> Input<R> {
        let is_valkey = version >= Version::VALKEY_9;
        Input {
            reader,
            version,
            is_valkey,
            max_string_bytes,
            templates: Templates::default(),
            oversized: None,
        }
    }

    pub(super) fn is_redis_since(&self, version: Version) -> bool {
        !self.is_valkey && self.version >= version
    }

    pub(super) fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.reader.read_exact(&mut bytes).map(|()| bytes)
    }

    pub(super) fn byte(&mut self) -> io::Result<u8> {
        self.array().map(u8::from_le_bytes)
    }

    pub(super) fn time_ms(&mut self) -> io::Result<i64> {
        self.array().map(i64::from_le_bytes)
    }

    pub(super) fn length(&mut self) -> io::Result<u64> {
        let first = self.byte()?;
        self.length_from(first)
    }

    pub(super) fn skip_lengths(&mut self, count: u64) -> io::Result<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    fn length_from(&mut self, first: u8) -> io::Result<u64> {
        Ok(match first {
            ..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => return Err(invalid("a length is malformed")),
        })
    }

    /// Reads a count, and calls `each` that often. It must consume input.
    pub(super) fn repeat(
        &mut self,
        mut each: impl FnMut(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        (0..self.length()?).try_for_each(|_| each(self))
    }

    pub(super) fn bytes(&mut self, count: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; count.min(TRUSTED_BYTES) as usize];
        self.reader.read_exact(&mut bytes)?;
        if count > TRUSTED_BYTES {
            self.reader.by_ref().take(count - TRUSTED_BYTES).read_to_end(&mut bytes)?;
        }
        (bytes.len() as u64 == count).then_some(bytes).ok_or(io::ErrorKind::UnexpectedEof.into())
    }

    pub(super) fn string(&mut self) -> io::Result<Bytes> {
        let text = |number: i32| Ok(number.to_string().into());
        let (stored, decompressed) = match self.byte()? {
            0xc0 => return text(i8::from_le_bytes(self.array()?).into()),
            0xc1 => return text(i16::from_le_bytes(self.array()?).into()),
            0xc2 => return text(i32::from_le_bytes(self.array()?)),
            0xc3 => (self.length()?, Some(self.length()?)),
            first => (self.length_from(first)?, None),
        };
        let length = stored.max(decompressed.unwrap_or(0));
        if length > self.max_string_bytes {
            self.oversized = Some(length);
            let skipped = io::copy(&mut self.reader.by_ref().take(stored), &mut io::sink())?;
            return (skipped == stored).then(Bytes::new).ok_or(io::ErrorKind::UnexpectedEof.into());
        }
        let bytes = self.bytes(stored)?;
        match decompressed {
            Some(length) => decompress(&bytes, length as usize)
                .ok_or_else(|| invalid("a compressed string is malformed")),
            None => Ok(bytes.into()),
        }
    }

    /// Like [`Input::string`], but one over the limit is an error.
    pub(super) fn whole_string(&mut self) -> io::Result<Bytes> {
        let string = self.string()?;
        self.oversized.map_or(Ok(string), |bytes| {
            Err(invalid(format!("a name or library of {bytes} bytes is too large")))
        })
    }
}

/// Decompresses LZF, in which a control byte starts either literal bytes or a copy of earlier output.
fn decompress(mut input: &[u8], length: usize) -> Option<Bytes> {
    let mut out = Vec::with_capacity(length.min(TRUSTED_BYTES as usize));
    while let Ok(control) = input.try_get_u8().map(usize::from) {
        let mut count = match control >> 5 {
            _ if out.len() >= length => return None,
            0 => {
                out.extend_from_slice(input.split_off(..control + 1)?);
                continue;
            }
            7 => 9 + usize::from(input.try_get_u8().ok()?),
            short => short + 2,
        };
        let start = out
            .len()
            .checked_sub(((control & 0x1f) << 8) + usize::from(input.try_get_u8().ok()?) + 1)?;
        // A copy that overlaps its own output repeats it.
        while let step @ 1.. = count.min(out.len() - start) {
            out.extend_from_within(start..start + step);
            count -= step;
        }
    }
    (out.len() == length).then(|| out.into())
}
