//! Atomic write batches, independent of the engine.
//!
//! Operations apply in insertion order, so the last operation on a key wins.
//!
//! Keys and values are copied into one buffer. A batch is filled on one thread and dropped on
//! another, and freeing each row across threads costs more than the copy.

use crate::Family;

/// The fixed cost of an operation, roughly its header in the write-ahead log. It gives a batch of many empty deletes a
/// nonzero size.
const OP_OVERHEAD_BYTES: usize = 16;

/// One operation of a [`WriteBatch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op<'a> {
    /// Inserts or overwrites a key.
    Put {
        /// The keyspace.
        family: Family,
        /// The key.
        key: &'a [u8],
        /// Its new value.
        value: &'a [u8],
    },
    /// Removes a key; no error if it was not there.
    Delete {
        /// The keyspace.
        family: Family,
        /// The key.
        key: &'a [u8],
    },
    /// Removes every key in `[start, end)`; never empty, see [`WriteBatch::delete_range`].
    DeleteRange {
        /// The keyspace.
        family: Family,
        /// The inclusive start key.
        start: &'a [u8],
        /// The exclusive end key.
        end: &'a [u8],
    },
}

impl Op<'_> {
    /// The keyspace that the operation changes.
    pub fn family(&self) -> Family {
        let (Op::Put { family, .. } | Op::Delete { family, .. } | Op::DeleteRange { family, .. }) =
            self;
        *family
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Put,
    Delete,
    DeleteRange,
}

/// An operation without its two byte strings, which are stored consecutively in the buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Header {
    kind: Kind,
    family: Family,
    lengths: [usize; 2],
}

/// Operations that take effect together, in order, or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    headers: Vec<Header>,
    buffer: Vec<u8>,
    /// Boxed, because batches are passed by value.
    notes: Option<Box<Notes>>,
}

/// What the engine must know about a batch, besides its operations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Notes {
    /// By family.
    replaced_bytes: [u64; Family::ALL.len()],
    needs_watermark: bool,
}

impl WriteBatch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Reserves capacity for `ops` more operations and `bytes` more bytes of keys and values.
    pub fn reserve(&mut self, ops: usize, bytes: usize) {
        self.headers.reserve(ops);
        self.buffer.reserve(bytes);
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, family: Family, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let (key, value) = (key.as_ref(), value.as_ref());
        self.push(Op::Put { family, key, value });
    }

    /// Sets `key` to the bytes that `encode` appends to its argument, which saves a copy. It must change no earlier byte.
    pub fn put_with(&mut self, family: Family, key: &[u8], encode: impl FnOnce(&mut Vec<u8>)) {
        self.buffer.extend_from_slice(key);
        let start = self.buffer.len();
        encode(&mut self.buffer);
        let lengths = [key.len(), self.buffer.len() - start];
        self.headers.push(Header { kind: Kind::Put, family, lengths });
    }

    /// Removes `key`; no error if it is not there.
    pub fn delete(&mut self, family: Family, key: impl AsRef<[u8]>) {
        let key = key.as_ref();
        self.push(Op::Delete { family, key });
    }

    /// Removes every key in `[start, end_exclusive)`. An empty or inverted range removes
    /// nothing and adds no operation.
    pub fn delete_range(
        &mut self,
        family: Family,
        start: impl AsRef<[u8]>,
        end_exclusive: impl AsRef<[u8]>,
    ) {
        let (start, end) = (start.as_ref(), end_exclusive.as_ref());
        self.push(Op::DeleteRange { family, start, end });
    }

    /// Appends an operation. An empty or inverted range is ignored.
    pub fn push(&mut self, op: Op<'_>) {
        let (kind, first, second) = match op {
            Op::Put { key, value, .. } => (Kind::Put, key, value),
            Op::Delete { key, .. } => (Kind::Delete, key, &[][..]),
            // RocksDB's behaviour for an inverted range is undefined in a batch, so none is ever
            // handed to an engine.
            Op::DeleteRange { start, end, .. } if start >= end => return,
            Op::DeleteRange { start, end, .. } => (Kind::DeleteRange, start, end),
        };
        self.headers.push(Header {
            kind,
            family: op.family(),
            lengths: [first.len(), second.len()],
        });
        self.buffer.reserve(first.len() + second.len());
        self.buffer.extend_from_slice(first);
        self.buffer.extend_from_slice(second);
    }

    /// Declares that this batch overwrites or deletes `bytes` in `family`. The engine
    /// cannot tell without reading the old rows, and uses the figure to schedule compactions.
    pub fn note_replaced(&mut self, family: Family, bytes: u64) {
        self.notes.get_or_insert_default().replaced_bytes[family.index()] += bytes;
    }

    /// The sum of all [`WriteBatch::note_replaced`] calls for `family`.
    pub fn replaced_bytes(&self, family: Family) -> u64 {
        self.notes.as_ref().map_or(0, |notes| notes.replaced_bytes[family.index()])
    }

    /// Makes the sync of this batch include [`Engine::raise_watermark`](crate::Engine::raise_watermark), which doubles its
    /// cost. For rare writes that must never be lost unnoticed, such as a vote.
    pub fn require_watermark(&mut self) {
        self.notes.get_or_insert_default().needs_watermark = true;
    }

    pub(crate) fn needs_watermark(&self) -> bool {
        self.notes.as_ref().is_some_and(|notes| notes.needs_watermark)
    }

    /// The number of operations.
    pub fn len(&self) -> usize {
        self.headers.len()
    }

    /// Whether there is no operation.
    pub fn is_empty(&self) -> bool {
        self.headers.is_empty()
    }

    /// Bytes of all keys and values plus a fixed amount per operation: about what the batch
    /// takes in the write-ahead log.
    pub fn size_bytes(&self) -> usize {
        self.buffer.len() + self.headers.len() * OP_OVERHEAD_BYTES
    }

    /// Appends all operations of `other`, leaving it empty.
    pub fn append(&mut self, other: &mut WriteBatch) {
        if self.is_empty() {
            std::mem::swap(self, other);
        } else {
            self.headers.append(&mut other.headers);
            self.buffer.append(&mut other.buffer);
            if let Some(notes) = other.notes.take() {
                self.notes.get_or_insert_default().needs_watermark |= notes.needs_watermark;
                for family in Family::ALL {
                    self.note_replaced(family, notes.replaced_bytes[family.index()]);
                }
            }
        }
    }

    /// The operations, in the order in which they take effect.
    pub fn ops(&self) -> impl ExactSizeIterator<Item = Op<'_>> {
        let mut rest = &self.buffer[..];
        self.headers.iter().map(move |header| {
            let (family, [first, second]) = (header.family, header.lengths);
            let local;
            (local, rest) = rest.split_at(first + second);
            match (header.kind, local.split_at(first)) {
                (Kind::Put, (key, value)) => Op::Put { family, key, value },
                (Kind::Delete, (key, _)) => Op::Delete { family, key },
                (Kind::DeleteRange, (start, end)) => Op::DeleteRange { family, start, end },
            }
        })
    }
}

impl<'a> FromIterator<Op<'a>> for WriteBatch {
    fn from_iter<I: IntoIterator<Item = Op<'a>>>(ops: I) -> WriteBatch {
        let mut batch = WriteBatch::new();
        ops.into_iter().for_each(|op| batch.push(op));
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_moves_everything_and_keeps_the_order() {
        let mut first = WriteBatch::new();
        first.put(Family::Data, "a", "1");
        let mut second = WriteBatch::new();
        second.delete(Family::Data, "a");
        second.put(Family::Region, "b", "2");
        let total = first.size_bytes() + second.size_bytes();

        first.append(&mut second);

        assert!(second.is_empty());
        assert_eq!(second.size_bytes(), 0);
        assert_eq!(first.size_bytes(), total);
        let kinds: Vec<_> = first.ops().map(|op| matches!(op, Op::Delete { .. })).collect();
        assert_eq!(kinds, [false, true, false]);

        let mut empty = WriteBatch::new();
        empty.append(&mut first);
        assert_eq!((empty.len(), empty.size_bytes()), (3, total));
        assert_eq!((first.len(), first.size_bytes()), (0, 0));
    }

    #[test]
    fn an_empty_or_inverted_range_adds_nothing() {
        let mut batch = WriteBatch::new();
        batch.delete_range(Family::Data, "b", "b");
        batch.delete_range(Family::Data, "c", "b");
        assert!(batch.is_empty());
        assert_eq!(batch.size_bytes(), 0);
        batch.delete_range(Family::Data, "b", "c");
        assert_eq!(batch.len(), 1);
        assert_eq!(batch.size_bytes(), OP_OVERHEAD_BYTES + 2);
    }
}
