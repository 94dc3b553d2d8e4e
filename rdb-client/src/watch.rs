//! Watches that resume after a failure.
//!
//! Invariants: a watch resumes from the token of the last delivered message, so it has no gaps. In
//! a strong namespace it also has no duplicates. All stores are tried before the caller gets
//! `COMPACTED`.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::Call;
use crate::client::Client;
use crate::error::{ClientError, Stage};
use crate::failure::Failure;
use crate::node::Node;
use crate::options::WatchOptions;
use bytes::Bytes;
use futures::Stream;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use rdb_proto::kv::{self, kv_client::KvClient};
use rdb_types::Reason;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Streaming};

/// A store reports progress at least every 2 s. After this long without a message, the watch reconnects.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest delay before an interrupted watch resumes, whatever delay the store requests.
const MAX_RESUME_DELAY: Duration = Duration::from_secs(1);

impl Client {
    /// Streams the changes to a namespace, from now or from the position in `options`. A message
    /// without events reports progress. An error ends the stream.
    ///
    /// The watch resumes without gaps after a store or connection fails, after it falls behind, across
    /// a mode switch, and after its token file is rotated. A strong namespace delivers no duplicates.
    /// An eventual namespace may repeat events after a failover.
    ///
    /// `COMPACTED` means that no store retains all the requested changes. To recover, scan and then
    /// watch from the token in the first page's receipt. Later pages can have newer tokens. In a sharded
    /// namespace, only the last page of an uninterrupted scan has a token for all regions.
    ///
    /// Once established, a watch tries to reconnect until its timeout, regardless of
    /// [`crate::ClientOptions::wait_for_ready`] and [`crate::RetryPolicy::max_attempts`].
    ///
    /// Keep reading the stream or drop it. Unread messages use up the flow-control window that all
    /// calls on the connection share.
    pub fn watch(
        &self,
        namespace: &str,
        options: WatchOptions,
    ) -> impl Stream<Item = Result<kv::WatchResponse, ClientError>> + Send + Unpin + use<> {
        let watch = Watch {
            client: self.clone(),
            timeout: options.timeout,
            cursor: Cursor::new(namespace, options),
            stream: None,
            established: false,
            done: false,
        };
        stream::unfold(
            watch,
            |mut watch| async move { watch.next().await.map(|item| (item, watch)) },
        )
        .boxed()
    }
}

struct Watch {
    client: Client,
    timeout: Option<Duration>,
    cursor: Cursor,
    stream: Option<(Arc<Node>, Streaming<kv::WatchResponse>)>,
    /// Whether the watch has received a message.
    established: bool,
    done: bool,
}

impl Watch {
    async fn next(&mut self) -> Option<Result<kv::WatchResponse, ClientError>> {
        if self.done {
            return None;
        }
        let message = self.read().await;
        match &message {
            Ok(message) => {
                self.established = true;
                self.cursor.advance(message);
            }
            Err(_) => self.done = true,
        }
        Some(message)
    }

    async fn read(&mut self) -> Result<kv::WatchResponse, ClientError> {
        if let Some((node, stream)) = &mut self.stream {
            let failure = match message(node, stream, Instant::now() + PROGRESS_TIMEOUT).await {
                Ok(message) => return Ok(message),
                Err(failure) => failure,
            };
            tracing::debug!(
                endpoint = node.address(),
                error = failure.message,
                "watch interrupted"
            );
            if failure.is_network() || failure.stage == Stage::Deadline {
                node.mark_failed(Instant::now());
            }
            self.stream = None;
            let cache = self.client.cache();
            cache.record_rejection(&self.cursor.namespace, &failure);
            let may_be_rotated = failure.code == Code::Unauthenticated
                && self.client.cluster_pin().token_file().is_some();
            if !is_resumable(&failure) && !may_be_rotated {
                return Err(error_of(failure, 1));
            }
            sleep(failure.retry_after.unwrap_or_default().min(MAX_RESUME_DELAY)).await;
        }
        let (stream, first) = self.open().await?;
        self.stream = Some(stream);
        Ok(first)
    }

    /// Opens a stream at the cursor, on a store that still retains the changes.
    async fn open(
        &self,
    ) -> Result<((Arc<Node>, Streaming<kv::WatchResponse>), kv::WatchResponse), ClientError> {
        let call = Call {
            // An established watch waits for a restarting store instead of failing.
            until_deadline: self.established,
            ..Call::read("watch", &self.cursor.namespace, self.timeout)
        };
        let request = self.cursor.request();
        let compacted = Mutex::new(Compacted::default());
        let opened = self
            .client
            .run(call, |node, deadline, _| {
                let (request, compacted) = (request.clone(), &compacted);
                async move {
                    let opened = open_at(&node, request, deadline).await;
                    opened.map_err(|failure| {
                        let pinned = self.client.is_pinned();
                        let endpoint_count = self.client.endpoints().len();
                        compacted.lock().record(node.address(), failure, pinned, endpoint_count)
                    })
                }
            })
            .await;
        opened.map_err(|error| match compacted.into_inner().last {
            // No reachable store retains the changes.
            Some(failure) => error_of(failure, error.attempts),
            None => error,
        })
    }
}

async fn open_at(
    node: &Arc<Node>,
    request: kv::WatchRequest,
    deadline: Instant,
) -> Result<((Arc<Node>, Streaming<kv::WatchResponse>), kv::WatchResponse), Failure> {
    // No deadline is sent, because the store would end the stream at it.
    let mut stream = node
        .unary(deadline, async |channel| {
            KvClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES).watch(request).await
        })
        .await?;
    // The first message arrives immediately, and is part of the attempt.
    let first = message(node, &mut stream, deadline).await?;
    Ok(((node.clone(), stream), first))
}

async fn message(
    node: &Node,
    stream: &mut Streaming<kv::WatchResponse>,
    deadline: Instant,
) -> Result<kv::WatchResponse, Failure> {
    match timeout_at(deadline, stream.message()).await {
        Ok(Ok(Some(message))) => Ok(message),
        Ok(Ok(None)) => Err(Failure::stream_ended(node.address())),
        Ok(Err(status)) => Err(Failure::from_status(node.address(), &status)),
        Err(_) => Err(Failure::deadline(node.address(), true)),
    }
}

/// Whether the watch resumes after this failure. That includes `COMPACTED`, because another store may still have the
/// changes.
fn is_resumable(failure: &Failure) -> bool {
    failure.is_network()
        || matches!(failure.code, Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded)
        || matches!(failure.reason, Some(Reason::Overloaded | Reason::Compacted))
}

fn error_of(failure: Failure, attempts: u32) -> ClientError {
    ClientError { attempts, ..ClientError::of_stream_failure("watch", failure) }
}

/// The stores that returned `COMPACTED`.
#[derive(Default)]
struct Compacted {
    addresses: BTreeSet<String>,
    last: Option<Failure>,
}

impl Compacted {
    /// Records an attempt's failure, and returns the failure for the retry policy. `COMPACTED` is made retryable until
    /// every store has returned it.
    fn record(
        &mut self,
        address: &str,
        failure: Failure,
        pinned: bool,
        endpoint_count: usize,
    ) -> Failure {
        if failure.reason != Some(Reason::Compacted) {
            return failure;
        }
        self.addresses.insert(address.to_owned());
        self.last = Some(failure.clone());
        if pinned || self.addresses.len() >= endpoint_count {
            return failure;
        }
        Failure { code: Code::Unavailable, reason: Some(Reason::StaleReplica), ..failure }
    }
}

/// The position from which the watch resumes.
#[derive(Debug, PartialEq, Eq)]
struct Cursor {
    namespace: String,
    key: Bytes,
    prefix: Bytes,
    from_revision: u64,
    session: Bytes,
}

impl Cursor {
    fn new(namespace: &str, options: WatchOptions) -> Cursor {
        Cursor {
            namespace: namespace.to_owned(),
            key: options.key,
            prefix: options.prefix,
            from_revision: options.from_revision,
            session: options.session,
        }
    }

    fn request(&self) -> kv::WatchRequest {
        kv::WatchRequest {
            namespace: self.namespace.clone(),
            key: self.key.clone(),
            prefix: self.prefix.clone(),
            from_revision: self.from_revision,
            session: self.session.clone(),
            notices: false,
        }
    }

    fn advance(&mut self, message: &kv::WatchResponse) {
        if !message.session.is_empty() {
            self.session = message.session.clone();
            self.from_revision = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: Code, reason: &str) -> Failure {
        Failure::from_wire(kv::Failure {
            code: code as i32,
            reason: reason.into(),
            ..Default::default()
        })
    }

    #[test]
    fn watch_resumes_from_the_last_token() {
        let options = WatchOptions {
            key: Bytes::from_static(b"k"),
            from_revision: 7,
            ..WatchOptions::default()
        };
        let mut cursor = Cursor::new("n", options);
        assert_eq!(cursor.request().from_revision, 7);
        for token in ["one", "two"] {
            cursor.advance(&kv::WatchResponse { session: token.into(), ..Default::default() });
            let request = cursor.request();
            assert_eq!((request.from_revision, &request.session[..]), (0, token.as_bytes()));
            assert_eq!(&request.key[..], b"k");
        }
    }

    #[test]
    fn only_transient_failures_are_resumable() {
        for (code, reason) in [
            (Code::Unavailable, "MODE_CHANGED"),
            (Code::Unavailable, "NOT_READY"),
            (Code::ResourceExhausted, "OVERLOADED"),
            (Code::OutOfRange, "COMPACTED"),
        ] {
            assert!(is_resumable(&refused(code, reason)), "{reason}");
        }
        for (code, reason) in [
            (Code::InvalidArgument, "INVALID_ARGUMENT"),
            (Code::NotFound, "NAMESPACE_NOT_FOUND"),
            (Code::FailedPrecondition, "WRONG_MODE"),
        ] {
            assert!(!is_resumable(&refused(code, reason)), "{reason}");
        }
        assert!(is_resumable(&Failure::stream_ended("a:1")));
        assert!(is_resumable(&Failure::deadline("a:1", true)));
    }

    #[test]
    fn compacted_is_final_only_after_all_stores_return_it() {
        let compacted_error = || refused(Code::OutOfRange, "COMPACTED");
        let mut compacted = Compacted::default();
        for address in ["a:1", "b:1", "a:1"] {
            let next = compacted.record(address, compacted_error(), false, 3);
            assert_eq!(next.reason, Some(Reason::StaleReplica));
        }
        let last = compacted.record("c:1", compacted_error(), false, 3);
        assert_eq!(last.reason, Some(Reason::Compacted));
        let pinned = Compacted::default().record("a:1", compacted_error(), true, 3);
        assert_eq!(pinned.reason, Some(Reason::Compacted));
    }
}
