//! Scans that resume after a failure.
//!
//! A resumed scan starts strictly after the last key returned, so keys arrive in order and at most
//! once. A store serves each attempt from one snapshot, so a resumed scan combines several.
//! [`Scanner::single_snapshot`] fails instead.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::{Call, LONGEST_TIMEOUT};
use crate::client::{Client, with_deadline};
use crate::error::ClientError;
use crate::failure::Failure;
use crate::node::Node;
use crate::options::ScanOptions;
use crate::session::Scope;
use bytes::{BufMut, Bytes, BytesMut};
use futures::Stream;
use futures::stream::{self, StreamExt};
use rdb_proto::kv::{self, kv_client::KvClient};
use rdb_proto::{SINGLE_SNAPSHOT_HEADER, convert};
use rdb_types::Mode;
use rdb_types::key::prefix_end;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;

impl Client {
    /// Streams the entries of a range in order. An error ends the stream. No request is sent before
    /// the stream is polled or after it is dropped.
    ///
    /// An interrupted scan resumes on a new snapshot, so it can return part of a transaction. See
    /// [`Scanner::single_snapshot`].
    pub fn scan(
        &self,
        namespace: &str,
        options: ScanOptions,
    ) -> impl Stream<Item = Result<kv::KeyValue, ClientError>> + Send + Unpin + use<> {
        let pages = stream::unfold(self.scanner(namespace, options), |mut scan| async move {
            scan.next().await.map(|item| (item, scan))
        });
        pages
            .map(|page| match page {
                Ok(page) => stream::iter(page.entries).map(Ok).left_stream(),
                Err(error) => stream::iter([Err(error)]).right_stream(),
            })
            .flatten()
            .boxed()
    }

    /// Like [`Client::scan`], but returns the store's pages, each with its receipt, and gives control over resuming.
    pub fn scanner(&self, namespace: &str, options: ScanOptions) -> Scanner {
        Scanner {
            client: self.clone(),
            cursor: Cursor::new(namespace, &options),
            sent_options: kv::ReadOptions::default(),
            options,
            stream: None,
            done: false,
            single_snapshot: false,
            knows_types: false,
            has_strong_pages: false,
            spans_snapshots: false,
        }
    }
}

/// A scan that is read page by page.
pub struct Scanner {
    client: Client,
    options: ScanOptions,
    cursor: Cursor,
    /// The read options with which the open stream was requested.
    sent_options: kv::ReadOptions,
    stream: Option<(Arc<Node>, Streaming<kv::ScanResponse>)>,
    done: bool,
    single_snapshot: bool,
    knows_types: bool,
    has_strong_pages: bool,
    spans_snapshots: bool,
}

impl Scanner {
    /// Makes the scan of a strong namespace fail, instead of resuming, once it has returned a page.
    /// The store then allows 10 minutes to read each page. An eventual namespace has no
    /// transactions, so its scan still resumes. A sharded one has a snapshot for each region: use [`Client::export`].
    #[must_use]
    pub fn single_snapshot(mut self) -> Scanner {
        self.single_snapshot = true;
        self
    }

    /// Also returns collections, each with a `type` and a number of `elements` in place of a value. Otherwise a scan
    /// for values fails at one.
    #[must_use]
    pub fn with_collections(mut self) -> Scanner {
        self.knows_types = true;
        self
    }

    /// Whether the scan of a strong namespace has resumed, so that its pages are not one point in time.
    pub fn spans_snapshots(&self) -> bool {
        self.spans_snapshots
    }

    /// Returns the next page, which may be empty, or `None` after the last one or an error.
    pub async fn next(&mut self) -> Option<Result<kv::ScanResponse, ClientError>> {
        if self.done {
            return None;
        }
        let page = self.fetch_page().await;
        self.done |= !matches!(page, Ok(Some(_)));
        page.transpose()
    }

    /// Fetches the next page from the open stream, or from a new stream over the remaining range.
    async fn fetch_page(&mut self) -> Result<Option<kv::ScanResponse>, ClientError> {
        let timeout = self
            .options
            .read
            .timeout
            .unwrap_or(self.client.options().request_timeout)
            .min(LONGEST_TIMEOUT);
        if let Some((node, stream)) = &mut self.stream {
            let deadline = Instant::now() + timeout;
            match page(node, stream, deadline).await {
                Ok(page) => {
                    return Ok(self.record_page(page));
                }
                // Resume after any failure, even a deadline: the store ends a stream at its deadline although it made
                // progress. The retry loop of the new stream decides when to give up.
                Err(mut failure) => {
                    if self.single_snapshot && self.has_strong_pages {
                        failure.message = format!(
                            "the snapshot was lost before the end, so start again ({})",
                            failure.message
                        );
                        return Err(ClientError::of_stream_failure("scan", failure));
                    }
                    self.spans_snapshots |= self.has_strong_pages;
                    tracing::debug!(
                        endpoint = node.address(),
                        error = failure.message,
                        "scan interrupted"
                    );
                    self.stream = None;
                }
            }
        }
        let Cursor { namespace, start, end, .. } = &self.cursor;
        let read = self.client.read_options_with_session(
            namespace,
            &self.options.read,
            Scope::Range(start, end),
        );
        self.sent_options.clone_from(&read);
        let request = kv::ScanRequest {
            knows_types: self.knows_types,
            ..self.cursor.request(&self.options, read)
        };
        let call = Call::read("scan", &self.cursor.namespace, Some(timeout));
        let (client, namespace, sent_options) =
            (&self.client, &self.cursor.namespace, &self.sent_options);
        let single_snapshot = self.single_snapshot;
        let opened = self
            .client
            .run(call, |node, deadline, _| {
                let mut request = request.clone();
                let seen = self.client.cache().seen_epoch(&request.namespace);
                let read = request.read.get_or_insert_default();
                read.seen_epoch = read.seen_epoch.max(seen);
                let mut request = with_deadline(request, deadline);
                if single_snapshot {
                    request.metadata_mut().insert(SINGLE_SNAPSHOT_HEADER, 1.into());
                }
                async move {
                    let mut stream = node
                        .unary(deadline, async |channel| {
                            KvClient::new(channel)
                                .max_decoding_message_size(MAX_ANSWER_BYTES)
                                .scan(request)
                                .await
                        })
                        .await?;
                    // The attempt includes the first non-empty page, because a store may fail only then, and empty
                    // pages only show progress. If all pages are empty, the last one is the result.
                    let mut first = page(&node, &mut stream, deadline).await?;
                    while first.as_ref().is_some_and(|page| page.entries.is_empty())
                        && let Some(next) = page(&node, &mut stream, deadline).await?
                    {
                        // The session must also record the deletions that a skipped page saw.
                        let skipped_receipt = first.replace(next).and_then(|page| page.receipt);
                        client.record_read_receipt(
                            namespace,
                            skipped_receipt.as_ref(),
                            sent_options,
                        );
                    }
                    Ok(((node, stream), first))
                }
            })
            .await;
        let (stream, first) =
            self.client.handle_session_lost(&self.cursor.namespace, &self.sent_options, opened)?;
        self.stream = Some(stream);
        Ok(self.record_page(first))
    }

    /// Records the page's receipt and versions, and advances the cursor.
    fn record_page(&mut self, page: Option<kv::ScanResponse>) -> Option<kv::ScanResponse> {
        if let Some(page) = &page {
            self.client.record_read_receipt(
                &self.cursor.namespace,
                page.receipt.as_ref(),
                &self.sent_options,
            );
            let mode = page.receipt.as_ref().and_then(|it| convert::mode(it.mode));
            self.has_strong_pages |= mode != Some(Mode::Eventual);
            let newest_version = page.entries.iter().map(|entry| entry.version).max();
            self.client.record_version(&self.cursor.namespace, newest_version.unwrap_or(0));
            self.cursor.advance(&page.entries, self.options.reverse);
            self.done = self.cursor.is_empty();
        }
        page
    }
}

async fn page(
    node: &Node,
    stream: &mut Streaming<kv::ScanResponse>,
    deadline: Instant,
) -> Result<Option<kv::ScanResponse>, Failure> {
    match timeout_at(deadline, stream.message()).await {
        Ok(Ok(page)) => Ok(page),
        Ok(Err(status)) => Err(Failure::from_status(node.address(), &status)),
        Err(_) => Err(Failure::deadline(node.address(), true)),
    }
}

/// The part of the range that has not been returned yet.
#[derive(Debug, PartialEq, Eq)]
struct Cursor {
    namespace: String,
    start: Bytes,
    end: Bytes,
    /// The number of entries left to return, or `None` for no limit.
    limit: Option<u32>,
    /// Set when a reverse scan reaches the empty key. It must not resume then, because an empty `end` means unbounded.
    exhausted: bool,
}

impl Cursor {
    fn new(namespace: &str, options: &ScanOptions) -> Cursor {
        let (start, end) = if options.prefix.is_empty() {
            (options.start.clone(), options.end.clone())
        } else {
            // If the prefix has no upper bound, every key from the prefix on matches it.
            let end = prefix_end(&options.prefix).unwrap_or_default();
            (options.prefix.clone(), end)
        };
        let limit = (options.limit > 0).then_some(options.limit);
        Cursor { namespace: namespace.to_owned(), start, end, limit, exhausted: false }
    }

    fn request(&self, options: &ScanOptions, read: kv::ReadOptions) -> kv::ScanRequest {
        kv::ScanRequest {
            namespace: self.namespace.clone(),
            start: self.start.clone(),
            end: self.end.clone(),
            prefix: Bytes::new(),
            limit: self.limit.unwrap_or(0),
            reverse: options.reverse,
            keys_only: options.keys_only,
            read: Some(read),
            knows_types: false,
        }
    }

    fn advance(&mut self, entries: &[kv::KeyValue], reverse: bool) {
        let Some(last) = entries.last() else { return };
        if reverse {
            // `end` is exclusive. No key sorts before the empty key.
            self.end = last.key.clone();
            self.exhausted = last.key.is_empty();
        } else {
            self.start = successor(&last.key);
        }
        if let Some(limit) = &mut self.limit {
            *limit = limit.saturating_sub(u32::try_from(entries.len()).unwrap_or(u32::MAX));
        }
    }

    fn is_empty(&self) -> bool {
        self.exhausted || self.limit == Some(0)
    }
}

/// The first key after `key`.
fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(keys: &[&'static str]) -> Vec<kv::KeyValue> {
        keys.iter()
            .map(|key| kv::KeyValue {
                key: Bytes::from_static(key.as_bytes()),
                ..Default::default()
            })
            .collect()
    }

    #[test]
    fn scan_resumes_strictly_after_the_last_key() {
        let options =
            ScanOptions { prefix: Bytes::from_static(b"k"), limit: 5, ..ScanOptions::default() };
        let mut cursor = Cursor::new("n", &options);
        cursor.advance(&entries(&["k1", "k2"]), false);
        let request = cursor.request(&options, kv::ReadOptions::default());
        assert_eq!(
            (&request.start[..], &request.end[..], request.limit),
            (&b"k2\0"[..], &b"l"[..], 3)
        );
        cursor.advance(&entries(&["k3", "k4", "k5"]), false);
        assert!(cursor.is_empty());

        let backward = ScanOptions { reverse: true, ..ScanOptions::default() };
        let mut cursor = Cursor::new("n", &backward);
        cursor.advance(&entries(&["z", "y"]), true);
        assert_eq!(cursor.request(&backward, kv::ReadOptions::default()).end, &b"y"[..]);
        assert!(!cursor.is_empty());
        cursor.advance(&entries(&["a", ""]), true);
        assert!(cursor.is_empty(), "an empty end would begin the scan anew");
    }
}
