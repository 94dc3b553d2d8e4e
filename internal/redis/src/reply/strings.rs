//! A long list of bulk strings, kept as it is sent. As separate replies, short strings take several times their size.

use super::{Reply, length_line, line};
use crate::output::Output;
use bytes::{Buf, Bytes, BytesMut};

/// A reply with more strings than this is worth keeping as [`Strings`].
pub(crate) const MANY: u64 = 8192;
/// The memory of a piece is freed once it has been sent.
const PIECE_BYTES: usize = 64 << 10;
/// The most bytes that the protocol adds to a string.
const FRAME_BYTES: usize = 16;

/// The type of the reply in RESP3.
#[derive(Clone, Copy, Debug, PartialEq)]
#[repr(u8)]
pub(crate) enum Shape {
    Array = b'*',
    Set = b'~',
    Map = b'%',
}

/// See [`Reply::Strings`].
#[derive(Clone, Debug, PartialEq)]
pub struct Strings {
    pub(crate) shape: Shape,
    count: usize,
    /// Each holds whole strings.
    pieces: Vec<Bytes>,
}

impl Strings {
    /// In a map, names and values alternate.
    pub(crate) fn reply(shape: Shape, strings: impl Iterator<Item = impl AsRef<[u8]>>) -> Reply {
        let (mut pieces, mut piece, mut count) = (Vec::new(), BytesMut::new(), 0);
        for string in strings {
            let string = string.as_ref();
            piece.reserve(string.len() + FRAME_BYTES);
            length_line(&mut piece, b'$', string.len());
            piece.extend_from_slice(string);
            piece.extend_from_slice(b"\r\n");
            count += 1;
            if piece.len() >= PIECE_BYTES {
                pieces.push(Bytes::copy_from_slice(&piece));
                piece.clear();
            }
        }
        pieces.push(Bytes::copy_from_slice(&piece));
        Reply::Strings(Box::new(Strings { shape, count, pieces }))
    }

    /// The number of items, or of pairs in a map.
    pub(crate) fn length(&self) -> usize {
        if self.shape == Shape::Map { self.count / 2 } else { self.count }
    }

    pub(super) fn bytes(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Bytes> {
        self.pieces.iter().cloned().flat_map(|mut piece| {
            std::iter::from_fn(move || {
                let end = piece.iter().position(|byte| *byte == b'\r')?;
                let length =
                    piece[1..end].iter().fold(0, |sum, digit| 10 * sum + usize::from(digit - b'0'));
                let string = piece.slice(end + 2..end + 2 + length);
                piece.advance(end + length + 4);
                Some(string)
            })
        })
    }

    /// The same reply with separate strings.
    pub(super) fn expand(&self) -> Reply {
        let mut items = self.iter().map(Reply::Bulk);
        match self.shape {
            Shape::Array => Reply::Array(items.collect()),
            Shape::Set => Reply::Set(items.collect()),
            Shape::Map => {
                Reply::Map(std::iter::from_fn(|| items.next().zip(items.next())).collect())
            }
        }
    }

    pub(super) fn encode(self, is_resp3: bool, output: &mut Output) {
        match is_resp3 {
            true => line(output, char::from(self.shape as u8), self.length()),
            false => line(output, '*', self.count),
        }
        self.pieces.into_iter().for_each(|piece| output.push(piece));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::packed::{pack, unpack};

    #[test]
    fn strings_are_sent_and_packed_like_separate_replies() {
        let strings = Vec::from_iter((0..20_000).map(|at| Bytes::from("\r\n$".repeat(at % 7))));
        let items = Vec::from_iter(strings.iter().cloned().map(Reply::Bulk));
        let map = Reply::Map(items.chunks(2).map(|it| (it[0].clone(), it[1].clone())).collect());
        let sent = |reply: &Reply, is_resp3| {
            let mut output = Output::default();
            reply.clone().encode(is_resp3, &mut output);
            output.copy_to_bytes(output.remaining())
        };
        for (shape, separate) in [
            (Shape::Array, Reply::Array(items.clone())),
            (Shape::Set, Reply::Set(items)),
            (Shape::Map, map),
        ] {
            let compact = Strings::reply(shape, strings.iter());
            assert!([false, true].into_iter().all(|it| sent(&compact, it) == sent(&separate, it)));
            assert!(pack(&compact) == pack(&separate) && compact.size() < separate.size() / 2);
            assert!(unpack(pack(&compact)).unwrap().for_protocol(true) == separate);
            assert!(compact.for_protocol(true) == separate);
        }
    }
}
