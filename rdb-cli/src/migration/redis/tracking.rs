//! Receives the names of a server's changed keys, through `CLIENT TRACKING`.
//!
//! Invariant: it never reconnects. While it runs, no change has been missed.

use super::reply::{Failure, Reply, unexpected};
use super::server::{Node, fatal};
use crate::cmd::import::write::now_ms;
use crate::migration::changes::Changes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The pause between two pings. They also keep the connection from being closed as idle.
const INTERVAL: Duration = Duration::from_millis(10);

/// Dropping it ends its thread.
pub(super) struct Tracker {
    pings: Arc<AtomicU64>,
    thread: JoinHandle<Result<(), Failure>>,
}

impl Tracker {
    pub(super) fn start(of: &Node, changes: Changes) -> Result<Tracker, Failure> {
        let node = Node::open(of.access.clone())?;
        if node.identity() != of.identity() {
            return fatal("two connections have reached different servers");
        }
        let (mut connection, pings) = (node.connection, Arc::new(AtomicU64::new(0)));
        connection.origin = None;
        connection.queue(&[b"HELLO", b"3"]);
        connection.queue(&[b"CLIENT", b"TRACKING", b"ON", b"BCAST"]);
        if let Err(failure) = connection.pipeline()?.into_iter().try_for_each(Reply::check) {
            return fatal(&format!(
                "--follow needs CLIENT TRACKING, which Redis has since version 6, but {}",
                failure.into_message()
            ));
        }
        let counter = Arc::downgrade(&pings);
        let thread = thread::spawn(move || {
            while let Some(pings) = counter.upgrade() {
                let mut reply = connection.call(&[b"PING"])?;
                while !matches!(reply, Reply::Text(_) | Reply::Error(_)) {
                    // A flush has no list of keys.
                    mark(reply, &changes).unwrap_or_else(|_| changes.lose());
                    reply = connection.receive()?;
                }
                pings.fetch_add(1, SeqCst);
                thread::sleep(INTERVAL);
            }
            Ok(())
        });
        Ok(Tracker { pings, thread })
    }

    pub(super) fn has_failed(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits until the changes so far are marked, or a tracker has failed.
    pub(super) fn catch_up(all: &[Tracker]) {
        // One ping may be in flight, and the server sends its reports after the replies of the same event loop.
        let goals = Vec::from_iter(all.iter().map(|it| it.pings.load(SeqCst) + 3));
        while all
            .iter()
            .zip(&goals)
            .any(|(it, goal)| !it.has_failed() && it.pings.load(SeqCst) < *goal)
        {
            thread::sleep(INTERVAL);
        }
    }
}

fn mark(push: Reply, changes: &Changes) -> Result<(), Failure> {
    let ([kind, keys], now_ms) = (push.tuple()?, now_ms());
    (kind.bytes()? == "invalidate").then_some(()).ok_or_else(unexpected)?;
    keys.array()?
        .into_iter()
        .try_for_each(|key| key.bytes().map(|key| changes.mark(None, &key, now_ms)))
}
