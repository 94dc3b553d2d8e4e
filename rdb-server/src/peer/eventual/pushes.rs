//! Gives the writes that other stores push their place in the [order](rdb_request::order), and passes them to the writer.
//!
//! Invariant: pushes reach the writer in the order of their arrival. Their permits bound the queue.

use super::writer::Job;
use super::{Shared, overloaded};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::OriginRun;
use rdb_request::context::MAX_TIMEOUT;
use rdb_request::order::{Role, Scope, Ticket};
use rdb_runtime::tasks;
use rdb_types::element::user_key;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;

/// The pushes from the first that waits for Redis jobs. A task serves them while there are any.
pub(super) type WaitingPushes = Mutex<VecDeque<Waiting>>;

pub(super) struct Waiting {
    job: Job,
    tickets: Arc<[Ticket]>,
    /// Whether it or an earlier one waits for a long job.
    is_late: bool,
}

/// The key of an `OriginEntry`. Decoding the rest would allocate.
#[derive(Message)]
struct EntryKey {
    #[prost(bytes = "bytes", tag = "5")]
    key: Bytes,
}

fn written_by(run: &OriginRun) -> Scope {
    Scope::of(run.entries.iter().cloned().flat_map(EntryKey::decode).map(|it| user_key(&it.key)))
}

impl Shared {
    /// The tickets of a push. They must be kept until it is answered.
    pub(super) fn tickets_of(&self, runs: &[OriginRun]) -> Arc<[Ticket]> {
        let enter =
            |run: &OriginRun| self.order.enter(run.namespace_id, Role::Write, written_by(run));
        runs.iter().map(enter).collect()
    }

    /// Queues a push. If the writer's queue is full, the job gets an error.
    pub(super) fn queue_push(self: &Arc<Self>, job: Job, tickets: &Arc<[Ticket]>) {
        let mut waiting = self.waiting_pushes.lock();
        if waiting.is_empty() {
            if tickets.iter().all(Ticket::is_due) {
                return self.send_push(job);
            }
            tasks::spawn_vital(self.clone().release_pushes(tickets.clone()));
        }
        let is_late = Ticket::join(tickets, waiting.back().is_some_and(|it| it.is_late));
        waiting.push_back(Waiting { job, tickets: tickets.clone(), is_late });
    }

    /// Takes the tickets of the first waiting push.
    async fn release_pushes(self: Arc<Self>, mut tickets: Arc<[Ticket]>) {
        loop {
            for ticket in tickets.iter() {
                // A push is sent again if it times out, so it waits for as long as the job asks.
                ticket.wait(Instant::now() + MAX_TIMEOUT).await;
            }
            let mut waiting = self.waiting_pushes.lock();
            waiting.pop_front().into_iter().for_each(|it| self.send_push(it.job));
            let Some(next) = waiting.front() else { return };
            tickets = next.tickets.clone();
        }
    }

    fn send_push(&self, job: Job) {
        if let Err(error) = self.sender.try_send(job)
            && let Job::Push { reply, .. } = error.into_inner()
        {
            drop(reply.send(Err(overloaded())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::raft::OriginEntry;

    #[test]
    fn the_keys_of_a_run_are_those_of_its_entries() {
        let entry = |key: &'static str| OriginEntry {
            sequence: 7,
            key: key.into(),
            value: "v".into(),
            ..Default::default()
        };
        let entries = ["a", "b"].map(|key| entry(key).encode_to_vec().into()).into();
        assert_eq!(written_by(&OriginRun { entries, ..Default::default() }).keys, ["a", "b"]);
    }
}
