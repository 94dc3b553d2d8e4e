//! Lets the commit index travel with the next entries.
//!
//! openraft reports each advance of the commit index to a follower at once, in an append without entries. For sequential
//! writes, that doubles the messages. This adapter holds such a notification, and drops it if another request follows.
//! That is safe because every request carries the latest commit index, and openraft treats responses as cumulative.
//!
//! | The follower | A notification is held |
//! |---|---|
//! | has no readers or watchers | for [`IDLE_HOLD`] |
//! | has some | for [`HOLD`], and only after a streak of notifications that entries followed closely |
//! | asks for a read index, or the entry is no plain write | not at all |

use crate::TypeConfig;
use futures::task::AtomicWaker;
use futures::{Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep};

type Request = AppendEntriesRequest<TypeConfig>;

const HOLD: Duration = Duration::from_millis(2);
const IDLE_HOLD: Duration = Duration::from_millis(20);
/// Notifications are held only after this many in a row were closely followed by entries.
const STREAK: u32 = 16;

/// How soon one follower needs the commit index.
#[derive(Default)]
pub(super) struct Urgency {
    can_wait: AtomicBool,
    /// The notification that is held, or else the next one, must be sent at once.
    is_urgent: AtomicBool,
    stream: AtomicWaker,
}

impl Urgency {
    pub(super) fn set_can_wait(&self, can_wait: bool) {
        self.can_wait.store(can_wait, SeqCst);
    }

    pub(super) fn hurry(&self) {
        self.is_urgent.store(true, SeqCst);
        self.stream.wake();
    }
}

/// See the [module](self).
pub(super) struct Piggyback<S> {
    urgency: Arc<Urgency>,
    requests: futures::stream::Fuse<S>,
    held_notification: Option<Request>,
    timer: Pin<Box<Sleep>>,
    /// The arrival time of the first notification since the last entries.
    notified_at: Option<Instant>,
    streak: u32,
    has_sent_entries: bool,
}

impl<S: Stream> Piggyback<S> {
    pub(super) fn new(requests: S, urgency: Arc<Urgency>) -> Piggyback<S> {
        Piggyback {
            urgency,
            requests: requests.fuse(),
            held_notification: None,
            timer: Box::pin(sleep(HOLD)),
            notified_at: None,
            streak: 0,
            has_sent_entries: false,
        }
    }
}

impl<S: Stream<Item = Request> + Unpin> Stream for Piggyback<S> {
    type Item = Request;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Request>> {
        while let Poll::Ready(request) = self.requests.poll_next_unpin(context) {
            let Some(request) = request else {
                return Poll::Ready(self.held_notification.take());
            };
            let now = Instant::now();
            if !request.entries.is_empty() {
                (self.held_notification, self.has_sent_entries) = (None, true);
                if let Some(at) = self.notified_at.take() {
                    self.streak = if now - at <= HOLD { STREAK.min(self.streak + 1) } else { 0 };
                }
                return Poll::Ready(Some(request));
            }
            let notified_at = *self.notified_at.get_or_insert(now);
            // The first request of a stream may be a probe, whose response openraft awaits.
            let hold = match self.urgency.can_wait.load(SeqCst) && self.has_sent_entries {
                true => IDLE_HOLD,
                false if self.streak >= STREAK => HOLD,
                false => {
                    self.held_notification = None;
                    return Poll::Ready(Some(request));
                }
            };
            self.timer.as_mut().reset(notified_at + hold);
            self.held_notification = Some(request);
        }
        if self.held_notification.is_none() {
            return Poll::Pending;
        }
        self.urgency.stream.register(context.waker());
        if !self.urgency.is_urgent.swap(false, SeqCst) {
            ready!(self.timer.as_mut().poll(context));
            self.streak = 0;
        }
        Poll::Ready(self.held_notification.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Entry, EntryPayload, Vote, log_id};
    use futures::FutureExt;
    use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};

    struct Leader(UnboundedSender<Request>, Piggyback<UnboundedReceiver<Request>>);

    impl Leader {
        fn new() -> Leader {
            let (sender, requests) = unbounded();
            Leader(sender, Piggyback::new(requests, Arc::default()))
        }

        /// Submits a request, and returns whether it was sent immediately.
        fn sends(&mut self, entries: u64, committed: u64) -> bool {
            let entry = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
            let request = Request {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries: (0..entries).map(entry).collect(),
                leader_commit: Some(log_id(1, committed)),
            };
            self.0.unbounded_send(request).unwrap();
            let sent = self.1.next().now_or_never().flatten();
            sent.inspect(|sent| assert_eq!(sent.leader_commit, Some(log_id(1, committed))))
                .is_some()
        }

        fn after_a_streak() -> Leader {
            let mut leader = Leader::new();
            for index in 0..u64::from(STREAK) {
                assert!(leader.sends(0, index) && leader.sends(1, index));
            }
            leader
        }
    }

    #[tokio::test(start_paused = true)]
    async fn occasional_writes_are_reported_at_once() {
        let mut leader = Leader::new();
        for index in 0..100 {
            assert!(leader.sends(1, index) && leader.sends(0, index + 1));
            tokio::time::advance(2 * HOLD).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn entries_replace_a_held_notification_and_the_last_one_is_sent_in_time() {
        let mut leader = Leader::after_a_streak();
        for index in 100..200 {
            assert!(!leader.sends(0, index) && leader.sends(1, index));
        }
        let began = Instant::now();
        assert!(!leader.sends(0, 200));
        tokio::time::advance(HOLD / 2).await;
        assert!(!leader.sends(0, 201));
        assert_eq!(leader.1.next().await.unwrap().leader_commit, Some(log_id(1, 201)));
        assert_eq!(began.elapsed(), HOLD);
        assert!(leader.sends(1, 201) && leader.sends(0, 202), "the streak has ended");
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_without_readers_waits_for_the_next_entries_unless_it_is_hurried() {
        let mut leader = Leader::new();
        leader.1.urgency.set_can_wait(true);
        assert!(leader.sends(0, 0), "a probe");
        for index in 0..100 {
            assert!(leader.sends(1, index) && !leader.sends(0, index + 1));
            tokio::time::advance(IDLE_HOLD / 2).await;
        }
        let began = Instant::now();
        assert_eq!(leader.1.next().await.unwrap().leader_commit, Some(log_id(1, 100)));
        assert_eq!(began.elapsed(), IDLE_HOLD / 2);

        assert!(leader.sends(1, 100) && !leader.sends(0, 101));
        leader.1.urgency.hurry();
        assert!(leader.1.next().now_or_never().is_some());
        // The request for a read index can overtake the notification.
        leader.1.urgency.hurry();
        assert!(leader.sends(1, 101) && leader.sends(0, 102));
        assert!(leader.sends(1, 102) && !leader.sends(0, 103));
    }

    #[tokio::test(start_paused = true)]
    async fn a_held_notification_is_sent_before_the_stream_ends() {
        let mut leader = Leader::after_a_streak();
        assert!(!leader.sends(0, 100));
        leader.0.close_channel();
        assert_eq!(leader.1.count().now_or_never(), Some(1));
    }
}
