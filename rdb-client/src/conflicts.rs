//! Lists, restores and dismisses writes that lost to concurrent writes.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::Call;
use crate::client::{Client, with_deadline};
use crate::error::ClientError;
use bytes::Bytes;
use rdb_proto::raft::{self, raft_service_client::RaftServiceClient};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Streaming};

/// The response header that lists the stores whose conflict logs are missing from the listing.
const MISSING_STORES: &str = "flaredb-missing-stores";
/// The one with the number of conflicts that the log had no space for.
const DROPPED: &str = "flaredb-dropped-conflicts";
/// The header that divides a restore or a dismissal into steps.
const CURSOR: &str = "flaredb-cursor";
const LISTING: &str = "listing conflicts";

/// A stream of a namespace's conflicts, oldest first within each region.
#[derive(Debug)]
pub struct Conflicts {
    missing_stores: Vec<u32>,
    dropped: u64,
    rows: Streaming<raft::Conflict>,
}

impl Conflicts {
    /// The stores that did not respond. Conflicts recorded only there are not listed.
    pub fn missing_stores(&self) -> &[u32] {
        &self.missing_stores
    }

    /// The namespace's conflicts that the log had no space for, since [`Client::acknowledge_dropped_conflicts`].
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Returns the next conflict, or `None` at the end.
    ///
    /// # Errors
    /// The stream was interrupted. Start a new listing.
    pub async fn next(&mut self) -> Result<Option<raft::Conflict>, ClientError> {
        let next = self.rows.message().await;
        next.map_err(|status| ClientError::of_stream(LISTING, &status))
    }
}

/// The conflicts that a call restores or dismisses.
#[derive(Clone, Debug)]
pub struct ConflictSelection {
    id: Option<String>,
    prefix: Bytes,
    cursor: Option<AsciiMetadataValue>,
}

impl ConflictSelection {
    /// The conflict with this id.
    pub fn id(id: impl Into<String>) -> ConflictSelection {
        ConflictSelection { id: Some(id.into()), prefix: Bytes::new(), cursor: None }
    }

    /// The conflicts of all keys that start with `prefix`. An empty one matches every key.
    pub fn prefix(prefix: impl Into<Bytes>) -> ConflictSelection {
        ConflictSelection { id: None, prefix: prefix.into(), cursor: None }
    }

    /// Makes a call do only a part that fits in the request timeout. Repeat it with [`Resolved::rest`].
    #[must_use]
    pub fn in_steps(self) -> ConflictSelection {
        ConflictSelection { cursor: Some(AsciiMetadataValue::from_static("start")), ..self }
    }

    fn is_all(&self) -> bool {
        self.id.is_none() && self.prefix.is_empty()
    }

    fn with_cursor<T>(&self, mut request: Request<T>) -> Request<T> {
        if let Some(cursor) = &self.cursor {
            request.metadata_mut().insert(CURSOR, cursor.clone());
        }
        request
    }

    fn rest_from(self, cursor: Option<AsciiMetadataValue>) -> Option<ConflictSelection> {
        cursor.is_some().then_some(ConflictSelection { cursor, ..self })
    }
}

/// The result of restoring or dismissing conflicts.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Resolved {
    /// The number of conflicts restored or dismissed.
    pub count: u64,
    /// The number of conflicts that a restore left in the log.
    pub skipped: u64,
    /// Why conflicts were skipped, and which stores did not respond.
    pub warnings: Vec<String>,
    /// What remains of a selection [in steps](ConflictSelection::in_steps).
    pub rest: Option<ConflictSelection>,
}

impl Client {
    /// Lists the writes that lost to concurrent writes, for keys that start with `prefix`. Returns
    /// at most `limit` conflicts, or all if `limit` is 0. The request timeout covers the whole
    /// listing.
    pub async fn list_conflicts(
        &self,
        namespace: &str,
        prefix: impl Into<Bytes>,
        limit: u32,
    ) -> Result<Conflicts, ClientError> {
        let request = raft::ListConflictsRequest {
            namespace: namespace.to_owned(),
            prefix: prefix.into(),
            limit,
        };
        let call = Call::read(LISTING, namespace, None);
        self.run(call, |node, deadline, _| {
            let request = request.clone();
            async move {
                node.unary(deadline, async |channel| {
                    let response = RaftServiceClient::new(channel)
                        .max_decoding_message_size(MAX_ANSWER_BYTES)
                        .list_conflicts(with_deadline(request, deadline))
                        .await?;
                    let missing = response.metadata().get(MISSING_STORES);
                    let missing = missing.and_then(|stores| stores.to_str().ok());
                    let missing_stores = missing.unwrap_or_default().split(',');
                    let dropped = response.metadata().get(DROPPED);
                    Ok(Response::new(Conflicts {
                        dropped: dropped.and_then(|it| it.to_str().ok()?.parse().ok()).unwrap_or(0),
                        missing_stores: missing_stores.filter_map(|id| id.parse().ok()).collect(),
                        rows: response.into_inner(),
                    }))
                })
                .await
            }
        })
        .await
    }

    /// Restores losing values as new writes. With `if_untouched`, skips one if its key may have been written after
    /// the conflict. Passing `false` is the CLI's `--overwrite`: later writes are replaced, and not kept.
    pub async fn restore_conflicts(
        &self,
        namespace: &str,
        selection: ConflictSelection,
        if_untouched: bool,
    ) -> Result<Resolved, ClientError> {
        let request = raft::RestoreConflictRequest {
            namespace: namespace.to_owned(),
            id: selection.id.clone().unwrap_or_default(),
            all: selection.is_all(),
            prefix: selection.prefix.clone(),
            if_untouched,
            overwrite: !if_untouched,
            ..Default::default()
        };
        let call = Call::anonymous("restoring conflicts", namespace);
        let response = self.raft(call, request, |mut client, request| {
            let request = selection.with_cursor(request);
            async move { client.restore_conflict(request).await.map(with_cursor) }
        });
        let (raft::RestoreConflictResponse { restored, skipped, warnings }, next) =
            response.await?;
        Ok(Resolved { count: restored, skipped, warnings, rest: selection.rest_from(next) })
    }

    /// Removes conflicts from the log. The losing values are gone, and no key changes.
    pub async fn dismiss_conflicts(
        &self,
        namespace: &str,
        selection: ConflictSelection,
    ) -> Result<Resolved, ClientError> {
        let request = raft::DismissConflictsRequest {
            namespace: namespace.to_owned(),
            id: selection.id.clone().unwrap_or_default(),
            all: selection.is_all(),
            prefix: selection.prefix.clone(),
            dropped: false,
        };
        let call = Call::anonymous("dismissing conflicts", namespace);
        let response = self.raft(call, request, |mut client, request| {
            let request = selection.with_cursor(request);
            async move { client.dismiss_conflicts(request).await.map(with_cursor) }
        });
        let (raft::DismissConflictsResponse { dismissed, warnings }, next) = response.await?;
        Ok(Resolved { count: dismissed, skipped: 0, warnings, rest: selection.rest_from(next) })
    }

    /// Ends the reports of the conflicts that the log has had no space for so far, and returns their number.
    pub async fn acknowledge_dropped_conflicts(&self, namespace: &str) -> Result<u64, ClientError> {
        let request = raft::DismissConflictsRequest {
            namespace: namespace.to_owned(),
            dropped: true,
            ..Default::default()
        };
        let call = Call::anonymous("acknowledging dropped conflicts", namespace);
        let response = self.raft(call, request, |mut client, request| async move {
            client.dismiss_conflicts(request).await
        });
        Ok(response.await?.dismissed)
    }
}

fn with_cursor<T>(response: Response<T>) -> Response<(T, Option<AsciiMetadataValue>)> {
    let cursor = response.metadata().get(CURSOR).cloned();
    response.map(|message| (message, cursor))
}
