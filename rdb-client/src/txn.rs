//! Transactions, and the helpers built on them.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::{Call, LONGEST_TIMEOUT, random_fraction};
use crate::client::{Client, with_deadline};
use crate::error::{ClientError, Stage};
use crate::options::{ReadOptions, ScanOptions, WriteOptions};
use crate::session::Scope;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rdb_proto::kv::kv_client::KvClient;
use rdb_proto::kv::{self, Compare, KeyValue, TxnOp, TxnRequest, TxnResponse};
use rdb_types::{Mode, Reason};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Code;

/// The pause after a conflict is random, up to this much for each conflict so far.
const BACKOFF_STEP: Duration = Duration::from_millis(2);
const RATE_PAUSE: Duration = Duration::from_secs(1);
const DELETES_PER_TXN: u32 = 5000;
const CONCURRENT_DELETES: usize = 256;

impl Client {
    /// Runs a transaction. A compare that does not hold is not an error: `succeeded` is false.
    /// The arguments replace the request's namespace and request id.
    ///
    /// An eventual namespace needs [local atomics](crate::PolicyChange::atomics). The transaction is then atomic on the store that
    /// receives it, and is retried only there.
    ///
    /// ```no_run
    /// # async fn example(client: rdb_client::Client) -> Result<(), rdb_client::ClientError> {
    /// use rdb_client::{Compare, TxnOp, TxnRequest};
    /// let claim = TxnRequest::when([Compare::exists("seat/7", false)], [TxnOp::put("seat/7", "ada", None), TxnOp::increment("sold", 1)]);
    /// let response = client.txn("default", claim.or_else([TxnOp::get("seat/7")]), Default::default()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn txn(
        &self,
        namespace: &str,
        request: TxnRequest,
        options: WriteOptions,
    ) -> Result<TxnResponse, ClientError> {
        let call = match request.ops().any(|op| op.writes()) {
            true => self.identified("transaction", namespace, options),
            false => Call::read("transaction", namespace, options.timeout),
        };
        let (key, _) = request.bounds();
        let call = Call { shard: self.cache().shard_of(namespace, &key), ..call };
        let read = match call.idempotency.is_write() {
            true => kv::ReadOptions::default(),
            false => {
                self.read_options_with_session(namespace, &ReadOptions::default(), Scope::Key(&key))
            }
        };
        let request = &TxnRequest {
            namespace: namespace.to_owned(),
            after_version: self.newest_version(namespace),
            session: read.session.clone(),
            ..request
        };
        let response =
            self.with_usable_id(Call { expects_prompt_response: true, ..call }, |call| {
                let request_id = call.request_id.clone().unwrap_or_default();
                self.run(call, move |node, deadline, params| {
                    let seen_epoch = self.seen_epoch_of_atomic(namespace, params);
                    // With an epoch of the strong period, an eventual namespace answers `MODE_CHANGED` instead.
                    let is_unguarded = params.is_blind_retry
                        && (seen_epoch == 0 || self.cache().mode(namespace) != Some(Mode::Strong));
                    let request = TxnRequest {
                        request_id: request_id.clone(),
                        seen_epoch,
                        only_strong: request.only_strong || is_unguarded && !request_id.is_empty(),
                        ..request.clone()
                    };
                    async move {
                        node.unary(deadline, async move |channel| {
                            let mut client =
                                KvClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
                            client.txn(with_deadline(request, deadline)).await
                        })
                        .await
                    }
                })
            });
        let response = self.handle_session_lost(namespace, &read, response.await)?;
        self.record_read_receipt(namespace, response.receipt.as_ref(), &read);
        for entry in response.results.iter().flat_map(|result| &result.entries) {
            self.record_version(namespace, entry.version);
        }
        self.record_version(namespace, response.version);
        Ok(response)
    }

    /// Adds to a decimal integer and returns the sum. A missing key counts as 0. In an eventual namespace with local
    /// atomics, increments on different stores merge by addition.
    pub async fn increment(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        by: i64,
        options: WriteOptions,
    ) -> Result<i64, ClientError> {
        let response =
            self.txn(namespace, TxnRequest::of([TxnOp::increment(key, by)]), options).await?;
        Ok(response.results.first().map_or(0, |result| result.value))
    }

    /// Reads `keys`, passes their entries to `modify`, and runs the operations that it returns if no key has changed
    /// meanwhile. Otherwise it starts over, so `modify` may be called several times. It gets `None` for a missing key.
    ///
    /// ```no_run
    /// # async fn example(client: rdb_client::Client) -> Result<(), rdb_client::ClientError> {
    /// use rdb_client::TxnOp;
    /// let rename = client.read_modify_write("default", ["draft"], |found| match &found[0] {
    ///     Some(draft) => vec![TxnOp::put("published", draft.value.clone(), None), TxnOp::delete("draft")],
    ///     None => Vec::new(),
    /// });
    /// rename.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::txn`]. If conflicts last for the client's request timeout, the reason is [`Reason::DeadlineExceeded`].
    pub async fn read_modify_write(
        &self,
        namespace: &str,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
        mut modify: impl FnMut(&[Option<KeyValue>]) -> Vec<TxnOp>,
    ) -> Result<TxnResponse, ClientError> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let deadline = Instant::now() + self.options().request_timeout.min(LONGEST_TIMEOUT);
        let mut conflicts = 0;
        while Instant::now() < deadline {
            let read = TxnRequest::of(keys.iter().cloned().map(TxnOp::get));
            let found: Vec<_> = match self.txn(namespace, read, WriteOptions::default()).await {
                Ok(read) => {
                    read.results.into_iter().map(|mut result| result.entries.pop()).collect()
                }
                Err(error) if error.reason == Some(Reason::NamespaceNotFound) => {
                    vec![None; keys.len()]
                }
                Err(error) => return Err(error),
            };
            let unchanged = keys.iter().zip(&found).map(|(key, entry)| {
                Compare::version(key.clone(), entry.as_ref().map_or(0, |it| it.version))
            });
            let write = TxnRequest::when(unchanged, modify(&found));
            let response = self.txn(namespace, write, WriteOptions::default()).await?;
            if response.succeeded {
                return Ok(response);
            }
            conflicts += 1;
            sleep((BACKOFF_STEP * conflicts.min(50)).mul_f64(random_fraction())).await;
        }
        let text = format!(
            "other clients changed the keys {conflicts} times until the timeout; nothing was applied"
        );
        Err(ClientError {
            stage: Stage::Deadline,
            reason: Some(Reason::DeadlineExceeded),
            code: Code::DeadlineExceeded,
            attempts: conflicts,
            ..ClientError::usage("read-modify-write", text)
        })
    }

    /// Deletes the keys with a prefix, which must not be empty, and returns their number.
    ///
    /// In a strong namespace, each transaction deletes up to 5,000 keys or 64 MiB. In an eventual one, this deletes the keys that one
    /// store sees. It waits out a rate quota. After an error, some keys may be gone.
    pub async fn delete_prefix(
        &self,
        namespace: &str,
        prefix: impl Into<Bytes>,
    ) -> Result<u64, ClientError> {
        let (prefix, mut deleted) = (prefix.into(), 0);
        if prefix.is_empty() {
            return Err(ClientError::usage(
                "delete",
                "the prefix is empty; to delete all keys, delete the namespace",
            ));
        }
        loop {
            let request = TxnRequest {
                only_strong: true,
                ..TxnRequest::of([TxnOp::delete_prefix(prefix.clone(), DELETES_PER_TXN)])
            };
            let result = match self.txn(namespace, request, WriteOptions::default()).await {
                Ok(mut response) => response.results.pop().unwrap_or_default(),
                Err(error) if error.is_rate_limited() => {
                    sleep(RATE_PAUSE).await;
                    continue;
                }
                // The prefix may also span regions.
                Err(error)
                    if matches!(
                        error.reason,
                        Some(Reason::WrongMode | Reason::InvalidArgument)
                    ) =>
                {
                    break;
                }
                Err(error) => return Err(error),
            };
            deleted += result.deleted;
            if !result.more {
                return Ok(deleted);
            }
        }
        // The session orders each delete after the write that the scan saw.
        let session = self.session();
        let range = ScanOptions { prefix, keys_only: true, ..ScanOptions::default() };
        let mut keys = session.scan(namespace, range.clone());
        let first = loop {
            match keys.try_next().await {
                Err(error) if error.is_rate_limited() => sleep(RATE_PAUSE).await,
                Ok(None) => return Ok(deleted),
                first => break first?,
            }
            keys = session.scan(namespace, range.clone());
        };
        let keys = futures::stream::iter(first.map(Ok)).chain(keys);
        let delete = async |key: Bytes| loop {
            match session.delete(namespace, key.clone(), WriteOptions::default()).await {
                Err(error) if error.is_rate_limited() => sleep(RATE_PAUSE).await,
                deleted => return deleted,
            }
        };
        let deletes = keys.map_ok(|entry| delete(entry.key));
        deletes
            .try_buffer_unordered(CONCURRENT_DELETES)
            .try_fold(deleted, async |deleted, _| Ok(deleted + 1))
            .await
    }
}
