//! Reads, exports and loads hashes, lists, sets, sorted sets and streams. `collections.proto` describes the messages.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::{Call, LONGEST_TIMEOUT};
use crate::client::Client;
use crate::cluster_id::PinnedChannel;
use crate::error::ClientError;
use crate::failure::Failure;
use crate::options::{ReadOptions, WriteOptions, builders};
use crate::session::Scope;
use bytes::Bytes;
use rdb_proto::collections::collections_client::CollectionsClient;
use rdb_proto::collections::functions_client::FunctionsClient;
use rdb_proto::collections::{
    ExportRequest, ExportResponse, ListLibrariesRequest, LoadRequest, ReadRequest, ReadResponse,
};
use std::time::Duration;
use tonic::Streaming;

const EXPORT: &str = "export";

/// Selects a page of a collection. The default is the first 100 elements.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PageOptions {
    /// The `next_cursor` of the previous page, or empty for the first.
    pub cursor: Bytes,
    /// The most elements in the page, or 0 for 100.
    pub limit: u32,
    /// Consistency, session and timeout.
    pub read: ReadOptions,
}

builders!(PageOptions {
    with_cursor(cursor: into [Bytes]),
    with_limit(limit: [u32]),
    with_read(read: [ReadOptions]),
});

/// The pages of an export, which are all from one snapshot.
#[derive(Debug)]
pub struct ExportPages {
    pages: Streaming<ExportResponse>,
    timeout: Duration,
}

impl ExportPages {
    /// Returns the next page, or `None` after the last. There is at least one.
    ///
    /// # Errors
    /// The stream was interrupted. Start a new export.
    pub async fn next(&mut self) -> Result<Option<ExportResponse>, ClientError> {
        let mut failure = match tokio::time::timeout(self.timeout, self.pages.message()).await {
            Ok(Ok(page)) => return Ok(page),
            Ok(Err(status)) => Failure::from_status("the store", &status),
            Err(_) => Failure::deadline("the store", true),
        };
        failure.message =
            format!("the snapshot was lost before the end, so start again ({})", failure.message);
        Err(ClientError::of_stream_failure(EXPORT, failure))
    }
}

fn connect(channel: PinnedChannel) -> CollectionsClient<PinnedChannel> {
    CollectionsClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}

impl Client {
    /// Reads a collection's type, its size and a page of its elements. A missing key is not an error: `found` is false.
    ///
    /// # Errors
    /// [`WrongType`](crate::Reason::WrongType) if the key holds a string.
    pub async fn read_collection(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        options: PageOptions,
    ) -> Result<ReadResponse, ClientError> {
        let key = key.into();
        let mut asked = self.read_options_with_session(namespace, &options.read, Scope::Key(&key));
        asked.seen_epoch = asked.seen_epoch.max(self.cache().seen_epoch(namespace));
        let request = ReadRequest {
            namespace: namespace.to_owned(),
            key,
            cursor: options.cursor,
            limit: options.limit,
            read: Some(asked.clone()),
        };
        let call = Call::read("reading a collection", namespace, options.read.timeout);
        let page = self.call_service(call, connect, request, |mut client, request| async move {
            client.read(request).await
        });
        let page = self.handle_session_lost(namespace, &asked, page.await)?;
        self.record_read_receipt(namespace, page.receipt.as_ref(), &asked);
        self.record_version(namespace, page.version);
        Ok(page)
    }

    /// Starts to read the strings and collections under a prefix from one snapshot. The timeout applies to each page.
    pub async fn export(
        &self,
        namespace: &str,
        prefix: impl Into<Bytes>,
        read: ReadOptions,
    ) -> Result<ExportPages, ClientError> {
        let request = ExportRequest {
            namespace: namespace.to_owned(),
            prefix: prefix.into(),
            read: Some(self.read_options_with_session(namespace, &read, Scope::Range(&[], &[]))),
        };
        let call = Call::read(EXPORT, namespace, read.timeout);
        let pages = self.call_service(call, connect, request, |mut client, request| async move {
            client.export(request).await
        });
        let timeout = read.timeout.unwrap_or(self.options().request_timeout).min(LONGEST_TIMEOUT);
        Ok(ExportPages { pages: pages.await?, timeout })
    }

    /// Returns the code of a namespace's libraries of Redis functions.
    pub async fn libraries(&self, namespace: &str) -> Result<Vec<Bytes>, ClientError> {
        let (call, request) = (
            Call::read("listing libraries", namespace, None),
            ListLibrariesRequest { namespace: namespace.to_owned() },
        );
        let listed = self.call_service(
            call,
            FunctionsClient::new,
            request,
            |mut client, request| async move { client.list_libraries(request).await },
        );
        Ok(listed.await?.sources)
    }

    /// Writes elements to one key of a strong namespace, atomically and at most once. The arguments replace the
    /// request's namespace and request id. Returns false, with nothing written, if the request's condition does not hold.
    pub async fn load_collection(
        &self,
        namespace: &str,
        request: LoadRequest,
        options: WriteOptions,
    ) -> Result<bool, ClientError> {
        let call = self.identified("loading a collection", namespace, options);
        let loaded = self.with_usable_id(call, |call| {
            let request = LoadRequest {
                namespace: namespace.to_owned(),
                request_id: call.request_id.clone().unwrap_or_default(),
                ..request.clone()
            };
            self.call_service(call, connect, request, |mut client, request| async move {
                client.load(request).await
            })
        });
        match loaded.await {
            Err(error) if error.metadata.contains_key("condition") => Ok(false),
            loaded => loaded.map(|_| true),
        }
    }
}
