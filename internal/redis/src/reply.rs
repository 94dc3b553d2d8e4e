//! Replies and errors, and their encoding in RESP2 and RESP3.

pub(crate) mod strings;

use crate::float;
use crate::output::Output;
use bytes::{Bytes, BytesMut};
use std::fmt::{Display, Write};
use std::sync::Arc;

/// A value of at least this size is sent from its own buffer.
const SHARED_BYTES: usize = 16 << 10;
/// See [`Reply::are_large`].
const MANY_ELEMENTS: usize = 4096;

/// A reply, independent of the protocol version.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A simple string.
    Status(String),
    /// Starts with a code such as `ERR`.
    Error(String),
    /// A number.
    Integer(i64),
    /// A binary string.
    Bulk(Bytes),
    /// Human-readable text.
    Verbatim(String),
    /// A missing value.
    Nil,
    /// A missing array, such as the reply of an aborted `EXEC`.
    NilArray,
    /// A floating-point number. RESP2 sends it as a string.
    Double(f64),
    /// RESP2 sends it as 0 or 1.
    Boolean(bool),
    /// Decimal digits. RESP2 sends them as a string.
    BigNumber(String),
    /// A list of replies.
    Array(Vec<Reply>),
    /// An array in no particular order.
    Set(Vec<Reply>),
    /// An array that answers no command.
    Push(Vec<Reply>),
    /// A map in RESP3, and a flat array in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// An array of pairs in RESP3, and a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// A map in RESP3, and an array of pairs in RESP2.
    NestedMap(Vec<(Reply, Reply)>),
    /// An array, set or map of many bulk strings.
    Strings(Box<strings::Strings>),
}

/// Why a command failed.
#[derive(Clone, Debug)]
pub enum Failure {
    /// Redis would give this error too. The other commands of a transaction still run.
    Command(String),
    /// The whole transaction fails.
    Abort(Abort),
}

/// Why a transaction applies nothing.
#[derive(Clone, Debug)]
pub enum Abort {
    /// It exceeded a limit, or its script could not run. The text has no error code.
    Rejected(String),
    /// Its script ran longer than [`Server::script_timeout`](crate::storage::Server::script_timeout), which was this.
    TimeLimit(std::time::Duration),
    /// The store's own error, which only the store interprets.
    Storage(Arc<dyn std::error::Error + Send + Sync>),
}

impl Display for Abort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Abort::Rejected(text) => text.fmt(f),
            Abort::TimeLimit(limit) => write!(
                f,
                "the script exceeded its time limit of {limit:?} (resp.script_timeout); nothing was applied"
            ),
            Abort::Storage(error) => error.fmt(f),
        }
    }
}

/// The result of a command.
pub type Outcome<T = Reply> = Result<T, Failure>;

/// An `ERR` failure.
pub fn err<T>(text: impl Display) -> Outcome<T> {
    Err(Failure::Command(format!("ERR {text}")))
}

/// The failure for a key of another type.
pub fn wrong_type<T>() -> Outcome<T> {
    let text = "WRONGTYPE Operation against a key holding the wrong kind of value";
    Err(Failure::Command(text.to_owned()))
}

/// The failure for unknown or misplaced options.
pub fn syntax_error<T>() -> Outcome<T> {
    err("syntax error")
}

/// The failure for a wrong number of arguments.
pub fn wrong_arity<T>(name: &str) -> Outcome<T> {
    err(format_args!("wrong number of arguments for '{name}' command"))
}

/// The failure for a subcommand that is unknown or has wrong arguments.
pub fn unknown_subcommand<T>(args: &[Bytes]) -> Outcome<T> {
    err(format_args!("unknown subcommand or wrong number of arguments for {}", quoted(&args[1])))
}

/// The reply of a `HELP` subcommand.
pub fn help(command: &str, lines: &[&str]) -> Reply {
    let title = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let lines = [&[&*title], lines, &["HELP", "    Print this help."]].concat();
    Reply::Array(lines.into_iter().map(|line| Reply::Status(line.to_owned())).collect())
}

/// The start of an argument, for an error message.
pub fn quoted(arg: &[u8]) -> String {
    format!("'{}'", String::from_utf8_lossy(&arg[..arg.len().min(128)]))
}

impl From<Abort> for Failure {
    fn from(abort: Abort) -> Failure {
        Failure::Abort(abort)
    }
}

impl From<Outcome> for Reply {
    fn from(outcome: Outcome) -> Reply {
        match outcome {
            Ok(reply) => reply,
            Err(Failure::Command(text)) => Reply::Error(text),
            Err(Failure::Abort(abort)) => Reply::Error(format!("ERR {abort}")),
        }
    }
}

impl From<bool> for Reply {
    fn from(is_true: bool) -> Reply {
        Reply::Integer(is_true.into())
    }
}

impl From<usize> for Reply {
    fn from(count: usize) -> Reply {
        Reply::Integer(count as i64)
    }
}

impl From<u64> for Reply {
    fn from(count: u64) -> Reply {
        Reply::Integer(count as i64)
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Reply {
        value.map_or(Reply::Nil, Reply::Bulk)
    }
}

impl Reply {
    /// The status `OK`.
    pub fn ok() -> Reply {
        Reply::Status("OK".to_owned())
    }

    /// A bulk string from anything printable.
    pub fn text(text: impl ToString) -> Reply {
        Reply::Bulk(text.to_string().into())
    }

    /// An array of bulk strings.
    pub fn bulks(values: impl IntoIterator<Item = Bytes>) -> Reply {
        Reply::Array(values.into_iter().map(Reply::Bulk).collect())
    }

    /// A map with fixed names.
    pub fn named(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
        Reply::Map(
            fields.into_iter().map(|(name, value)| (Reply::Bulk(name.into()), value)).collect(),
        )
    }

    /// Whether these replies have so many elements that encoding them takes long. This check does not.
    pub fn are_large(replies: &[Reply]) -> bool {
        replies.iter().try_fold(MANY_ELEMENTS, Reply::count_down).is_none()
    }

    fn count_down(left: usize, reply: &Reply) -> Option<usize> {
        let left = left.checked_sub(1)?;
        match reply {
            Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
                items.iter().try_fold(left, Reply::count_down)
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::NestedMap(pairs) => {
                pairs.iter().flat_map(|(a, b)| [a, b]).try_fold(left, Reply::count_down)
            }
            Reply::Strings(_) => None,
            _ => Some(left),
        }
    }

    /// The approximate size in memory.
    pub fn size(&self) -> usize {
        size_of::<Reply>()
            + match self {
                Reply::Status(text)
                | Reply::Error(text)
                | Reply::Verbatim(text)
                | Reply::BigNumber(text) => text.len(),
                Reply::Bulk(value) => value.len(),
                Reply::Strings(strings) => strings.bytes(),
                Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
                    items.iter().map(Reply::size).sum()
                }
                Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::NestedMap(pairs) => {
                    pairs.iter().map(|(a, b)| a.size() + b.size()).sum()
                }
                Reply::Integer(_)
                | Reply::Double(_)
                | Reply::Boolean(_)
                | Reply::Nil
                | Reply::NilArray => 0,
            }
    }

    /// Appends the reply to `output`.
    pub fn encode(self, is_resp3: bool, output: &mut Output) {
        let reply = match self {
            Reply::Bulk(_) | Reply::Strings(_) => self,
            _ => self.for_protocol(is_resp3),
        };
        match reply {
            Reply::Strings(strings) => strings.encode(is_resp3, output),
            Reply::Status(text) => line(output, '+', one_line(text)),
            Reply::Error(text) => line(output, '-', one_line(text)),
            Reply::Integer(number) => line(output, ':', number),
            Reply::Bulk(value) => blob(output, b'$', value),
            Reply::Verbatim(text) => blob(output, b'=', format!("txt:{text}").into()),
            Reply::Double(number) => line(output, ',', float::format(number)),
            Reply::Boolean(is_true) => line(output, '#', if is_true { 't' } else { 'f' }),
            Reply::BigNumber(digits) => line(output, '(', one_line(digits)),
            Reply::Nil | Reply::NilArray if is_resp3 => line(output, '_', ""),
            Reply::Nil => line(output, '$', -1),
            Reply::NilArray => line(output, '*', -1),
            Reply::Array(items) => aggregate(output, '*', items, is_resp3),
            Reply::Set(items) => aggregate(output, '~', items, is_resp3),
            Reply::Push(items) => aggregate(output, '>', items, is_resp3),
            Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::NestedMap(pairs) => {
                line(output, '%', pairs.len());
                flatten(pairs).for_each(|item| item.encode(is_resp3, output));
            }
        }
    }

    /// Replaces the outermost type with one that the protocol version has. `Pairs`, `NestedMap` and `Strings` never remain.
    pub fn for_protocol(self, is_resp3: bool) -> Reply {
        let nested = |pairs: Vec<(Reply, Reply)>| {
            Reply::Array(pairs.into_iter().map(|(a, b)| Reply::Array(vec![a, b])).collect())
        };
        match (self, is_resp3) {
            (Reply::Pairs(pairs), true) | (Reply::NestedMap(pairs), false) => nested(pairs),
            (Reply::NestedMap(pairs), true) => Reply::Map(pairs),
            (Reply::Map(pairs) | Reply::Pairs(pairs), false) => {
                Reply::Array(flatten(pairs).collect())
            }
            (Reply::Set(items) | Reply::Push(items), false) => Reply::Array(items),
            (Reply::Verbatim(text) | Reply::BigNumber(text), false) => Reply::Bulk(text.into()),
            (Reply::Double(number), false) => Reply::Bulk(float::format(number).into()),
            (Reply::Boolean(is_true), false) => is_true.into(),
            (Reply::Strings(strings), _) => strings.expand().for_protocol(is_resp3),
            (reply, _) => reply,
        }
    }
}

fn flatten(pairs: Vec<(Reply, Reply)>) -> impl Iterator<Item = Reply> {
    pairs.into_iter().flat_map(|(first, second)| [first, second])
}

fn line(output: &mut Output, prefix: char, text: impl Display) {
    let _ = write!(output.tail(), "{prefix}{text}\r\n"); // the buffer grows
}

/// Like [`line()`], for a length. Formatting it would take longer than copying a short string.
fn length_line(buffer: &mut BytesMut, prefix: u8, mut length: usize) {
    let (mut text, mut start) = ([b'\n'; 24], 22);
    text[start] = b'\r';
    while start == 22 || length > 0 {
        start -= 1;
        (text[start], length) = (b'0' + (length % 10) as u8, length / 10);
    }
    text[start - 1] = prefix;
    buffer.extend_from_slice(&text[start - 1..]);
}

fn blob(output: &mut Output, prefix: u8, value: Bytes) {
    length_line(output.tail(), prefix, value.len());
    match value.len() {
        ..SHARED_BYTES => output.tail().extend_from_slice(&value),
        _ => output.push(value),
    }
    output.tail().extend_from_slice(b"\r\n");
}

fn aggregate(output: &mut Output, prefix: char, items: Vec<Reply>, is_resp3: bool) {
    line(output, prefix, items.len());
    items.into_iter().for_each(|item| item.encode(is_resp3, output));
}

/// A line break in a caller's text would start a reply of its own.
fn one_line(text: String) -> String {
    text.replace(['\r', '\n'], " ")
}
