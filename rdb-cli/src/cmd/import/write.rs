//! Writes one record to the cluster.

use super::collections;
use crate::records::Record;
use crate::records::now_ms;
use bytes::Bytes;
use rdb_client::{Change, Client, ClientError, Outcome, PutOptions, WriteOptions};
use rdb_proto::collections::LoadRequest;
use rdb_redis_server::elements::UNFINISHED_AT_MS;
use rdb_types::Reason;
use rdb_types::namespace::MAX_TTL_MS;
use std::time::{Duration, Instant};

const MAX_EXPIRY_DRIFT: Duration = Duration::from_millis(1500);

/// Whether a record takes a `Load`, with an absolute expiry time. A put's TTL has a limit.
pub(crate) fn is_loaded(record: &Record) -> bool {
    record.part.is_some() || ttl_of(record) > Some(Duration::from_millis(MAX_TTL_MS.unsigned_abs()))
}

/// Writes a record. A collection's record may take several requests.
///
/// With a `version`, returns false if the key has another, or if a later part finds another client's elements.
pub(crate) async fn write(
    client: &Client,
    namespace: &str,
    record: Record,
    max_request_bytes: u64,
    mut version: Option<u64>,
) -> Result<bool, ClientError> {
    if !is_loaded(&record) {
        // A TTL counts from when the write is applied, so one that was delayed by an election is repeated.
        for _ in 0..3 {
            let began = Instant::now();
            if !replace(client, namespace, &record.key, Some(&record), &mut version).await? {
                return Ok(false);
            }
            if record.expires_at_ms == 0 || began.elapsed() < MAX_EXPIRY_DRIFT {
                break;
            }
        }
        return Ok(true);
    }
    load(client, namespace, record, max_request_bytes, version, false).await
}

/// Like [`write()`], with `Load`. In an eventual namespace, only a request without an id checks its condition as it is applied.
pub(crate) async fn load(
    client: &Client,
    namespace: &str,
    record: Record,
    max_request_bytes: u64,
    version: Option<u64>,
    no_request_id: bool,
) -> Result<bool, ClientError> {
    send(
        client,
        namespace,
        collections::requests(record, max_request_bytes),
        version,
        no_request_id,
    )
    .await
}

async fn send(
    client: &Client,
    namespace: &str,
    requests: Vec<LoadRequest>,
    version: Option<u64>,
    no_request_id: bool,
) -> Result<bool, ClientError> {
    for mut request in requests {
        request.expected_version = version.filter(|_| request.replace);
        request.only_extends = version.is_some() && !request.replace;
        let load = || {
            client.load_collection(
                namespace,
                request.clone(),
                WriteOptions::default().with_no_request_id(no_request_id),
            )
        };
        if !within_rate(false, load).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Like [`load`], without a default TTL. Until its last request, a collection is marked as unfinished.
pub(crate) async fn create(
    client: &Client,
    namespace: &str,
    record: Record,
    max_request_bytes: u64,
    (version, is_eventual): (u64, bool),
) -> Result<bool, ClientError> {
    let (has_more, mut requests) =
        (record.has_more(), collections::requests(record, max_request_bytes));
    let unfinished = requests.len() - usize::from(!has_more);
    requests[..unfinished].iter_mut().for_each(|it| it.expires_at_ms = UNFINISHED_AT_MS);
    requests.iter_mut().for_each(|it| it.persists = true);
    let may_follow_entries = requests.iter().any(|it| it.r#type == "stream" && !it.replace);
    match send(client, namespace, requests, Some(version), is_eventual).await {
        // Another client has added a later entry.
        Err(error) if may_follow_entries && error.code == tonic::Code::InvalidArgument => Ok(false),
        sent => sent,
    }
}

/// Puts a string, or deletes a key. Checks and updates the `version`, which fails in an eventual namespace.
pub(crate) async fn replace(
    client: &Client,
    namespace: &str,
    key: &Bytes,
    string: Option<&Record>,
    version: &mut Option<u64>,
) -> Result<bool, ClientError> {
    let options = || {
        PutOptions::default()
            .with_ttl(string.and_then(ttl_of).map(|ttl| ttl.max(Duration::from_millis(1))))
    };
    if let Some(expected) = version.take() {
        let change = || string.map_or(Change::Delete, |it| Change::Put(it.value.clone()));
        let swap =
            || client.compare_and_swap(namespace, key.clone(), expected, change(), options());
        return match within_rate(false, swap).await {
            Err(error) if error.reason == Some(Reason::WrongMode) => Ok(false),
            swapped => swapped.inspect(|it| *version = Some(it.new_version)).map(|it| it.success),
        };
    }
    match string {
        Some(it) => {
            within_rate(true, || client.put(namespace, key.clone(), it.value.clone(), options()))
                .await
                .map(|_| true)
        }
        None => {
            within_rate(true, || client.delete(namespace, key.clone(), WriteOptions::default()))
                .await
                .map(|_| true)
        }
    }
}

/// Repeats a write while the namespace's rate limit rejects it.
pub(crate) async fn within_rate<T, F: Future<Output = Result<T, ClientError>>>(
    is_idempotent: bool,
    write: impl Fn() -> F,
) -> Result<T, ClientError> {
    loop {
        match write().await {
            // Each call has a new request id.
            Err(error)
                if error.is_rate_limited()
                    && (is_idempotent || error.outcome != Outcome::Unknown) =>
            {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            written => return written,
        }
    }
}

/// The time until the record expires, which is zero if it has. `None` if it never does.
pub(crate) fn ttl_of(record: &Record) -> Option<Duration> {
    (record.expires_at_ms > 0)
        .then(|| Duration::from_millis(record.expires_at_ms.saturating_sub(now_ms())))
}
