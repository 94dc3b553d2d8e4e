//! Takes the write groups that a seal holds out of their batch stream's window, so that the stream serves other requests.
//!
//! Invariant: the groups outside the window take at most [`MAX_BYTES`]. Any further group stays in the window.

use crate::region::notify_on_hold;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{Notify, Semaphore};

const MAX_BYTES: usize = 16 << 20;

/// The cost of a held write, besides its message. It limits a stream to 2,048 writes outside its window, half of the
/// default `max_inflight`, so that a fast sender waits before the region rejects it.
const WRITE_BYTES: usize = 8 << 10;

/// The groups of one stream that are outside its window.
pub(super) struct HeldGroups {
    count: AtomicUsize,
    free_bytes: Semaphore,
    added: Notify,
}

impl HeldGroups {
    pub(super) fn new() -> HeldGroups {
        let free_bytes = Semaphore::new(MAX_BYTES);
        HeldGroups { count: AtomicUsize::new(0), free_bytes, added: Notify::new() }
    }

    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    /// Waits until a group has left the window since the last call.
    pub(super) async fn added(&self) {
        self.added.notified().await;
    }

    /// Runs a group, and counts it from its first hold to its end. Its writes keep their whole message in memory.
    pub(super) async fn run<T>(
        self: Arc<Self>,
        writes: usize,
        message_bytes: usize,
        group: impl Future<Output = T>,
    ) -> T {
        let is_held = Arc::new(Notify::new());
        let mut group = pin!(notify_on_hold(is_held.clone(), group));
        tokio::select! {
            biased;
            output = &mut group => return output,
            () = is_held.notified() => {}
        }
        let bytes = u32::try_from(message_bytes + writes * WRITE_BYTES).unwrap_or(u32::MAX);
        let Ok(_permit) = self.free_bytes.try_acquire_many(bytes) else {
            return group.await;
        };
        self.count.fetch_add(1, Ordering::SeqCst);
        self.added.notify_one();
        let output = group.await;
        self.count.fetch_sub(1, Ordering::SeqCst);
        output
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::announce_hold;
    use futures::FutureExt;

    #[tokio::test]
    async fn only_held_groups_within_the_limit_leave_the_window() {
        let (held, seal) = (Arc::new(HeldGroups::new()), Semaphore::new(0));
        let group = async |is_held: bool| {
            if is_held {
                announce_hold();
            }
            seal.acquire().await.is_ok()
        };
        let mut groups = [false, true, true, true]
            .map(|is_held| Box::pin(held.clone().run(1, MAX_BYTES / 3, group(is_held))));
        let counts = groups.each_mut().map(|group| {
            assert!(group.now_or_never().is_none());
            held.count()
        });
        assert_eq!(counts, [0, 1, 2, 2]);
        seal.add_permits(4);
        assert_eq!(futures::future::join_all(groups).await, [true; 4]);
        assert_eq!((held.count(), held.free_bytes.available_permits()), (0, MAX_BYTES));
    }
}
