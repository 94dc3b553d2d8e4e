//! Polling that fails the test on timeout.

use std::time::Duration;

/// Asks until the answer is `Ok`; panics with `what` and the last reason once `limit` has passed.
pub(crate) async fn eventually<T>(
    limit: Duration,
    what: &str,
    probe: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    match rdb_testkit::wait::eventually(limit, what, probe).await {
        Ok(found) => found,
        Err(error) => panic!("{error}"),
    }
}
