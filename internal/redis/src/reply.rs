//! Replies and errors, and their encoding in RESP2 and RESP3.

use crate::output::Output;
use bytes::Bytes;
use redis_protocol::resp2::types::BytesFrame as Resp2;
use redis_protocol::resp3::types::{BytesFrame as Resp3, VerbatimStringFormat};
use redis_protocol::{resp2, resp3};
use std::sync::Arc;

/// A value of at least this size is sent from its own buffer.
const SHARED_BYTES: usize = 16 << 10;

/// A reply, independent of the protocol version.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// The reply of an `EXEC` whose watched keys changed.
    Aborted,
    /// A list of replies.
    Array(Vec<Reply>),
    /// Named replies, which RESP2 flattens.
    Map(Vec<(&'static str, Reply)>),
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
    /// The store's own error, which only the store interprets.
    Storage(Arc<dyn std::error::Error + Send + Sync>),
}

impl std::fmt::Display for Abort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Abort::Rejected(text) => text.fmt(f),
            Abort::Storage(error) => error.fmt(f),
        }
    }
}

/// The result of a command.
pub type Outcome<T = Reply> = Result<T, Failure>;

/// An `ERR` failure.
pub fn err<T>(text: impl std::fmt::Display) -> Outcome<T> {
    Err(Failure::Command(format!("ERR {text}")))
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

    /// The approximate size in memory.
    pub fn size(&self) -> usize {
        size_of::<Reply>()
            + match self {
                Reply::Status(text) | Reply::Error(text) | Reply::Verbatim(text) => text.len(),
                Reply::Bulk(value) => value.len(),
                Reply::Array(items) => items.iter().map(Reply::size).sum(),
                Reply::Integer(_) | Reply::Nil | Reply::Aborted | Reply::Map(_) => 0,
            }
    }

    /// Appends the reply to `output`.
    ///
    /// The library encodes only whole frames, by copying. Arrays and large values are therefore framed here.
    pub fn encode(self, is_resp3: bool, output: &mut Output) {
        let tail = output.tail();
        let encoded = match self {
            // The library has no null array.
            Reply::Aborted if !is_resp3 => return tail.extend_from_slice(b"*-1\r\n"),
            Reply::Array(items) => {
                tail.extend_from_slice(format!("*{}\r\n", items.len()).as_bytes());
                return items.into_iter().for_each(|item| item.encode(is_resp3, output));
            }
            Reply::Bulk(value) if value.len() >= SHARED_BYTES => {
                tail.extend_from_slice(format!("${}\r\n", value.len()).as_bytes());
                output.push(value);
                return output.tail().extend_from_slice(b"\r\n");
            }
            _ if is_resp3 => {
                resp3::encode::complete::extend_encode(tail, &self.into_resp3(), false)
            }
            _ => resp2::encode::extend_encode(tail, &self.into_resp2(), false),
        };
        assert!(encoded.is_ok(), "the output grows to fit a reply: {encoded:?}");
    }

    fn into_resp2(self) -> Resp2 {
        match self {
            Reply::Status(text) => Resp2::SimpleString(one_line(text).into()),
            Reply::Error(text) => Resp2::Error(one_line(text).into()),
            Reply::Integer(number) => Resp2::Integer(number),
            Reply::Bulk(value) => Resp2::BulkString(value),
            Reply::Verbatim(text) => Resp2::BulkString(text.into()),
            Reply::Nil | Reply::Aborted => Resp2::Null,
            Reply::Array(items) => Resp2::Array(items.into_iter().map(Reply::into_resp2).collect()),
            Reply::Map(pairs) => {
                let items = pairs.into_iter().flat_map(|(name, value)| [Reply::text(name), value]);
                Resp2::Array(items.map(Reply::into_resp2).collect())
            }
        }
    }

    fn into_resp3(self) -> Resp3 {
        let attributes = None;
        match self {
            Reply::Status(text) => Resp3::SimpleString { data: one_line(text).into(), attributes },
            Reply::Error(text) => Resp3::SimpleError { data: one_line(text).into(), attributes },
            Reply::Integer(data) => Resp3::Number { data, attributes },
            Reply::Bulk(data) => Resp3::BlobString { data, attributes },
            Reply::Verbatim(text) => Resp3::VerbatimString {
                data: text.into(),
                format: VerbatimStringFormat::Text,
                attributes,
            },
            Reply::Nil | Reply::Aborted => Resp3::Null,
            Reply::Array(items) => Resp3::Array {
                data: items.into_iter().map(Reply::into_resp3).collect(),
                attributes,
            },
            Reply::Map(pairs) => {
                let pairs = pairs
                    .into_iter()
                    .map(|(name, value)| (Reply::text(name).into_resp3(), value.into_resp3()));
                Resp3::Map { data: pairs.collect(), attributes }
            }
        }
    }
}

/// A line break in a caller's text would start a reply of its own.
fn one_line(text: String) -> String {
    text.replace(['\r', '\n'], " ")
}
