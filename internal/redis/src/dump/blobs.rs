//! The four encodings that hold many items in one string. An integer item is returned as decimal text.

use super::invalid;
use bytes::{Buf, BufMut, Bytes};
use rdb_types::counter::parse_integer;
use std::io;

const END: u8 = 0xff;

#[derive(Clone, Copy, Debug)]
pub(super) enum Layout {
    Zipmap,
    Ziplist,
    Listpack,
    Intset,
}

pub(super) struct Items<'a> {
    layout: Layout,
    /// Without the end marker.
    rest: &'a [u8],
    /// The size of an intset's members.
    width: usize,
    /// The number of items, if the header has it.
    expected: Option<usize>,
    read: usize,
}

fn malformed(layout: Layout) -> io::Error {
    invalid(format!("a value in the {layout:?} encoding is malformed").to_lowercase())
}

fn text(rest: &mut &[u8], bytes: u32) -> Option<Bytes> {
    rest.split_off(..bytes as usize).map(Bytes::copy_from_slice)
}

fn integer(rest: &mut &[u8], bytes: usize) -> Option<Bytes> {
    let unused_bits = 64 - 8 * bytes;
    Some(
        ((rest.try_get_uint_le(bytes).ok()? << unused_bits).cast_signed() >> unused_bits)
            .to_string()
            .into(),
    )
}

/// A length in a zipmap, or that of the previous item in a ziplist.
fn short_length(rest: &mut &[u8]) -> Option<u32> {
    match rest.try_get_u8().ok()? {
        END => None,
        254 => rest.try_get_u32_le().ok(),
        length => Some(length.into()),
    }
}

impl<'a> Items<'a> {
    pub(super) fn new(layout: Layout, blob: &'a [u8]) -> io::Result<Items<'a>> {
        let open = || {
            let mut rest =
                if matches!(layout, Layout::Intset) { blob } else { blob.strip_suffix(&[END])? };
            let (width, expected) = match layout {
                Layout::Zipmap => (0, rest.try_get_u8().map(|_| None).ok()?),
                Layout::Intset => (
                    rest.try_get_u32_le().ok().filter(|it| [2, 4, 8].contains(it))?,
                    Some(rest.try_get_u32_le().ok()?),
                ),
                Layout::Ziplist | Layout::Listpack => {
                    rest.try_get_u32_le().ok().filter(|bytes| *bytes as usize == blob.len())?;
                    // The offset of the last item.
                    rest.split_off(..if matches!(layout, Layout::Ziplist) { 4 } else { 0 })?;
                    (
                        0,
                        Some(rest.try_get_u16_le().ok()?)
                            .filter(|it| *it != u16::MAX)
                            .map(u32::from),
                    )
                }
            };
            Some(Items {
                layout,
                rest,
                width: width as usize,
                expected: expected.map(|it| it as usize),
                read: 0,
            })
        };
        open().ok_or_else(|| malformed(layout))
    }

    pub(super) fn has_more(&self) -> io::Result<bool> {
        match self.rest {
            [] if self.expected.is_some_and(|it| it != self.read) => Err(malformed(self.layout)),
            rest => Ok(!rest.is_empty()),
        }
    }

    pub(super) fn item(&mut self) -> io::Result<Bytes> {
        self.read += 1;
        let item = match self.layout {
            Layout::Zipmap => zipmap_item(&mut self.rest, self.read.is_multiple_of(2)),
            Layout::Ziplist => ziplist_item(&mut self.rest),
            Layout::Listpack => listpack_item(&mut self.rest),
            Layout::Intset => integer(&mut self.rest, self.width),
        };
        item.ok_or_else(|| malformed(self.layout))
    }

    pub(super) fn number(&mut self) -> io::Result<i64> {
        parse_integer(&self.item()?).ok_or_else(|| malformed(self.layout))
    }
}

fn zipmap_item(rest: &mut &[u8], is_value: bool) -> Option<Bytes> {
    let (length, padding) =
        (short_length(rest)?, if is_value { rest.try_get_u8().ok()? } else { 0 });
    text(rest, length).filter(|_| rest.split_off(..padding.into()).is_some())
}

fn ziplist_item(rest: &mut &[u8]) -> Option<Bytes> {
    short_length(rest)?;
    let length = match rest.try_get_u8().ok()? {
        first @ ..0x40 => first.into(),
        first @ 0x40..0x80 => u16::from_be_bytes([first & 0x3f, rest.try_get_u8().ok()?]).into(),
        0x80 => rest.try_get_u32().ok()?,
        0xfe => return integer(rest, 1),
        0xc0 => return integer(rest, 2),
        0xf0 => return integer(rest, 3),
        0xd0 => return integer(rest, 4),
        0xe0 => return integer(rest, 8),
        first @ 0xf1..0xfe => return Some((first - 0xf1).to_string().into()),
        _ => return None,
    };
    text(rest, length)
}

fn listpack_item(rest: &mut &[u8]) -> Option<Bytes> {
    let before = rest.len();
    let item = match rest.try_get_u8().ok()? {
        first @ ..0x80 => first.to_string().into(),
        first @ 0x80..0xc0 => text(rest, (first & 0x3f).into())?,
        first @ 0xc0..0xe0 => {
            (i16::from_be_bytes([first, rest.try_get_u8().ok()?]) << 3 >> 3).to_string().into()
        }
        first @ 0xe0..0xf0 => rest
            .try_get_u8()
            .ok()
            .and_then(|low| text(rest, u16::from_be_bytes([first & 0xf, low]).into()))?,
        0xf0 => rest.try_get_u32_le().ok().and_then(|length| text(rest, length))?,
        first @ 0xf1..=0xf4 => integer(rest, [2, 3, 4, 8][usize::from(first - 0xf1)])?,
        _ => return None,
    };
    // Servers differ in whether a size that just fits its digits gets a leading zero.
    let size = before - rest.len();
    *rest = rest.strip_prefix(&[0]).unwrap_or(rest);
    let digits = rest.split_off(..size.ilog(128) as usize + 1)?;
    (digits.iter().fold(0, |sum, digit| sum << 7 | usize::from(digit & 0x7f)) == size)
        .then_some(item)
}

/// A listpack that is being written.
#[derive(Default)]
pub(super) struct Listpack {
    body: Vec<u8>,
    count: u16,
}

impl Listpack {
    pub(super) fn number(&mut self, number: u64) {
        match number {
            ..0x80 => self.item(&[number as u8], &[]),
            _ => self.item(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(super) fn text(&mut self, text: &[u8]) {
        match text.len() as u32 {
            length @ ..0x40 => self.item(&[0x80 | length as u8], text),
            length @ ..0x1000 => self.item(&(0xe000 | length as u16).to_be_bytes(), text),
            length => self.item(&[&[0xf0], &length.to_le_bytes()[..]].concat(), text),
        }
    }

    /// Writes the shortest back-length, as Redis 8.8 and Valkey 9.1 do. For a size of 16,383 that is `7f ff`, where older
    /// servers require `00 ff ff`. No form suits both: the third byte would end the listpack for the newer ones.
    fn item(&mut self, head: &[u8], data: &[u8]) {
        self.body.put(head.chain(data));
        let size = head.len() + data.len();
        let first = size.ilog(128);
        self.body.extend(
            (0..=first).rev().map(|at| (size >> (7 * at)) as u8 & 0x7f | u8::from(at < first) << 7),
        );
        self.count = self.count.saturating_add(1);
    }

    pub(super) fn finish(self) -> Vec<u8> {
        [
            &(self.body.len() as u32 + 7).to_le_bytes()[..],
            &self.count.to_le_bytes(),
            &self.body,
            &[END],
        ]
        .concat()
    }
}
