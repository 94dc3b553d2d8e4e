//! Multiplexes many callers on one Batch stream.
//!
//! A caller submits an operation to a [`Session`] and waits. There is no batching delay: whatever
//! is queued when the connection becomes writable is sent as one message.
//!
//! ```text
//!   callers --queue (bounded)--> Batcher (polled by the connection when it can send) -> wire
//!      ^                            | registers each operation before it is sent
//!      |                            v
//!      +------ answers ------ Outstanding <--ids-- reader task <-- wire
//! ```
//!
//! Invariant: an operation is in [`outstanding::Outstanding`] from just before it is sent until it
//! is answered or abandoned. If it is there, it may have been applied. If it is absent and has no
//! response, it was never sent.

mod batcher;
mod outstanding;
mod session;

pub(crate) use session::{MAX_ANSWER_BYTES, Session, encoded_bytes};

use crate::failure::Failure;
use rdb_proto::kv;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The result of one operation.
pub(crate) type Answer = Result<kv::batch_response::Result, Failure>;

/// A queued operation.
struct Submission {
    id: u64,
    op: kv::batch_request::Op,
    encoded_bytes: usize,
    deadline: Instant,
    reply: oneshot::Sender<Answer>,
}
