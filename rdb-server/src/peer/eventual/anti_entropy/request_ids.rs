//! The last phase of an anti-entropy sync: transfers the responses to the synced writes, so that their retries are
//! recognized. Entries of an origin log carry their request ids, but records do not.
//!
//! Invariant: until the last page is merged, the replica treats the outcome of older request ids as unknown.

use super::super::Shared;
use super::super::writer::SyncPiece;
use super::{REPLY_BYTES, SyncSession, unexpected_response};
use bytes::Bytes;
use prost::Message;
use rdb_proto::convert::{vector, vector_to_wire};
use rdb_proto::raft::read_request_ids_reply::Row;
use rdb_proto::raft::{
    ReadRequestIds, ReadRequestIdsReply, RequestIdRow, peer_request, peer_response,
};
use rdb_region::eventual::state::load_ids;
use rdb_region::layout::{self, eventual::with_top_bit};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use rdb_storage::{Durability, Family, KeyRange, StorageError, WriteBatch};
use rdb_types::{NamespaceId, Reason, StoreId, Timestamp, VersionVector};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Serves one page to another replica.
pub(in crate::peer::eventual) async fn serve(
    shared: Arc<Shared>,
    from: StoreId,
    read: ReadRequestIds,
) -> Result<ReadRequestIdsReply, Error> {
    let through = vector(&read.through)
        .ok_or_else(|| Error::invalid("through", "it contains an invalid store id"))?;
    shared.record_sync_request(NamespaceId(read.namespace_id), from);
    let source = shared.clone();
    let page = tasks::blocking(move || page(&source, &read, &through)).await;
    let page = page.map_err(|error| Error::new(Reason::NotReady, error.to_string()))??;
    let committer = &shared.core.committer;
    committer.commit(WriteBatch::new(), Durability::Synced).await?;
    Ok(page)
}

fn page(
    shared: &Shared,
    read: &ReadRequestIds,
    through: &VersionVector,
) -> Result<ReadRequestIdsReply, StorageError> {
    let (namespace, view) = (NamespaceId(read.namespace_id), shared.core.engine.snapshot());
    let (ids, state) = (load_ids(shared.region, view.as_ref())?, shared.state(namespace));
    // Later writes reach the caller through the logs. It must not acknowledge their retries before that.
    let later = state.vector.iter().filter_map(|(origin, _)| {
        let first = shared.first_timestamp(namespace, origin, through.get(origin) + 1, &state)?;
        Some((origin, first))
    });
    let later: BTreeMap<StoreId, Timestamp> = later.collect();
    let mut reply = ReadRequestIdsReply {
        unknown_through_ms: state.unanswered_through_ms.max(ids.evicted_through_ms),
        ..ReadRequestIdsReply::default()
    };
    let mut bytes = 0;
    for generation in ids.generation.saturating_sub(1)..=ids.generation {
        let prefix = layout::request_id(with_top_bit(shared.home), generation, namespace, &[]);
        let mut range = KeyRange::prefix(&prefix);
        range.start = range.start.max(read.start.clone());
        for row in view.scan(Family::RequestIds, &range, false) {
            let (key, value) = row?;
            if bytes >= REPLY_BYTES {
                reply.next = key;
                return Ok(reply);
            }
            bytes += key.len() + value.len();
            let response = RequestIdRow::decode(value)
                .map_err(|error| StorageError::corruption("a request id", error.to_string()))?;
            let timestamp = Timestamp(response.timestamp);
            if timestamp
                .store()
                .and_then(|origin| later.get(&origin))
                .is_none_or(|later| timestamp < *later)
            {
                reply.rows.push(Row { id: key.slice(prefix.len()..), response: Some(response) });
            }
        }
    }
    Ok(reply)
}

impl SyncSession<'_> {
    /// Fetches and merges all pages. `unknown_before_ms` is the replica's `unanswered_through_ms` from before the sync.
    pub(super) async fn request_ids(
        &self,
        through: &VersionVector,
        unknown_before_ms: u64,
    ) -> Result<(), Error> {
        let mut start = Bytes::new();
        loop {
            let request = peer_request::Body::ReadRequestIds(ReadRequestIds {
                namespace_id: self.namespace.0,
                start,
                through: vector_to_wire(through),
            });
            let peer_response::Body::RequestIds(page) = self.send(request).await? else {
                return Err(unexpected_response());
            };
            let is_last = page.next.is_empty();
            self.merge(SyncPiece::RequestIds {
                rows: page.rows,
                unknown_through_ms: is_last
                    .then_some(unknown_before_ms.max(page.unknown_through_ms)),
            })
            .await?;
            if is_last {
                return Ok(());
            }
            start = page.next;
        }
    }
}
