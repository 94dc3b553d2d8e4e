//! Polling that fails the test on timeout.

use std::time::Duration;
use tokio::time::{Instant, sleep};

const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// Polls `probe` until it returns `Ok`. Panics with `what` and the last error after `limit`.
///
/// The pause grows to a tenth of the time waited, because probes take CPU time from the stores.
pub async fn eventually<T>(
    limit: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let started = Instant::now();
    loop {
        match probe().await {
            Ok(found) => return found,
            Err(why) => {
                assert!(started.elapsed() < limit, "after {limit:?} still waiting: {what}; {why}")
            }
        }
        sleep((started.elapsed() / 10).clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
}
