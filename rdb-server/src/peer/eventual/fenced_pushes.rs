//! Holds back pushes while a batch of Redis jobs has fenced keys of their namespace, so that they cannot starve it.
//!
//! Invariant: pushes reach the writer in the order of their arrival. Their permits bound the queue.

use super::writer::Job;
use super::{Shared, overloaded};

use parking_lot::Mutex;
use rdb_request::claims::Claims;
use rdb_runtime::tasks;
use std::sync::Arc;

#[derive(Default)]
pub(super) struct FencedPushes {
    pub(super) fences: Claims,
    /// A task releases them. Every push waits here while there are any.
    waiting: Mutex<Vec<Job>>,
}

impl Shared {
    /// Queues a push of writes to these namespaces. If the writer's queue is full, the job gets an error.
    pub(super) fn queue_push(self: &Arc<Self>, job: Job, namespaces: Vec<u32>) {
        let mut waiting = self.pushes.waiting.lock();
        if waiting.is_empty() {
            if !self.pushes.fences.has_exclusive_in(&namespaces) {
                return self.send_push(job);
            }
            tasks::spawn_vital(self.clone().release_pushes(namespaces));
        }
        waiting.push(job);
    }

    async fn release_pushes(self: Arc<Self>, namespaces: Vec<u32>) {
        self.pushes.fences.pass(|namespace, _| namespaces.contains(&namespace)).await;
        self.pushes.waiting.lock().drain(..).for_each(|job| self.send_push(job));
    }

    fn send_push(&self, job: Job) {
        if let Err(error) = self.sender.try_send(job)
            && let Job::Push { reply, .. } = error.into_inner()
        {
            drop(reply.send(Err(overloaded())));
        }
    }
}
