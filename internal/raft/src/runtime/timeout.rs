//! The timeout that openraft puts around its RPCs, with a way for an RPC to opt out.
//!
//! openraft cancels a vote request after `election_timeout_min`, which has no separate setting. No
//! leader could be elected over a link with a longer round trip.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use tokio::time::error::Elapsed;

thread_local! {
    /// Set by [`exempt`] and read by the enclosing [`Timeout`], within one poll.
    static EXEMPT: Cell<bool> = const { Cell::new(false) };
}

/// Awaits `future`, which must have a deadline of its own. The enclosing [`Timeout`] does not expire
/// in the meantime.
pub(crate) async fn exempt<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|context| {
        let poll = future.as_mut().poll(context);
        EXEMPT.set(poll.is_pending());
        poll
    })
    .await
}

/// A tokio timeout that honors [`exempt`].
pub struct Timeout<F>(Pin<Box<tokio::time::Timeout<F>>>);

impl<F> From<tokio::time::Timeout<F>> for Timeout<F> {
    fn from(timeout: tokio::time::Timeout<F>) -> Timeout<F> {
        Timeout(Box::pin(timeout))
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        EXEMPT.set(false);
        // tokio polls the inner future before its timer, also after the timer has expired.
        match self.0.as_mut().poll(context) {
            Poll::Ready(Err(_)) if EXEMPT.get() => Poll::Pending,
            poll => poll,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::{sleep, timeout};

    #[tokio::test(start_paused = true)]
    async fn only_an_exempt_future_outlives_its_timeout() {
        let (short, long) = (Duration::from_secs(1), Duration::from_secs(2));
        let (exempted, plain) = tokio::join!(
            Timeout::from(timeout(short, exempt(sleep(long)))),
            Timeout::from(timeout(short, sleep(long))),
        );
        assert!(exempted.is_ok() && plain.is_err());
    }
}
