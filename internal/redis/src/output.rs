//! A queue of encoded replies. It does not copy large values, and frees its memory piece by piece as they are sent.

use bytes::{Buf, Bytes, BytesMut};
use std::collections::VecDeque;
use std::io::IoSlice;

/// The size at which small replies become a piece of their own.
const PIECE_BYTES: usize = 64 << 10;
/// A pub/sub message of at least this size is sent from the buffer that its receivers share.
const SHARED_MESSAGE_BYTES: usize = 256;

/// Encoded replies, in order.
#[derive(Default)]
pub struct Output {
    /// None is empty.
    pieces: VecDeque<Bytes>,
    piece_bytes: usize,
    /// The size of the shared pieces, assuming that they are sent first.
    shared_bytes: usize,
    /// Follows the pieces.
    tail: BytesMut,
}

impl Output {
    /// The buffer to append a small reply to.
    pub(crate) fn tail(&mut self) -> &mut BytesMut {
        if self.tail.len() >= PIECE_BYTES {
            self.push(Bytes::new());
        }
        &mut self.tail
    }

    /// Appends bytes without copying them.
    pub(crate) fn push(&mut self, bytes: Bytes) {
        for piece in [self.tail.split().freeze(), bytes] {
            if !piece.is_empty() {
                self.piece_bytes += piece.len();
                self.pieces.push_back(piece);
            }
        }
    }

    /// Appends a short reply that is encoded already.
    pub fn push_encoded(&mut self, encoded: &[u8]) {
        self.tail().extend_from_slice(encoded);
    }

    /// Appends a result of [`crate::pubsub::encode`]. The protocols differ only in its first byte.
    pub fn push_message(&mut self, encoded: &Bytes, is_resp3: bool) {
        self.tail().extend_from_slice(if is_resp3 { b">" } else { b"*" });
        if encoded.len() < SHARED_MESSAGE_BYTES {
            return self.tail.extend_from_slice(&encoded[1..]);
        }
        self.shared_bytes += encoded.len() - 1;
        self.push(encoded.slice(1..));
    }

    /// The unsent bytes, without the messages that other connections share.
    pub fn owned_bytes(&self) -> usize {
        self.remaining() - self.shared_bytes
    }

    /// Moves everything from `other` to the end.
    pub fn append(&mut self, other: &mut Output) {
        if !other.has_remaining() {
            return;
        }
        if !self.has_remaining() {
            return std::mem::swap(self, other);
        }
        other.piece_bytes = 0;
        self.shared_bytes += std::mem::take(&mut other.shared_bytes);
        other.pieces.drain(..).for_each(|piece| self.push(piece));
        self.tail().extend_from_slice(&other.tail);
        other.tail.clear();
    }
}

impl Buf for Output {
    fn remaining(&self) -> usize {
        self.piece_bytes + self.tail.len()
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&self.tail, |piece| piece)
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let pieces = self.pieces.iter().map(|piece| &piece[..]);
        let chunks = pieces.chain([&self.tail[..]]).filter(|it| !it.is_empty());
        let filled = slices.iter_mut().zip(chunks);
        filled.map(|(slice, chunk)| *slice = IoSlice::new(chunk)).count()
    }

    fn advance(&mut self, mut bytes: usize) {
        self.shared_bytes = self.shared_bytes.saturating_sub(bytes);
        while let Some(piece) = self.pieces.front_mut() {
            let taken = bytes.min(piece.len());
            piece.advance(taken);
            (bytes, self.piece_bytes) = (bytes - taken, self.piece_bytes - taken);
            if !piece.is_empty() {
                return;
            }
            self.pieces.pop_front();
        }
        self.tail.advance(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    #[test]
    fn bytes_leave_in_the_order_in_which_they_were_added() {
        let mut rng = StdRng::seed_from_u64(1);
        let (mut added, mut sending) = (Output::default(), Output::default());
        let (mut expected, mut sent) = (Vec::new(), Vec::new());
        for round in 0..1000 {
            let bytes = vec![round as u8; rng.random_range(0..PIECE_BYTES)];
            match rng.random_range(0..4) {
                0 => added.push(Bytes::copy_from_slice(&bytes)),
                1 => added.tail().extend_from_slice(&bytes),
                _ => {
                    sending.append(&mut added);
                    let length = sending.remaining().min(2 * bytes.len());
                    sent.extend_from_slice(&sending.copy_to_bytes(length));
                    continue;
                }
            }
            expected.extend_from_slice(&bytes);
        }
        sending.append(&mut added);
        sent.extend_from_slice(&sending.copy_to_bytes(sending.remaining()));
        assert!(sent == expected);
    }
}
