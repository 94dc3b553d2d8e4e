//! `COPY` to another database, as a read in one namespace followed by a write in the other.
//!
//! The two commands are not in the table. Clients cannot call them, so [`WRITE`] can trust its arguments to be a stored value.

use super::{rows_to_copy, store};
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::collection::{Collection, corrupt};
use crate::command::{Command, ONE, read, write};
use crate::db::Db;
use crate::parse::Args;
use crate::reply::{Outcome, Reply, syntax_error};
use crate::storage::Value;
use bytes::Bytes;
use rdb_types::collection::Kind;
use rdb_types::{Deadline, Expiry};

/// Takes the arguments of `COPY`. Replies with the source's type, expiry, value and rows, or with nothing if it is missing.
pub static READ: Command = read("copy|read", -3, ONE, read_source);
/// Takes the result of [`write_args`], and gives the reply of `COPY`.
pub static WRITE: Command = write("copy|write", -6, ONE, write_copy);

/// The options of `COPY`.
#[derive(Default)]
pub struct Options {
    /// Whether an existing destination is overwritten.
    pub replaces: bool,
    /// The number of the destination's database.
    pub database: Option<i64>,
}

impl Options {
    /// Parses the arguments, including the name and the keys.
    pub fn parse(args: &[Bytes]) -> Outcome<Options> {
        let (mut options, mut rest) = (Options::default(), args.iter().skip(3));
        while let Some(option) = rest.next() {
            match &*word(option) {
                "replace" => options.replaces = true,
                "db" => {
                    options.database =
                        Some(rest.next().map_or_else(syntax_error, |it| integer(it))?)
                }
                _ => return syntax_error(),
            }
        }
        Ok(options)
    }
}

/// The arguments of [`WRITE`] for a reply of [`READ`]. Returns `None` if that has no value.
pub fn write_args(to: &Bytes, replaces: bool, source: &Reply) -> Option<Args> {
    let Reply::Array(parts) = source else {
        return None;
    };
    let parts = parts.iter().filter_map(|part| match part {
        Reply::Bulk(bytes) => Some(bytes.clone()),
        _ => None,
    });
    let head = [WRITE.name.into(), to.clone(), u8::from(replaces).to_string().into()];
    Some(head.into_iter().chain(parts).collect())
}

fn read_source(db: &mut Db, args: &[Bytes]) -> Outcome {
    let Some(value) = db.get_any(&args[1])? else {
        return Ok(Reply::Nil);
    };
    let rows = match value.kind.is_collection() {
        true => rows_to_copy(db, &Collection::of(&args[1], value.clone())?, &args[2])?,
        false => Vec::new(),
    };
    let deadline = match value.expiry {
        Expiry::At(deadline) => deadline,
        other => Deadline::at(db.expires_at(other).unwrap_or(0).unsigned_abs()),
    };
    let head = [(value.kind as u8).to_string().into(), deadline.encode(), value.bytes];
    Ok(Reply::bulks(head.into_iter().chain(rows.into_iter().flat_map(<[Bytes; 2]>::from))))
}

fn write_copy(db: &mut Db, args: &[Bytes]) -> Outcome {
    let [_, to, replaces, kind, deadline, bytes, rows @ ..] = args else {
        return syntax_error();
    };
    db.require(Needs::Atomics)?;
    if integer(replaces)? == 0 && db.exists(to)? {
        return Ok(false.into());
    }
    let kind = Kind::from_number(integer(kind)? as u32).ok_or_else(|| corrupt("type"))?;
    let expiry = match Deadline::decode(deadline) {
        Deadline::NEVER => Expiry::Never,
        deadline => Expiry::At(deadline),
    };
    let rows = rows.as_chunks().0.iter().map(|[key, value]| (key.clone(), value.clone())).collect();
    store(db, to, Value { kind, bytes: bytes.clone(), expiry }, rows)?;
    Ok(true.into())
}
