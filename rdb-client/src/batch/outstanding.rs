//! The table of in-flight operations, from id to waiting caller.
//!
//! Responses are delivered under the table's lock, so an operation with neither an entry nor a
//! response was never sent. A closed table accepts no entries.

use super::Answer;
use crate::failure::Failure;
use parking_lot::Mutex;
use std::collections::HashMap;
use tokio::sync::oneshot;

#[derive(Default)]
pub(super) struct Outstanding {
    table: Mutex<Table>,
}

#[derive(Default)]
pub(super) struct Table {
    closed: bool,
    waiting: HashMap<u64, oneshot::Sender<Answer>>,
}

impl Table {
    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Registers an operation that is about to be sent. Returns `false` if its caller is gone or the table is closed.
    pub(super) fn register(&mut self, id: u64, reply: oneshot::Sender<Answer>) -> bool {
        // Checked under the lock, because a caller that gives up first closes its receiver and then looks up its id.
        let wanted = !reply.is_closed() && !self.closed;
        if wanted {
            self.waiting.insert(id, reply);
        }
        wanted
    }
}

impl Outstanding {
    /// Locks the table, to register all operations of a message at once.
    pub(super) fn lock(&self) -> parking_lot::MutexGuard<'_, Table> {
        self.table.lock()
    }

    pub(super) fn is_open(&self) -> bool {
        !self.table.lock().closed
    }

    /// Delivers responses to their callers. An unknown id belongs to a caller that gave up.
    pub(super) fn answer(&self, answers: impl Iterator<Item = (u64, Answer)>) {
        let mut table = self.table.lock();
        for (id, answer) in answers {
            if let Some(reply) = table.waiting.remove(&id) {
                let _ = reply.send(answer);
            }
        }
    }

    /// Removes an operation. Returns `true` if it had been sent.
    pub(super) fn remove(&self, id: u64) -> bool {
        self.table.lock().waiting.remove(&id).is_some()
    }

    /// Closes the table and fails every waiting caller with `failure`.
    pub(super) fn close(&self, failure: &Failure) {
        let mut table = self.table.lock();
        table.closed = true;
        let mut waiting: Vec<_> = table.waiting.drain().collect();
        // Wake callers in submission order.
        waiting.sort_unstable_by_key(|(id, _)| *id);
        for (_, reply) in waiting {
            let _ = reply.send(Err(failure.clone()));
        }
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.table.lock().waiting.len()
    }
}
