//! Receives the names of a server's changed keys, through `CLIENT TRACKING`.
//!
//! The connection also subscribes to a channel, because a server limits its output buffer only then.
//!
//! Invariant: it never reconnects. While it runs, no change has been missed.

use super::Role;
use super::reply::{Failure, Reply, unexpected};
use super::server::{Node, fatal};
use crate::migration::changes::Changes;
use crate::migration::progress::Status;
use crate::records::now_ms;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const CHANNEL: &str = "__redis__:invalidate";
/// A server's default limit for a subscriber.
const DEFAULT_BUFFER_BYTES: u64 = 32 << 20;
/// The pause between two pings. They also keep the connection from being closed as idle.
const INTERVAL: Duration = Duration::from_millis(10);

/// Dropping it ends its thread.
pub(super) struct Tracker {
    pings: Arc<AtomicU64>,
    thread: JoinHandle<Result<(), Failure>>,
}

impl Tracker {
    pub(super) fn start(of: &Node, changes: Changes, status: &Status) -> Result<Tracker, Failure> {
        let node = Node::open(of.access.clone())?;
        if node.identity() != of.identity() {
            return fatal("two connections have reached different servers");
        }
        let (mut connection, pings) = (node.connection, Arc::new(AtomicU64::new(0)));
        connection.origin = None;
        connection.queue(&[b"HELLO", b"3"]);
        connection.queue(&[b"SUBSCRIBE", CHANNEL.as_bytes()]);
        connection.queue(&[b"CLIENT", b"TRACKING", b"ON", b"BCAST"]);
        let [hello, subscribed, tracking] = Reply::Array(connection.pipeline()?).tuple()?;
        if let Err(failure) = [hello, tracking].into_iter().try_for_each(Reply::check) {
            return fatal(&format!(
                "--follow needs CLIENT TRACKING, which Redis has since version 6, but {}",
                failure.into_message()
            ));
        }
        match subscribed.check() {
 Err(failure) if of.access.role == Role::Target => return Err(failure),
 Err(_) => status.lock().note(&format!("warning: the source's user may not subscribe, so the source buffers changes without a limit if this process or its network hangs. Add `+subscribe &{CHANNEL}` to its ACL")),
 Ok(()) => {}
}
        if let (Role::Source, Some(limit @ 1..), Some(used)) =
            (of.access.role, of.info.number("maxmemory"), of.info.number("used_memory"))
            && limit < used + DEFAULT_BUFFER_BYTES
        {
            status.lock().note("warning: the source is within 32 MiB of its maxmemory, and by default buffers that much if this process hangs. To lower that for all its subscribers, run there: CONFIG SET client-output-buffer-limit 'pubsub 4mb 0 0'");
        }
        status.lock().feeds.retain(|it| it.strong_count() > 0);
        status.lock().feeds.push(Arc::downgrade(&connection.socket));
        let (counter, missed) = (Arc::downgrade(&pings), changes.clone());
        let mut listen = move || {
            while let Some(pings) = counter.upgrade() {
                let mut reply = connection.call(&[b"PING"])?;
                while !matches!(reply, Reply::Text(_) | Reply::Error(_)) {
                    mark(reply, &changes).unwrap_or_else(|_| changes.lose());
                    reply = connection.receive()?;
                }
                pings.fetch_add(1, SeqCst);
                thread::sleep(INTERVAL);
            }
            Ok(())
        };
        let thread = thread::spawn(move || listen().inspect_err(|_| missed.lose()));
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
    match &push.array()?[..] {
        [Reply::Text(kind), Reply::Array(keys)] if kind == "invalidate" => {
            let now_ms = now_ms();
            for key in keys {
                let Reply::Text(key) = key else { return Err(unexpected()) };
                changes.mark(None, key, now_ms);
            }
        }
        // A flush has no list of keys.
        [Reply::Text(kind), Reply::Nil] if kind == "invalidate" => changes.wipe(),
        [Reply::Text(kind), ..] if kind == "message" => {}
        _ => return Err(unexpected()),
    }
    Ok(())
}
