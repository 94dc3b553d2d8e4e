//! `MULTI`, `WATCH` and `EXEC`: what may be queued, and how the queue runs.

use super::Session;
use crate::jobs::{Job, Watched};
use crate::resp::atomic;
use crate::resp::failure::{Failure, Outcome, err};
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::command::{Command, Handler};
use rdb_redis::parse::{self, Args};
use rdb_redis::reply::Reply;
use rdb_redis::storage::MAX_KEYS;
use rdb_types::Reason;

/// The most bytes of queued commands and watched keys.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// The approximate memory of a watched key, beyond its name.
const WATCH_OVERHEAD_BYTES: usize = 256;
/// The most commands of a transaction that run on the session. Their replies are outside its memory limit.
const MAX_DEFERRED: usize = 1024;
/// No more of them run once their replies have this size.
const MAX_DEFERRED_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Multi {
    queue: Vec<(&'static Command, Args)>,
    /// Commands about the connection, with their positions in the reply. They run after the commit.
    deferred: Vec<(usize, &'static Command, Args)>,
    pub(super) has_error: bool,
}

impl Multi {
    pub(super) fn len(&self) -> usize {
        self.queue.len() + self.deferred.len()
    }

    pub(super) fn may_write(&self) -> bool {
        self.queue.iter().any(|(command, args)| super::pausing::may_write(command, args))
    }

    pub(super) fn push(&mut self, command: &'static Command, args: Args) {
        match runs_on_session(command) {
            true => self.deferred.push((self.len(), command, args)),
            false => self.queue.push((command, args)),
        }
    }
}

/// `INFO` is among these because only the connection's own store knows its clients and its caller's databases.
fn runs_on_session(command: &Command) -> bool {
    matches!(command.handler, Handler::Session) || command.name == "info"
}

fn is_about_request(reason: Reason) -> bool {
    matches!(reason, Reason::InvalidArgument | Reason::WrongMode)
}

impl Session {
    /// Checks that a command may be queued, if a transaction is open.
    pub(super) fn check_in_multi(&self, command: &Command, args: &[Bytes]) -> Outcome<()> {
        match command.handler {
            _ if self.multi.is_none() => {}
            Handler::Control => {}
            _ if self.multi.as_ref().is_some_and(|it| it.deferred.len() >= MAX_DEFERRED)
                && runs_on_session(command) =>
            {
                return err(format_args!(
                    "a transaction may have {MAX_DEFERRED} commands about the server"
                ));
            }
            Handler::Session if !self.is_deferrable(command.name, args) => {
                return err("Command not allowed inside a transaction");
            }
            _ => self.check_queue(args)?,
        }
        Ok(())
    }

    /// Whether a session command gives the same result after the transaction as inside it.
    fn is_deferrable(&self, name: &str, args: &[Bytes]) -> bool {
        match name {
            "client" => {
                !matches!(&*word(&args[1]), "caching" | "list" | "pause" | "reply" | "tracking")
            }
            "slowlog" => word(&args[1]) != "get",
            "select" => self.shared.redis.is_database_of(&args[1], &self.namespace),
            _ => matches!(name, "acl" | "config" | "lastsave" | "role" | "wait" | "waitaof"),
        }
    }

    fn check_queue(&self, args: &[Bytes]) -> Outcome<()> {
        if self.queued_bytes + parse::size(args) > MAX_QUEUED_BYTES
            || self.watched.len() + args.len() > MAX_KEYS
        {
            return err(format_args!(
                "a transaction may queue {} MiB and watch {MAX_KEYS} keys: split it",
                MAX_QUEUED_BYTES >> 20
            ));
        }
        Ok(())
    }

    pub(super) fn end_transaction(&mut self) -> (Option<Multi>, Watched) {
        (self.queued_bytes, self.watch_charge) = (0, None);
        self.unwatched.clear();
        (self.multi.take(), std::mem::take(&mut self.watched))
    }

    pub(super) async fn watch(&mut self, keys: &[Bytes]) -> Outcome<()> {
        self.check_queue(keys)?;
        if let Err(error) = self.reserve(keys.len() * WATCH_OVERHEAD_BYTES).await {
            // The empty key stands for them all.
            self.unwatched.insert(Bytes::new());
            return Err(error.into());
        }
        let charge = self.watch_charge.get_or_insert_with(|| self.reservation.account.charge(0));
        self.reservation.finish(charge);
        charge.resize(
            (self.watched.len() + self.unwatched.len() + keys.len()) * WATCH_OVERHEAD_BYTES,
        );
        let marks = match self.shared.redis.store.mark(&self.context(), &self.namespace, keys).await
        {
            Ok(marks) => marks,
            // Clients do not expect WATCH to fail for such a reason, and some do not wait for its reply.
            Err(error) if !error.is_denial() && !is_about_request(error.reason) => {
                self.unwatched.extend(keys.iter().cloned());
                self.queued_bytes += parse::size(keys);
                return Err(error.into());
            }
            Err(error) => return Err(error.into()),
        };
        for (key, mark) in keys.iter().zip(marks) {
            self.unwatched.remove(key);
            self.watched.entry(key.clone()).or_insert(mark);
        }
        self.queued_bytes += parse::size(keys);
        Ok(())
    }

    pub(super) async fn exec(&mut self) -> Outcome {
        let is_unguarded = !self.unwatched.is_empty();
        let (multi, watched) = self.end_transaction();
        let Some(Multi { queue: commands, deferred, has_error: false }) = multi else {
            return Err(Failure::Command(
                "EXECABORT Transaction discarded because of previous errors.".to_owned(),
            ));
        };
        let queued = commands.iter().map(|it| (it.0, &it.1));
        for (command, args) in queued.chain(deferred.iter().map(|it| (it.1, &it.2))) {
            if let Err(Failure::Command(text)) = self.check_rules(command, args) {
                let why = text.split_once(' ').unwrap_or_default().1;
                return Err(Failure::Command(format!(
                    "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no longer allowed for the following reason: {why}"
                )));
            }
        }
        if is_unguarded {
            return Ok(Reply::NilArray);
        }
        let replies =
            atomic::run(self, Job { watched, is_transaction: true, ..Job::of(commands) }).await?;
        let Some(mut committed) = replies.map(Vec::into_iter) else {
            return Ok(Reply::NilArray);
        };
        let (mut replies, mut deferred_bytes) = (Vec::new(), 0);
        for (position, command, args) in deferred {
            replies.extend(committed.by_ref().take(position - replies.len()));
            let outcome = match deferred_bytes < MAX_DEFERRED_BYTES {
                true => self.run_on_session(command, &args, false).await,
                false => err("not run: the transaction's replies about the server are too large"),
            };
            let reply = outcome.unwrap_or_else(Reply::from);
            deferred_bytes += reply.size();
            replies.push(reply);
        }
        replies.extend(committed);
        Ok(Reply::Array(replies))
    }
}
