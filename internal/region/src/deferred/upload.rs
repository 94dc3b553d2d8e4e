//! Divides a large write into uploads and a small commit.
//!
//! Invariant: the result depends only on the write, so a retry repeats the same uploads and the same commit.

use prost::Message;
use rdb_proto::raft::collection_write::Row;
use rdb_proto::raft::write_op::Kind;
use rdb_proto::raft::{CollectionWrite, CollectionWrites, RowChunk, Upload, WriteOp};
use rdb_runtime::tasks::threshold;
use std::cmp::Reverse;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A write with more rows or bytes than this is divided. The largest value fits.
const COMMIT_ROWS: usize = 16 << 10;
const COMMIT_BYTES: usize = 13 << 20;
/// Reading or overwriting one deferred row costs a whole chunk.
const CHUNK_ROWS: u32 = 64;
const CHUNK_BYTES: usize = 32 << 10;
const PART_CHUNKS: usize = 256;
const PART_BYTES: usize = 1 << 20;
/// The most collections of one write whose rows are deferred. Each takes space in its namespace's state.
const MAX_COLLECTIONS: usize = 16;

/// The value of `WriteOp.rows_per_chunk` for a write of this size.
pub fn rows_per_chunk(collections: &CollectionWrites, bytes: usize) -> u32 {
    let rows: usize = collections.writes.iter().map(|it| it.rows.len()).sum();
    if rows > COMMIT_ROWS || bytes > COMMIT_BYTES { CHUNK_ROWS } else { 0 }
}

/// The writes that replace a large one.
pub struct Split {
    /// They must be applied in order.
    pub uploads: Vec<WriteOp>,
    /// It has the request id.
    pub commit: WriteOp,
}

/// Defers the rows of the write's largest collections. It must have a request id.
pub fn split(op: WriteOp) -> Split {
    let (Some(txn), Some(mut all)) = (op.txn(), op.collection_writes()) else {
        return Split { uploads: Vec::new(), commit: op };
    };
    all.writes.sort_by_cached_key(|it| Reverse(it.encoded_len()));
    let largest = all.writes.iter_mut().take(MAX_COLLECTIONS);
    let uploads = largest.flat_map(|written| take_rows(&op, written)).collect();
    let value = [txn.encode_to_vec(), all.encode_to_vec()].concat().into();
    Split { uploads, commit: WriteOp { value, rows_per_chunk: 0, ..op } }
}

fn take_rows(op: &WriteOp, written: &mut CollectionWrite) -> Vec<WriteOp> {
    let mut rows = std::mem::take(&mut written.rows);
    rows.sort_by(|a: &Row, b| a.subkey.cmp(&b.subkey));
    let chunks = runs(rows.into_iter(), op.rows_per_chunk as usize, CHUNK_BYTES)
        .map(|rows| RowChunk { rows });
    written.upload_id = xxh3_64_with_seed(&written.key, xxh3_64(&op.request_id));
    let parts = runs(chunks, PART_CHUNKS, threshold(PART_BYTES)).map(|chunks| {
        let part = Upload { id: written.upload_id, first_chunk: written.uploaded_chunks, chunks };
        written.uploaded_chunks += part.chunks.len() as u64;
        WriteOp {
            namespace_id: op.namespace_id,
            epoch: op.epoch,
            kind: Kind::Upload.into(),
            key: written.key.clone(),
            value: part.encode_to_vec().into(),
            ..WriteOp::default()
        }
    });
    parts.collect()
}

/// Groups neighbours within both limits. A larger item is alone.
fn runs<T: Message>(
    items: impl Iterator<Item = T>,
    max_items: usize,
    max_bytes: usize,
) -> impl Iterator<Item = Vec<T>> {
    let mut items = items.map(|it| (it.encoded_len(), it)).peekable();
    std::iter::from_fn(move || {
        let (mut bytes, first) = items.next()?;
        let mut run = vec![first];
        while let Some((size, item)) =
            items.next_if(|(size, _)| run.len() < max_items && bytes + size <= max_bytes)
        {
            bytes += size;
            run.push(item);
        }
        Some(run)
    })
}
