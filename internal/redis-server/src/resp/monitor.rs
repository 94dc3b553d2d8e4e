//! `MONITOR`, which streams the commands of this store's connections.
//!
//! Invariant: no command waits for a monitor. One that falls behind is disconnected, like a subscriber.

use super::failure::{Failure, Outcome};
use super::session::Session;
use crate::Redis;
use crate::pubsub::{Frame, Mailbox};
use parking_lot::Mutex;
use rdb_redis::reply::Reply;
use rdb_request::operation::Operation;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// The store's monitors.
#[derive(Default)]
pub(crate) struct Monitors {
    mailboxes: Mutex<Vec<Arc<Mailbox>>>,
    is_active: AtomicBool,
    frame_bytes: Arc<AtomicUsize>,
}

impl Monitors {
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Relaxed)
    }

    fn update(&self, change: impl FnOnce(&mut Vec<Arc<Mailbox>>)) {
        let mut mailboxes = self.mailboxes.lock();
        change(&mut mailboxes);
        self.is_active.store(!mailboxes.is_empty(), Relaxed);
    }
}

/// Receives the commands until it is dropped.
pub(super) struct Monitor {
    redis: Arc<Redis>,
    pub(super) mailbox: Arc<Mailbox>,
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.redis.monitors.update(|all| all.retain(|it| !Arc::ptr_eq(it, &self.mailbox)));
    }
}

impl Session {
    pub(super) async fn start_monitor(&mut self) -> Outcome {
        let redis = self.shared.redis.clone();
        redis.admit_audited(&self.context(), Operation::MonitorCommands)?;
        if self.monitor.is_none() {
            let mailbox = Mailbox::new(self.id.unsigned_abs(), &self.reservation.account);
            redis.monitors.update(|all| all.push(mailbox.clone()));
            self.monitor = Some(Monitor { redis, mailbox });
        }
        Ok(Reply::ok())
    }

    /// Sends a command of this connection to the monitors.
    pub(super) fn show(&self, source: impl Display, command: &str) {
        let (monitors, ms) = (&self.shared.redis.monitors, self.shared.redis.unix_ms());
        let line = format!(
            "+{}.{:03}000 [{} {source}] {command}\r\n",
            ms / 1000,
            ms % 1000,
            self.database
        );
        let frame = Frame::new(line.into(), None, &monitors.frame_bytes);
        for mailbox in monitors.mailboxes.lock().iter().filter(|it| !it.push(&frame)) {
            mailbox.disconnect();
        }
    }

    /// Moves about `max_bytes` of commands to the output. Ends the connection if the caller may no longer see them.
    pub(super) fn take_monitored(&mut self, max_bytes: usize) {
        let Some(Monitor { redis, mailbox }) = &self.monitor else { return };
        match redis.access.authorize(&self.context(), &Operation::MonitorCommands.into()) {
            Ok(_) => mailbox.take(max_bytes, |line| self.output.push_encoded(line)),
            Err(error) => {
                Reply::from(Failure::Api(error)).encode(self.is_resp3, &mut self.output);
                (self.monitor, self.is_closing) = (None, true);
            }
        }
    }
}
