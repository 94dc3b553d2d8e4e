//! Writes one record to the cluster.

use super::collections;
use crate::records::Record;
use rdb_client::{Client, ClientError, Outcome, PutOptions, WriteOptions};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const MAX_EXPIRY_DRIFT: Duration = Duration::from_millis(1500);

/// Writes a record. A collection's record may take several requests.
pub(crate) async fn write(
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
        // A TTL counts from when the write is applied, so one that was delayed by an election is repeated.
        for _ in 0..3 {
            let began = Instant::now();
            within_rate(true, put).await?;
            if record.expires_at_ms == 0 || began.elapsed() < MAX_EXPIRY_DRIFT {
                break;
            }
        }
        return Ok(());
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

/// This machine's Unix time.
#[expect(clippy::disallowed_methods, reason = "a command reads this machine's clock")]
pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
