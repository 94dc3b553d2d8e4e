//! Sends a [snapshot](crate::snapshot) to a replica that is too far behind to catch up from the
//! log.
//!
//! Chunks are sent one at a time. Each response gives the next expected offset.
//!
//! # Invariants
//!
//! - An acknowledged chunk is not resent while the receiver has it. After a disconnect, the
//!   transfer resumes at the receiver's offset.
//! - A chunk is resent after `snapshot_chunk_timeout`. This includes the last one, which is
//!   answered only after installation. A duplicate that arrives during installation gets a reply that says so, and
//!   restarts nothing.
//! - The transfer ends when the snapshot is installed, the receiver has a higher vote, openraft
//!   cancels it, or it makes no progress for `snapshot_stall`. After a stall, the next attempt has
//!   the same id and resumes, unless openraft has a newer snapshot.
//! - A transfer does not wait for an unreachable store before its first chunk, because its view
//!   keeps compaction from freeing space. openraft retries with a new view.

use super::{Outbound, rpc_error};
use crate::inbound::INSTALLING;
use crate::snapshot::Chunk;
use crate::transport::{Lane, TransportError};
use crate::{Snapshot, SnapshotData, SnapshotMeta, TypeConfig, Vote, wire};
use futures::future::{Either, select};
use openraft::alias::InstantOf;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use openraft::type_config::TypeConfigExt;
use openraft::{Instant, StorageError};
use rdb_proto::raft;
use rdb_proto::raft::{peer_request, peer_response};
use rdb_types::StoreId;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

type Failure = StreamingError<TypeConfig>;

/// Sends `snapshot` to `to`. `install_timeout` is the time that the receiver may take to install it after the last
/// chunk.
pub(crate) async fn send(
    outbound: &Outbound,
    to: StoreId,
    vote: Vote,
    snapshot: Snapshot,
    cancel: impl Future<Output = ReplicationClosed>,
    install_timeout: Duration,
) -> Result<SnapshotResponse<TypeConfig>, Failure> {
    let transfer = Transfer { outbound, to, vote, meta: snapshot.meta, install_timeout };
    // Poll `cancel` first, so that a deposed leader sends no further chunk.
    match select(pin!(cancel), pin!(transfer.run(snapshot.snapshot))).await {
        Either::Left((closed, _)) => Err(StreamingError::Closed(closed)),
        Either::Right((result, _)) => result,
    }
}

struct Transfer<'a> {
    outbound: &'a Outbound,
    to: StoreId,
    vote: Vote,
    meta: SnapshotMeta,
    install_timeout: Duration,
}

impl Transfer<'_> {
    async fn run(&self, data: SnapshotData) -> Result<SnapshotResponse<TypeConfig>, Failure> {
        let SnapshotData::Frozen(frozen) = data else {
            return Err(unreadable(
                "the state machine supplied a received snapshot instead of a local one",
            ));
        };
        let settings = &self.outbound.settings;
        let in_flight = frozen.snapshots_in_flight().begin();
        // Set once the receiver loses its progress. The log is not retained for a receiver that keeps restarting.
        let mut receiver_restarted = false;
        let mut reader = frozen.reader();
        let mut id = frozen.id().to_owned();
        let mut offset = 0;
        let mut restarts = 0;
        let mut pauses = settings.backoff();
        let mut last_progress = now();
        let (region, term) = (self.outbound.region.0, self.meta_term());
        let mut announced = false;
        loop {
            let (returned_reader, chunk) =
                reader.read_async(offset, settings.snapshot_chunk_bytes).await;
            let chunk = match chunk {
                Ok(chunk) => chunk,
                // This replica gives up leadership, and the next leader sends its own data.
                Err(error) if error.is_bad_read() => {
                    (self.outbound.on_corruption)(&error);
                    return Err(StreamingError::Unreachable(Unreachable::new(&error)));
                }
                Err(error) => return Err(unreadable(error)),
            };
            reader = returned_reader.unwrap_or_else(|| frozen.reader());
            let Some(chunk) = chunk else {
                // The receiver's offset is not valid for this snapshot. Restart from the beginning under a new id.
                restarts += 1;
                id = format!("{}+{restarts}", frozen.id());
                offset = 0;
                continue;
            };
            let end = chunk.offset + chunk.data.len() as u64;
            let is_done = chunk.done;
            let stall_timeout = if is_done {
                settings.snapshot_stall.max(self.install_timeout)
            } else {
                settings.snapshot_stall
            };
            if offset > 0 && !receiver_restarted {
                in_flight.hold_log_for(stall_timeout.saturating_sub(now() - last_progress));
            }
            let sent = match self.send_chunk(&id, chunk).await {
                Err(error @ TransportError::Unreachable { .. }) if offset == 0 => {
                    return Err(streaming_error(rpc_error(error)));
                }
                sent => sent,
            };
            if !std::mem::replace(&mut announced, true) {
                tracing::info!(region, term, to = %self.to, snapshot = %id, "sending a snapshot: the store needs log entries that were purged");
            }
            let failure = match sent {
                Ok(reply) => {
                    if let Some(vote) = reply.vote.as_ref().map(wire::vote)
                        && vote > self.vote
                    {
                        return Ok(SnapshotResponse::new(vote));
                    }
                    if reply.installed {
                        tracing::info!(region, term, to = %self.to, snapshot = %id, bytes = end, "snapshot sent and installed");
                        in_flight.record_installed();
                        return Ok(SnapshotResponse::new(self.vote));
                    }
                    offset = reply.received;
                    if offset >= end && end > 0 {
                        last_progress = now();
                        pauses = settings.backoff();
                        continue;
                    }
                    // The receiver restarted the transfer, or did not accept the chunk.
                    receiver_restarted |= offset == 0;
                    let why =
                        format!("store {} wants offset {offset} after it was sent {end}", self.to);
                    StreamingError::Network(NetworkError::from_string(why))
                }
                Err(error) => {
                    // The receiver has all chunks, so a long install is not a stall.
                    if is_done
                        && let TransportError::Refused(rejection) = &error
                        && rejection.metadata.contains_key(INSTALLING)
                    {
                        last_progress = now();
                    }
                    streaming_error(rpc_error(error))
                }
            };
            let stalled = now() - last_progress;
            if stalled >= stall_timeout {
                return Err(failure);
            }
            tracing::debug!(region = self.outbound.region.0, to = %self.to, offset, %failure, "could not send a snapshot chunk");
            TypeConfig::sleep(pauses.next().unwrap_or(settings.backoff_max)).await;
        }
    }

    /// The term of the last entry in the snapshot.
    fn meta_term(&self) -> Option<u64> {
        let last = self.meta.last_log_id.as_ref()?;
        Some(last.leader_id.term)
    }

    async fn send_chunk(
        &self,
        id: &str,
        chunk: Chunk,
    ) -> Result<raft::SnapshotChunkReply, TransportError> {
        let timeout = self.outbound.settings.snapshot_chunk_timeout;
        let message = raft::SnapshotChunk {
            vote: Some(wire::vote_to_wire(&self.vote)),
            meta: Some(wire::snapshot_meta_to_wire(&self.meta, id)),
            offset: chunk.offset,
            data: chunk.data,
            done: chunk.done,
        };
        match self
            .outbound
            .call(self.to, Lane::Bulk, peer_request::Body::SnapshotChunk(message), timeout)
            .await?
        {
            peer_response::Body::SnapshotChunk(reply) => Ok(reply),
            _ => Err(TransportError::NoAnswer {
                to: self.to,
                why: "unexpected response type".to_owned(),
            }),
        }
    }
}

fn now() -> InstantOf<TypeConfig> {
    InstantOf::<TypeConfig>::now()
}

/// The error for an unreadable local snapshot. openraft then stops this replica, whose data cannot be trusted.
fn unreadable(why: impl ToString) -> Failure {
    StreamingError::StorageError(StorageError::read_snapshot(
        None,
        TypeConfig::err_from_string(why),
    ))
}

fn streaming_error(error: RPCError<TypeConfig>) -> Failure {
    match error {
        RPCError::Timeout(error) => StreamingError::Timeout(error),
        RPCError::Unreachable(error) => StreamingError::Unreachable(error),
        RPCError::Network(error) => StreamingError::Network(error),
        RPCError::RemoteError(error) => StreamingError::Network(NetworkError::new(&error)),
    }
}
