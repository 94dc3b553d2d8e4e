//! Lists, restores and dismisses writes that lost to concurrent writes.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::Call;
use crate::client::{Client, with_deadline};
use crate::error::ClientError;
use bytes::Bytes;
use rdb_proto::raft::{self, raft_service_client::RaftServiceClient};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Response, Streaming};

/// The response header that lists the stores whose conflict logs are missing from the listing.
const MISSING_STORES: &str = "flaredb-missing-stores";
/// The header that divides a restore or a dismissal into steps.
const CURSOR: &str = "flaredb-cursor";
const LISTING: &str = "listing conflicts";

/// A stream of a namespace's conflicts, oldest first within each region.
#[derive(Debug)]
pub struct Conflicts {
    missing_stores: Vec<u32>,
    rows: Streaming<raft::Conflict>,
}

impl Conflicts {
    /// The stores that did not respond. Conflicts recorded only there are not listed.
    pub fn missing_stores(&self) -> &[u32] {
        &self.missing_stores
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
                    Ok(Response::new(Conflicts {
                        missing_stores: missing_stores.filter_map(|id| id.parse().ok()).collect(),
                        rows: response.into_inner(),
                    }))
                })
                .await
            }
        })
        .await
    }

    /// Restores a losing value as a new write. With `if_untouched`, skips it if the key may have been written after
    /// the conflict. Passing `false` is the CLI's `--overwrite`: later writes are replaced, and not kept.
    pub async fn restore_conflict(
        &self,
        namespace: &str,
        id: &str,
        if_untouched: bool,
    ) -> Result<raft::RestoreConflictResponse, ClientError> {
        let request = raft::RestoreConflictRequest {
            namespace: namespace.to_owned(),
            id: id.to_owned(),
            if_untouched,
            overwrite: !if_untouched,
            ..Default::default()
        };
        self.restore(request).await
    }

    /// Like [`Client::restore_conflict`], for all keys that start with `prefix`. An empty prefix
    /// matches every key.
    pub async fn restore_conflicts(
        &self,
        namespace: &str,
        prefix: impl Into<Bytes>,
        if_untouched: bool,
    ) -> Result<raft::RestoreConflictResponse, ClientError> {
        let prefix = prefix.into();
        let request = raft::RestoreConflictRequest {
            namespace: namespace.to_owned(),
            all: prefix.is_empty(),
            prefix,
            if_untouched,
            overwrite: !if_untouched,
            ..Default::default()
        };
        self.restore(request).await
    }

    /// Removes a conflict from the log. The losing value is gone, and no key changes.
    pub async fn dismiss_conflict(
        &self,
        namespace: &str,
        id: &str,
    ) -> Result<raft::DismissConflictsResponse, ClientError> {
        let request = raft::DismissConflictsRequest {
            namespace: namespace.to_owned(),
            id: id.to_owned(),
            ..Default::default()
        };
        self.dismiss(request).await
    }

    /// Like [`Client::dismiss_conflict`], for all keys that start with `prefix`. An empty prefix
    /// matches every key.
    pub async fn dismiss_conflicts(
        &self,
        namespace: &str,
        prefix: impl Into<Bytes>,
    ) -> Result<raft::DismissConflictsResponse, ClientError> {
        let prefix = prefix.into();
        let request = raft::DismissConflictsRequest {
            namespace: namespace.to_owned(),
            all: prefix.is_empty(),
            prefix,
            ..Default::default()
        };
        self.dismiss(request).await
    }

    /// Does a part of [`Client::restore_conflicts`] that fits in the request timeout. Start without a cursor, and repeat
    /// with the returned one until there is none. A store of release 0.2.0 does everything in the first step.
    pub async fn restore_conflicts_step(
        &self,
        namespace: &str,
        prefix: impl Into<Bytes>,
        if_untouched: bool,
        cursor: Option<&str>,
    ) -> Result<(raft::RestoreConflictResponse, Option<String>), ClientError> {
        let (call, prefix) = (Call::anonymous("restoring conflicts", namespace), prefix.into());
        let cursor = cursor_header(call.operation, cursor)?;
        let request = raft::RestoreConflictRequest {
            namespace: namespace.to_owned(),
            all: prefix.is_empty(),
            prefix,
            if_untouched,
            overwrite: !if_untouched,
            ..Default::default()
        };
        self.raft(call, request, |mut client, mut request| {
            request.metadata_mut().insert(CURSOR, cursor.clone());
            async move { client.restore_conflict(request).await.map(with_cursor) }
        })
        .await
    }

    /// Like [`Client::restore_conflicts_step`], for [`Client::dismiss_conflicts`].
    pub async fn dismiss_conflicts_step(
        &self,
        namespace: &str,
        prefix: impl Into<Bytes>,
        cursor: Option<&str>,
    ) -> Result<(raft::DismissConflictsResponse, Option<String>), ClientError> {
        let (call, prefix) = (Call::anonymous("dismissing conflicts", namespace), prefix.into());
        let cursor = cursor_header(call.operation, cursor)?;
        let request = raft::DismissConflictsRequest {
            namespace: namespace.to_owned(),
            all: prefix.is_empty(),
            prefix,
            ..Default::default()
        };
        self.raft(call, request, |mut client, mut request| {
            request.metadata_mut().insert(CURSOR, cursor.clone());
            async move { client.dismiss_conflicts(request).await.map(with_cursor) }
        })
        .await
    }

    async fn dismiss(
        &self,
        request: raft::DismissConflictsRequest,
    ) -> Result<raft::DismissConflictsResponse, ClientError> {
        let namespace = request.namespace.clone();
        let call = Call::anonymous("dismissing conflicts", &namespace);
        self.raft(call, request, |mut client, request| async move {
            client.dismiss_conflicts(request).await
        })
        .await
    }

    async fn restore(
        &self,
        request: raft::RestoreConflictRequest,
    ) -> Result<raft::RestoreConflictResponse, ClientError> {
        let namespace = request.namespace.clone();
        let call = Call::anonymous("restoring conflicts", &namespace);
        self.raft(call, request, |mut client, request| async move {
            client.restore_conflict(request).await
        })
        .await
    }
}

fn cursor_header(
    operation: &'static str,
    cursor: Option<&str>,
) -> Result<AsciiMetadataValue, ClientError> {
    let invalid = |_| ClientError::usage(operation, "the cursor is not one that a step returned");
    cursor.unwrap_or("start").parse().map_err(invalid)
}

fn with_cursor<T>(response: Response<T>) -> Response<(T, Option<String>)> {
    let cursor = response.metadata().get(CURSOR).and_then(|it| it.to_str().ok()).map(str::to_owned);
    response.map(|message| (message, cursor))
}
