//! The single-key operations of [`Client`].
//!
//! This module builds requests and decodes responses. The retry loop is in `call`.

use crate::batch::{MAX_ANSWER_BYTES, encoded_bytes};
use crate::call::{AttemptParams, Call};
use crate::client::{Client, with_deadline};
use crate::error::ClientError;
use crate::failure::Failure;
use crate::node::Node;
use crate::options::{Change, PutOptions, ReadOptions, WriteOptions};
use crate::retry::Idempotency;
use crate::session::Scope;
use bytes::Bytes;
use futures::future::BoxFuture;
use rdb_proto::kv::{
    self, batch_request::Op, batch_response::Result as Answer, kv_client::KvClient,
};
use rdb_types::SessionToken;
use rdb_types::request_id::STORE_TIME_MS;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use uuid::{NoContext, Timestamp, Uuid};

impl Client {
    /// Reads a key. A missing key is not an error: `found` is false.
    pub async fn get(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        read: ReadOptions,
    ) -> Result<kv::GetResponse, ClientError> {
        let key = key.into();
        let mut options = self.read_options_with_session(namespace, &read, Scope::Key(&key));
        loop {
            let request = kv::GetRequest {
                namespace: namespace.to_owned(),
                key: key.clone(),
                read: Some(options.clone()),
            };
            let call = Call::read("get", namespace, read.timeout);
            let answer = self.operation(call, Op::Get(request), |answer| match answer {
                Answer::Get(response) => Some(response),
                _ => None,
            });
            let answer = answer.await;
            let answer = self.handle_session_lost(namespace, &options, answer)?;
            // Only the response reveals the key's region. The session may have seen more of that region than the
            // response reflects.
            let region =
                answer.receipt.as_ref().map_or(Scope::Key(&key), |it| Scope::Region(it.region_id));
            let required_options = self.read_options_with_session(namespace, &read, region);
            if self.satisfies_session(answer.receipt.as_ref(), &options, &required_options) {
                self.record_read_receipt(namespace, answer.receipt.as_ref(), &options);
                self.record_version(namespace, answer.version);
                return Ok(answer);
            }
            options = required_options;
        }
    }

    /// Whether the read was served with the session's token for its region.
    fn satisfies_session(
        &self,
        receipt: Option<&kv::Receipt>,
        sent_options: &kv::ReadOptions,
        required_options: &kv::ReadOptions,
    ) -> bool {
        let region = |token: &[u8]| SessionToken::decode(token).map(|token| token.region().0);
        // Any token for the responding region is enough.
        required_options.session.is_empty()
            || required_options.session == sent_options.session
            || receipt
                .is_none_or(|receipt| region(&sent_options.session) == Some(receipt.region_id))
    }

    /// Writes a key.
    pub async fn put(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<kv::PutResponse, ClientError> {
        let call = self.identified("put", namespace, options.write_options());
        let request = kv::PutRequest {
            namespace: namespace.to_owned(),
            key: key.into(),
            value: value.into(),
            ttl_ms: ttl_ms("put", options.ttl)?,
            after_version: self.newest_version(namespace),
            // Each attempt fills in the latest known epoch.
            ..Default::default()
        };
        let answer = self.operation(call, Op::Put(request), |answer| match answer {
            Answer::Put(response) => Some(response),
            _ => None,
        });
        let answer = answer.await?;
        self.record_write_receipt(namespace, answer.receipt.as_ref());
        self.record_version(namespace, answer.version);
        Ok(answer)
    }

    /// Deletes a key. A missing key is not an error: `existed` is false.
    pub async fn delete(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        options: WriteOptions,
    ) -> Result<kv::DeleteResponse, ClientError> {
        let call = self.identified("delete", namespace, options);
        let request = kv::DeleteRequest {
            namespace: namespace.to_owned(),
            key: key.into(),
            after_version: self.newest_version(namespace),
            // Each attempt fills in the latest known epoch.
            ..Default::default()
        };
        let answer = self.operation(call, Op::Delete(request), |answer| match answer {
            Answer::Delete(response) => Some(response),
            _ => None,
        });
        let answer = answer.await?;
        self.record_write_receipt(namespace, answer.receipt.as_ref());
        self.record_version(namespace, answer.version);
        Ok(answer)
    }

    /// Changes a key only if its version is `expected_version`, where 0 means that it must not
    /// exist. A mismatch is not an error: `success` is false.
    pub async fn compare_and_swap(
        &self,
        namespace: &str,
        key: impl Into<Bytes>,
        expected_version: u64,
        change: Change,
        options: PutOptions,
    ) -> Result<kv::CompareAndSwapResponse, ClientError> {
        let call = self.identified("compare-and-swap", namespace, options.write_options());
        let request = kv::CompareAndSwapRequest {
            namespace: namespace.to_owned(),
            key: key.into(),
            expected_version,
            change: Some(match change {
                Change::Put(value) => kv::compare_and_swap_request::Change::Value(value),
                Change::Delete => kv::compare_and_swap_request::Change::Delete(true),
            }),
            ttl_ms: ttl_ms("compare-and-swap", options.ttl)?,
            // Each attempt fills in the latest known epoch.
            ..Default::default()
        };
        let answer = self.operation(call, Op::CompareAndSwap(request), |answer| match answer {
            Answer::CompareAndSwap(response) => Some(response),
            _ => None,
        });
        let answer = answer.await?;
        self.record_write_receipt(namespace, answer.receipt.as_ref());
        Ok(answer)
    }

    /// Describes a write with the caller's request id, a generated one, or none if the options say so.
    pub(crate) fn identified<'a>(
        &self,
        operation: &'static str,
        namespace: &'a str,
        options: WriteOptions,
    ) -> Call<'a> {
        let given = options.request_id.filter(|id| !id.is_empty());
        let may_be_repeat = given.is_some() && !options.request_id_is_new;
        let offset_ms = self.id_offset_ms().load(Ordering::Relaxed);
        let request_id =
            (!options.no_request_id).then(|| given.unwrap_or_else(|| fresh_id(offset_ms, false)));
        Call {
            idempotency: match request_id {
                Some(_) => Idempotency::Identified,
                None => Idempotency::Anonymous,
            },
            request_id,
            may_be_repeat,
            timeout: options.timeout,
            ..Call::anonymous(operation, namespace)
        }
    }

    async fn operation<T: Send>(
        &self,
        call: Call<'_>,
        op: Op,
        extract_response: fn(Answer) -> Option<T>,
    ) -> Result<T, ClientError> {
        let (Op::Get(kv::GetRequest { key, .. })
        | Op::Put(kv::PutRequest { key, .. })
        | Op::Delete(kv::DeleteRequest { key, .. })
        | Op::CompareAndSwap(kv::CompareAndSwapRequest { key, .. })) = &op;
        let shard = self.cache().shard_of(call.namespace, key);
        let call = Call { expects_prompt_response: true, shard, ..call };
        self.with_usable_id(call, |call| {
            let mut op = op.clone();
            set_request_id(&mut op, &call.request_id.clone().unwrap_or_default());
            async move { self.run_operation(call, &op, extract_response).await }
        })
        .await
    }

    /// Makes a call, and retries it with an id of the store's time if the store rejects the time of its new id.
    pub(crate) async fn with_usable_id<'a, T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        mut call: Call<'a>,
        make: impl Fn(Call<'a>) -> F,
    ) -> Result<T, ClientError> {
        let began = Instant::now();
        let answer = make(call.clone()).await;
        let (Err(error), Some(id)) = (&answer, &call.request_id) else {
            return answer;
        };
        let store_ms = error.metadata.get(STORE_TIME_MS).and_then(|ms| ms.parse::<i64>().ok());
        // After a single attempt, the write is known not to be applied.
        let Some(store_ms) = store_ms.filter(|_| !call.may_be_repeat && error.attempts == 1) else {
            return answer;
        };
        // The store may reject all ids through its current millisecond.
        let offset_ms = store_ms.saturating_add(1) - unix_ms();
        self.id_offset_ms().store(offset_ms, Ordering::Relaxed);
        call.request_id = Some(fresh_id(offset_ms, id.len() != 16));
        let timeout = call.timeout.unwrap_or(self.options().request_timeout);
        call.timeout = Some(timeout.saturating_sub(began.elapsed()));
        make(call).await
    }

    /// Runs an operation through the retry loop, batched if possible.
    async fn run_operation<T: Send>(
        &self,
        call: Call<'_>,
        op: &Op,
        extract_response: fn(Answer) -> Option<T>,
    ) -> Result<T, ClientError> {
        let options = self.options();
        let encoded_bytes = encoded_bytes(op);
        let namespace = call.namespace;
        // Also set when a message is rejected as too large, because this operation may be the cause.
        let send_unbatched = &AtomicBool::new(!options.batch);
        self.run(call, |node, deadline, params| {
            let mut op = op.clone();
            self.set_epoch(namespace, &mut op, params);
            // An operation too large for a batch is sent alone, so that its rejection affects no other.
            let batched = !send_unbatched.load(Ordering::Relaxed)
                && encoded_bytes <= node.max_batch_bytes(options);
            let waits = self.may_wait_for_others(namespace, &op);
            async move {
                // Only the epoch of a strong period keeps an eventual namespace from applying this a second time.
                if params.is_blind_retry && matches!(op, Op::CompareAndSwap(_)) {
                    Box::pin(self.learn_mode_from(&node, namespace, deadline)).await?;
                    self.set_epoch(namespace, &mut op, params);
                    if self.cache().may_be_eventual_in(namespace, params.shard) {
                        return Err(Failure::unsafe_retry(node.address()));
                    }
                }
                let answer = if batched {
                    let session = node.session(options, waits, deadline).await?;
                    session.call(op, deadline).await.inspect_err(|failure| {
                        send_unbatched.fetch_or(failure.oversized.is_some(), Ordering::Relaxed);
                    })?
                } else {
                    unary(&node, op, deadline).await?
                };
                extract_response(answer).ok_or_else(|| {
                    Failure::bad_response(node.address(), "with the wrong response type")
                })
            }
        })
        .await
    }

    /// Whether the store may have to wait for its peers before it responds.
    fn may_wait_for_others(&self, namespace: &str, op: &Op) -> bool {
        let is_stale = |read: &kv::ReadOptions| read.consistency == kv::Consistency::Stale as i32;
        match op {
            Op::Get(get) if get.read.as_ref().is_some_and(is_stale) => false,
            _ => !self.cache().is_eventual(namespace),
        }
    }

    /// Fills in the latest known epoch of the namespace.
    fn set_epoch(&self, namespace: &str, op: &mut Op, params: AttemptParams) {
        let cache = self.cache();
        let seen = match op {
            Op::Get(get) => &mut get.read.get_or_insert_default().seen_epoch,
            Op::Put(put) => {
                put.only_epoch = params.only_epoch;
                &mut put.seen_epoch
            }
            Op::Delete(delete) => {
                delete.only_epoch = params.only_epoch;
                &mut delete.seen_epoch
            }
            Op::CompareAndSwap(swap) => {
                swap.seen_epoch = self.seen_epoch_of_atomic(namespace, params);
                return;
            }
        };
        *seen = cache.seen_epoch(namespace).max(*seen);
    }
}

fn unix_ms() -> i64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |it| it.as_millis() as i64)
}

/// Generates a UUIDv7, as raw bytes or as text.
fn fresh_id(offset_ms: i64, as_text: bool) -> Bytes {
    let ms = unix_ms().saturating_add(offset_ms).unsigned_abs();
    let id =
        Uuid::new_v7(Timestamp::from_unix(NoContext, ms / 1000, (ms % 1000) as u32 * 1_000_000));
    match as_text {
        true => id.to_string().into(),
        false => Bytes::copy_from_slice(id.as_bytes()),
    }
}

/// Sets the request id of a write.
fn set_request_id(op: &mut Op, id: &Bytes) {
    match op {
        Op::Get(_) => {}
        Op::Put(put) => put.request_id = id.clone(),
        Op::Delete(delete) => delete.request_id = id.clone(),
        Op::CompareAndSwap(swap) => swap.request_id = id.clone(),
    }
}

/// Converts a TTL to milliseconds. Less than a millisecond rounds up to 1.
fn ttl_ms(operation: &'static str, ttl: Option<Duration>) -> Result<i64, ClientError> {
    let Some(ttl) = ttl else { return Ok(0) };
    if ttl.is_zero() {
        return Err(ClientError::usage(
            operation,
            "the time to live must be more than 0; omit it, or delete the key",
        ));
    }
    i64::try_from(ttl.as_millis().max(1)).map_err(|_| {
        ClientError::usage(operation, format!("a time to live of {ttl:?} is too long"))
    })
}

/// Sends an operation as a unary call. See [`crate::call`] for why the future is boxed.
fn unary(node: &Arc<Node>, op: Op, deadline: Instant) -> BoxFuture<'_, Result<Answer, Failure>> {
    let answer = node.unary(deadline, async move |channel| {
        let mut client = KvClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
        Ok(match op {
            Op::Get(request) => {
                client.get(with_deadline(request, deadline)).await?.map(Answer::Get)
            }
            Op::Put(request) => {
                client.put(with_deadline(request, deadline)).await?.map(Answer::Put)
            }
            Op::Delete(request) => {
                client.delete(with_deadline(request, deadline)).await?.map(Answer::Delete)
            }
            Op::CompareAndSwap(request) => client
                .compare_and_swap(with_deadline(request, deadline))
                .await?
                .map(Answer::CompareAndSwap),
        })
    });
    Box::pin(answer)
}
