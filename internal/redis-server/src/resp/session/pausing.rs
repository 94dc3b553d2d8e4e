//! Holds back a connection's commands during `CLIENT PAUSE`.

use super::Session;
use crate::clients::Work;
use rdb_redis::args::word;
use rdb_redis::command::{Command, Handler};
use rdb_redis::parse::Args;
use rdb_redis::table;

/// Whether a pause of writes covers the call.
pub(super) fn may_write(command: &Command, args: &Args) -> bool {
    let changes_functions = || matches!(&*word(&args[1]), "delete" | "flush" | "load" | "restore");
    command.writes
        || command.name.ends_with("publish")
        || (command.name == "function" && changes_functions())
}

impl Session {
    /// Whether a pause treats the call as a write. `None` if no pause holds it back.
    fn class_in_pause(&self, args: &Args) -> Option<bool> {
        let command = table::find(args).ok()?;
        // Unlike in Redis, a pause of everything can be ended, and tells a new connection from a dead store.
        let is_exempt = matches!(command.name, "auth" | "hello" | "quit")
            || (command.name == "client" && matches!(&*word(&args[1]), "unpause" | "setinfo"));
        (!is_exempt && self.has_logged_in).then(|| match &self.multi {
            Some(multi) => command.name == "exec" && multi.may_write(),
            None => may_write(command, args),
        })
    }

    /// Commands that have run already only need their replies.
    fn has_run(&self) -> bool {
        !self.flights.is_empty() || self.merged.front().is_some_and(Option::is_some)
    }

    /// The argument for [`Session::pause_ended`], if the call must wait now.
    pub(in crate::resp) fn pause_of(&self, args: &Args) -> Option<bool> {
        let pause = &self.shared.redis.clients.pause;
        pause.end(true).filter(|_| !self.has_run())?;
        self.class_in_pause(args).filter(|writes| pause.end(*writes).is_some())
    }

    /// Waits for the end of the pause of reads or of writes. Returns false if the connection must close.
    pub(in crate::resp) async fn pause_ended(&self, of_writes: bool) -> bool {
        self.arrival.release();
        tokio::select! {
            biased;
            () = self.shared.redis.clients.pause.ended(of_writes) => true,
            () = self.shared.stop.cancelled() => false,
            () = self.reservation.account.evicted() => false,
            () = self.listing.aborted() => false,
        }
    }

    /// Waits until the first command may run. While writes are paused, commands then run one at a time. The result is
    /// `None` for one that a pause need not wait for.
    pub(super) async fn await_resume(&mut self, first: Option<&Args>) -> Option<Work> {
        let work = self.listing.start_work();
        self.is_paused = self.shared.redis.clients.pause.end(true).is_some();
        let is_about_server = self.last_command.is_some_and(|it| {
            matches!(it.handler, Handler::Session) && !matches!(it.name, "flushall" | "function")
        });
        if !self.is_paused || self.has_run() {
            return (!is_about_server).then_some(work);
        }
        drop(work);
        let writes = self.class_in_pause(first?)?;
        loop {
            self.is_closing |= !self.pause_ended(writes).await;
            let work = self.listing.start_work();
            if self.is_closing || self.shared.redis.clients.pause.end(writes).is_none() {
                return (!is_about_server).then_some(work);
            }
        }
    }
}
