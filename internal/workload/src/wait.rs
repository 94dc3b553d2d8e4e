//! Polling with a timeout.

use crate::Error;
use std::time::Duration;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_millis(20);

/// Calls `probe` until it returns `Ok`. After `limit`, fails with `what` and the last error.
pub async fn eventually<T>(
    limit: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, Error> {
    let started = Instant::now();
    loop {
        match probe().await {
            Ok(found) => return Ok(found),
            Err(why) if started.elapsed() >= limit => {
                return Err(Error::Broken(format!("after {limit:?} still waiting: {what}; {why}")));
            }
            Err(_) => tokio::time::sleep(INTERVAL).await,
        }
    }
}

/// Turns a condition into a probe result. `state` describes what was observed instead.
pub fn ensure(condition: bool, state: impl ToString) -> Result<(), String> {
    condition.then_some(()).ok_or_else(|| state.to_string())
}
