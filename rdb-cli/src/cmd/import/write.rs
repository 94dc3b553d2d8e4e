//! Writes one record to the cluster.

use super::collections;
use crate::records::Record;
use rdb_client::{Client, ClientError, Outcome, PutOptions, WriteOptions};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Writes a record. A collection's record may take several requests.
pub(super) async fn write(
    client: &Client,
    namespace: &str,
    record: Record,
    max_request_bytes: u64,
) -> Result<(), ClientError> {
    if record.part.is_none() {
        let put = || {
            let ttl = ttl_of(&record).map(|ttl| ttl.max(Duration::from_millis(1)));
            let options = PutOptions { ttl, ..PutOptions::default() };
            client.put(namespace, record.key.clone(), record.value.clone(), options)
        };
        return within_rate(true, put).await.map(drop);
    }
    for request in collections::requests(record, max_request_bytes) {
        within_rate(false, || {
            client.load_collection(namespace, request.clone(), WriteOptions::default())
        })
        .await?;
    }
    Ok(())
}

/// Repeats a write while the namespace's rate limit rejects it.
async fn within_rate<T, F: Future<Output = Result<T, ClientError>>>(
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
pub(super) fn ttl_of(record: &Record) -> Option<Duration> {
    (record.expires_at_ms > 0)
        .then(|| Duration::from_millis(record.expires_at_ms.saturating_sub(now_ms())))
}

/// This machine's Unix time.
#[expect(clippy::disallowed_methods, reason = "a command reads this machine's clock")]
pub(super) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
