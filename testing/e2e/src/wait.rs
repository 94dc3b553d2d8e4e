//! Polling that fails the test on timeout.

use std::time::Duration;

/// Polls `probe` until it returns `Ok`. Panics with `what` and the last error after `limit`.
pub async fn eventually<T>(
    limit: Duration,
    what: &str,
    probe: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    match rdb_testkit::wait::eventually(limit, what, probe).await {
        Ok(found) => found,
        Err(error) => panic!("{error}"),
    }
}
