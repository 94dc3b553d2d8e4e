//! Retry policy for a request with a large response: waits on a slow link, but retries a lost request early.
//!
//! The request must be idempotent. A store that is still serving the first attempt rejects the second with
//! `OVERLOADED`.
//!
//! A small probe sent after the request distinguishes the two cases. A lane is a single stream, so the probe's
//! response cannot overtake a large response in flight.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rdb_proto::raft::{ReportsRequest, peer_request, peer_response};
use rdb_raft::transport::TransportError;
use rdb_types::Reason;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The overall timeout for a response.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before a probe is sent, and the probe's timeout.
const PROBE_AFTER: Duration = Duration::from_secs(3);
/// Longer than a reconnect takes.
const BACKOFF: Duration = Duration::from_millis(500);

type CallResult = Result<peer_response::Body, TransportError>;

/// Returns the first response to `request`. `call` sends a request to one store on one lane, with the given timeout.
///
/// # Errors
/// The store rejects the request, is unreachable, or does not respond within [`TIMEOUT`].
pub(super) async fn send<F: Future<Output = CallResult>>(
    request: peer_request::Body,
    call: impl Fn(peer_request::Body, Duration) -> F,
) -> CallResult {
    let until = Instant::now() + TIMEOUT;
    let mut attempts = FuturesUnordered::new();
    let mut may_reconnect = true;
    loop {
        // Earlier attempts stay in flight, because the other store may just be reading slowly.
        let remaining = until.saturating_duration_since(Instant::now());
        attempts.push(call(request.clone(), remaining));
        let probe_answered = async {
            loop {
                sleep(PROBE_AFTER).await;
                let probe = peer_request::Body::Reports(ReportsRequest {});
                if let Ok(_) | Err(TransportError::Refused(_)) = call(probe, PROBE_AFTER).await {
                    return;
                }
            }
        };
        let answered = async {
            while let Some(answer) = attempts.next().await {
                if !is_busy(&answer) || Instant::now() >= until {
                    return Some(answer);
                }
            }
            None
        };
        let answer = tokio::select! {
            biased;
            answer = answered => answer,
            () = probe_answered => continue,
        };
        match answer {
            // The connection broke. Retry once rather than restart the whole sync.
            Some(Err(TransportError::NoAnswer { .. }))
                if may_reconnect && Instant::now() < until =>
            {
                may_reconnect = false;
                attempts.clear();
            }
            Some(answer) => return answer,
            // The store is still serving an abandoned attempt.
            None => {}
        }
        sleep(BACKOFF).await;
    }
}

fn is_busy(answer: &CallResult) -> bool {
    matches!(answer, Err(TransportError::Refused(error)) if error.reason == Reason::Overloaded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_runtime::error::Error;
    use rdb_types::StoreId;
    use std::cell::Cell;
    use tokio::time::{sleep_until, timeout};

    /// Sends a request over a link that loses everything sent before `lost_s` and delivers no response before `busy_s`.
    /// Returns whether a response came, the elapsed seconds, and the number of attempts.
    async fn over_link(lost_s: u64, busy_s: u64) -> (bool, u64, u32) {
        let (began, attempt_count) = (Instant::now(), Cell::new(0));
        let call = |request, time_limit| {
            let is_large = matches!(request, peer_request::Body::CompareRange(_));
            attempt_count.set(attempt_count.get() + u32::from(is_large));
            let is_lost = began.elapsed().as_secs() < lost_s;
            let arrives_at = began + Duration::from_secs(if is_lost { 3600 } else { busy_s });
            async move {
                let (to, why) = (StoreId::new(2).unwrap(), String::new());
                let answer = timeout(time_limit, sleep_until(arrives_at)).await;
                answer.map_err(|_| TransportError::NoAnswer { to, why })?;
                Ok(peer_response::Body::CompareRange(Default::default()))
            }
        };
        let answer = send(peer_request::Body::CompareRange(Default::default()), call).await;
        (answer.is_ok(), began.elapsed().as_secs(), attempt_count.get())
    }

    /// Regression, found by the simulator: a request and its retry were lost, and the retry was awaited for a minute as
    /// if the link were slow. A region runs one sync at a time, so none of its namespaces caught up after the partition
    /// healed.
    #[tokio::test(start_paused = true)]
    async fn lost_request_is_retried_soon_after_the_partition_heals() {
        for healed_s in 1..50 {
            let (answered, after_s, _) = over_link(healed_s, 0).await;
            assert!(answered && after_s <= healed_s + 6, "{healed_s}: {after_s}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_link_needs_no_retry() {
        assert_eq!(over_link(0, 40).await, (true, 40, 1));
    }

    /// Sends a request to a store that answers probes at once. `answer` maps the time since the first attempt to the
    /// delay in seconds and the error of a large response.
    async fn against_store(answer: fn(Duration) -> (u64, Option<TransportError>)) -> CallResult {
        let began = Instant::now();
        let call = |request, _| async move {
            let (after_s, error) = match request {
                peer_request::Body::CompareRange(_) => answer(began.elapsed()),
                _ => (0, None),
            };
            sleep(Duration::from_secs(after_s)).await;
            error.map_or(Ok(peer_response::Body::CompareRange(Default::default())), Err)
        };
        send(peer_request::Body::CompareRange(Default::default()), call).await
    }

    #[tokio::test(start_paused = true)]
    async fn busy_store_is_awaited_until_the_timeout() {
        fn busy() -> Option<TransportError> {
            Some(TransportError::Refused(Error::new(Reason::Overloaded, "")))
        }
        let slow = against_store(|since| if since.is_zero() { (30, None) } else { (0, busy()) });
        slow.await.unwrap();
        against_store(|_| (0, busy())).await.unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn broken_connection_is_retried_after_a_backoff() {
        let broken = against_store(|since| {
            let (to, why) = (StoreId::new(2).unwrap(), String::new());
            match since.as_millis() {
                0 => (1, Some(TransportError::NoAnswer { to, why })),
                1..1_100 => (0, Some(TransportError::Unreachable { to, why })),
                _ => (0, None),
            }
        });
        broken.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_request_times_out() {
        assert_eq!(over_link(1000, 0).await, (false, 60, 1));
    }
}
