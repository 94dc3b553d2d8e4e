//! Builds calls to a store's service, and encodes numbers as keys and values.

use crate::client::CALL_TIMEOUT;
use crate::client_network::Operation;
use crate::invariants::{Findings, in_time};
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use rdb_proto::kv;
use rdb_server::api::{Caller, RequestContext};
use tokio::time::Instant;

/// Returns the key with this number. Even and odd numbers get different prefixes, so they are in different regions if the
/// namespace is split.
pub(crate) fn key(number: u64) -> Bytes {
    let prefix = if number.is_multiple_of(2) { 'b' } else { 'y' };
    format!("{prefix}{number}").into()
}

pub(crate) fn number(value: u64) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

pub(crate) fn number_of(value: &[u8]) -> u64 {
    value.try_into().map_or(u64::MAX, u64::from_be_bytes)
}

pub(crate) fn value_of(answer: &kv::GetResponse) -> Option<u64> {
    answer.found.then(|| number_of(&answer.value))
}

pub(crate) fn scan_of(namespace: &str) -> kv::ScanRequest {
    kv::ScanRequest { namespace: namespace.to_owned(), ..Default::default() }
}

pub(crate) fn context() -> RequestContext {
    RequestContext::new(Caller::Local, None)
}

pub(crate) fn get(message: kv::GetRequest) -> Operation<kv::GetResponse> {
    Box::new(move |api| async move { api.keys.get(&context(), message).await }.boxed())
}

pub(crate) fn put(message: kv::PutRequest) -> Operation<kv::PutResponse> {
    Box::new(move |api| async move { api.keys.put(&context(), message).await }.boxed())
}

pub(crate) fn delete(message: kv::DeleteRequest) -> Operation<kv::DeleteResponse> {
    Box::new(move |api| async move { api.keys.delete(&context(), message).await }.boxed())
}

pub(crate) fn swap(message: kv::CompareAndSwapRequest) -> Operation<kv::CompareAndSwapResponse> {
    Box::new(move |api| async move { api.keys.compare_and_swap(&context(), message).await }.boxed())
}

pub(crate) fn scan(message: kv::ScanRequest) -> Operation<Vec<kv::ScanResponse>> {
    timed_scan(message, Findings::default())
}

/// Checks that each page arrives in time. A scan as a whole has no timeout.
pub(crate) fn timed_scan(
    message: kv::ScanRequest,
    findings: Findings,
) -> Operation<Vec<kv::ScanResponse>> {
    Box::new(move |api| {
        async move {
            let mut since = Instant::now();
            let mut check = || {
                let took = std::mem::replace(&mut since, Instant::now()).elapsed();
                let verdict = in_time::check(
                    "a page",
                    CALL_TIMEOUT.as_millis() as u64,
                    took.as_millis() as u64,
                );
                findings.check(in_time::NAME, verdict);
            };
            let mut pages =
                api.keys.scan(&context(), message, None).await.inspect_err(|_| check())?;
            let mut read = Vec::new();
            while let Some(page) = pages.next().await {
                check();
                read.push(page?);
            }
            Ok(read)
        }
        .boxed()
    })
}

pub(crate) fn txn(message: kv::TxnRequest) -> Operation<kv::TxnResponse> {
    Box::new(move |api| async move { api.keys.txn(&context(), message).await }.boxed())
}
