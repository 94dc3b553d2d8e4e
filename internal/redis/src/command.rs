//! The description of a command: its arity, keys and handler.

use crate::db::Db;
use crate::reply::{Abort, Failure, Outcome, Reply, err};
use crate::storage::Server;
use bytes::Bytes;
use rdb_types::counter::parse_integer;
use std::borrow::Cow;

type DataFn = fn(&mut Db, &[Bytes]) -> Outcome;
type FindKeys = fn(&[Bytes]) -> &[Bytes];

/// How a command runs. Each function gets the arguments with the command's name first.
#[derive(Clone, Copy)]
pub enum Handler {
    /// Runs on the keys that it names.
    Data(DataFn),
    /// Runs on all keys. The function is used in transactions; otherwise the session works in pages.
    Whole(DataFn),
    /// Needs no keys and no session.
    Plain(fn(&dyn Server, &[Bytes]) -> Outcome),
    /// Runs on the session, and never in a transaction.
    Session,
    /// Starts or ends a transaction, and is never queued.
    Control,
}

/// A row of the table.
pub struct Command {
    /// In lower case.
    pub name: &'static str,
    /// The number of arguments including the name. A negative number is a minimum.
    pub arity: i64,
    /// The first key, the last (negative to count from the end) and the step between them.
    pub keys: [i64; 3],
    /// Finds further keys.
    pub find_keys: Option<FindKeys>,
    /// Whether it may write.
    pub writes: bool,
    /// How it runs.
    pub handler: Handler,
}

pub(crate) const NONE: [i64; 3] = [0, 0, 0];
pub(crate) const ONE: [i64; 3] = [1, 1, 1];
pub(crate) const TWO: [i64; 3] = [1, 2, 1];
pub(crate) const ALL: [i64; 3] = [1, -1, 1];
pub(crate) const PAIRS: [i64; 3] = [1, -1, 2];

pub(crate) const fn read(name: &'static str, arity: i64, keys: [i64; 3], run: DataFn) -> Command {
    Command { name, arity, keys, find_keys: None, writes: false, handler: Handler::Data(run) }
}

pub(crate) const fn write(name: &'static str, arity: i64, keys: [i64; 3], run: DataFn) -> Command {
    Command { writes: true, ..read(name, arity, keys, run) }
}

pub(crate) const fn other(name: &'static str, arity: i64, handler: Handler) -> Command {
    Command { name, arity, keys: NONE, find_keys: None, writes: false, handler }
}

pub(crate) fn not_from_script() -> Outcome {
    err("This Redis command is not allowed from script")
}

impl Command {
    /// Runs the command in a transaction. Its own errors become replies.
    pub fn run(&self, db: &mut Db, args: &[Bytes]) -> Result<Reply, Abort> {
        let outcome = match self.handler {
            Handler::Data(run) | Handler::Whole(run) => run(db, args),
            Handler::Plain(run) => run(db.server, args),
            _ if self.name != "select" => not_from_script(),
            _ if (db.is_selected)(&args[1]) => Ok(Reply::ok()),
            _ => err("a script uses one database: it can SELECT only its own"),
        };
        if let Ok(reply) = &outcome {
            db.count_lookups(self, args, matches!(reply, Reply::Nil))?;
        }
        let reply = match outcome {
            Err(Failure::Abort(abort)) => return Err(abort),
            outcome => outcome.into(),
        };
        if db.changes.notices.is_on {
            db.record_events(self.name, args, &reply)?;
        }
        Ok(reply)
    }

    /// Whether it runs a script.
    pub fn is_script(&self) -> bool {
        self.name.starts_with("eval")
    }

    /// Whether it calls a function.
    pub fn is_fcall(&self) -> bool {
        self.name.starts_with("fcall")
    }

    /// Whether it may use keys that its arguments do not give at fixed positions.
    pub fn finds_keys_as_it_runs(&self) -> bool {
        self.keys[0] == 0 || self.name.starts_with("sort")
    }

    /// Sets the function that finds keys whose positions depend on the arguments.
    pub(crate) const fn with_keys(self, find: FindKeys) -> Command {
        Command { find_keys: Some(find), ..self }
    }

    /// The step between the keys in the result of `find_keys`.
    pub fn step_of_found_keys(&self) -> u8 {
        if self.name == "msetex" { 2 } else { 1 }
    }

    /// Whether the number of arguments is right.
    pub fn accepts(&self, args: &[Bytes]) -> bool {
        let count = args.len() as i64;
        count == self.arity || (self.arity < 0 && count >= -self.arity)
    }

    /// The first key that the arguments name. Their number has been checked.
    pub fn first_key<'a>(&self, args: &'a [Bytes]) -> Option<&'a Bytes> {
        match self.keys[0] {
            0 => (self.find_keys?)(args).first(),
            first => args.get(first as usize),
        }
    }

    /// The keys that the arguments name. Their number has been checked.
    pub fn keys_of<'a>(&self, args: &'a [Bytes]) -> Cow<'a, [Bytes]> {
        let [first, last, step] = self.keys;
        let end = usize::try_from(last).ok().map(|last| last + 1);
        let end = end.unwrap_or_else(|| args.len().saturating_add_signed(last as isize + 1));
        let fixed = args.get(first.max(1) as usize..end).unwrap_or_default();
        match self.find_keys {
            Some(find) => fixed
                .iter()
                .chain(find(args).iter().step_by(self.step_of_found_keys().into()))
                .cloned()
                .collect(),
            None if step > 1 => fixed.iter().step_by(step as usize).cloned().collect(),
            None => fixed.into(),
        }
    }
}

/// The keys that follow a count at position `AT`.
pub(crate) fn counted_keys<const AT: usize>(args: &[Bytes]) -> &[Bytes] {
    let count = parse_integer(&args[AT]).and_then(|count| usize::try_from(count).ok());
    count.and_then(|count| args[AT + 1..].get(..count)).unwrap_or_default()
}
