//! `OBJECT` and `MEMORY USAGE`. FlareDB has one encoding for each type, and reports the one that Valkey would choose.

use super::live_ranges;
use crate::args::{integer, word};
use crate::collection::Collection;
use crate::command::{Command, NONE, read};
use crate::db::Db;
use crate::members::member_of;
use crate::reply::{Abort, Outcome, Reply, err, syntax_error, unknown_subcommand};
use bytes::Bytes;
use rdb_types::collection::Kind;
use rdb_types::counter::parse_integer;

pub(crate) static COMMANDS: &[Command] = &[
    read("object", -2, NONE, object).with_keys(key),
    read("memory", -2, NONE, memory).with_keys(key),
];

const HELP: [&str; 6] = [
    "OBJECT <subcommand> [<key>]. Subcommands are:",
    "ENCODING <key>: the encoding that Valkey would use for the value.",
    "FREQ <key>: the logarithmic counter of its reads, under an LFU policy.",
    "IDLETIME <key>: always 0.",
    "REFCOUNT <key>: always 1.",
    "HELP: this text.",
];

// Valkey's default thresholds.
const MAX_EMBEDDED_BYTES: usize = 44;
pub(crate) const MAX_PACKED_ELEMENT_BYTES: usize = 64;
const MAX_PACKED_LIST_BYTES: usize = 8 << 10;
const MAX_PACKED_FIELDS: u64 = 512;
const MAX_PACKED_MEMBERS: u64 = 128;
const MAX_INTSET_MEMBERS: u64 = 512;

const MAX_SAMPLES: usize = 1024;

fn key(args: &[Bytes]) -> &[Bytes] {
    args.get(2..3).unwrap_or_default()
}

/// One row for each element.
fn elements<'a>(
    db: &'a Db,
    of: &Collection,
) -> Result<impl Iterator<Item = Result<(Bytes, Bytes), Abort>> + 'a, Abort> {
    Ok(db.rows(of, live_ranges(of)?.pop().unwrap_or_default(), false).take(of.count as usize))
}

fn encoding(db: &Db, of: &Collection) -> Result<&'static str, Abort> {
    // Stops at the first element that fails.
    let all = |most: u64, fits: &mut dyn FnMut(&[u8], &[u8]) -> bool| {
        if of.count > most {
            return Ok(false);
        }
        let mut members = elements(db, of)?.map(|row| row.map(member_of));
        let misfit = members.find(|it| !it.as_ref().is_ok_and(|(name, value)| fits(name, value)));
        misfit.transpose().map(|misfit| misfit.is_none())
    };
    let is_short =
        &mut |name: &[u8], value: &[u8]| name.len().max(value.len()) <= MAX_PACKED_ELEMENT_BYTES;
    let mut list_bytes = 0;
    let fits_list = &mut |_: &[u8], item: &[u8]| {
        list_bytes += item.len() + 2;
        list_bytes <= MAX_PACKED_LIST_BYTES
    };
    Ok(match of.kind {
        Kind::Hash if db.next_deadline(of)?.is_none() && all(MAX_PACKED_FIELDS, is_short)? => {
            "listpack"
        }
        Kind::Set if all(MAX_INTSET_MEMBERS, &mut |it, _| parse_integer(it).is_some())? => "intset",
        Kind::Set | Kind::SortedSet if all(MAX_PACKED_MEMBERS, is_short)? => "listpack",
        Kind::List if all(MAX_PACKED_LIST_BYTES as u64, fits_list)? => "listpack",
        Kind::List => "quicklist",
        Kind::SortedSet => "skiplist",
        Kind::Stream => "stream",
        _ => "hashtable",
    })
}

fn object(db: &mut Db, args: &[Bytes]) -> Outcome {
    let name = word(&args[1]);
    let key = match (&*name, &args[2..]) {
        ("help", []) => return Ok(Reply::Array(HELP.map(|it| Reply::Status(it.into())).into())),
        ("encoding" | "freq" | "idletime" | "refcount", [key]) => key,
        _ => return unknown_subcommand(args),
    };
    let Some(value) = db.get_any(key)? else {
        return Ok(Reply::Nil);
    };
    Ok(Reply::text(match &*name {
        "freq" => {
            let Some(count) = db.storage.read_count(key) else {
                return err(
                    "An LFU maxmemory policy is not selected, access frequency not tracked.",
                );
            };
            // The counter that Valkey would have, on average.
            return Ok(Reply::Integer((5 + count.div_ceil(5).isqrt()).min(255).into()));
        }
        "idletime" => return Ok(Reply::Integer(0)),
        "refcount" => return Ok(Reply::Integer(1)),
        _ if value.kind.is_collection() => encoding(db, &Collection::of(key, value)?)?,
        _ if parse_integer(&value.bytes).is_some() => "int",
        _ if value.bytes.len() <= MAX_EMBEDDED_BYTES => "embstr",
        _ => "raw",
    }))
}

/// Estimates the bytes of a key, its value and its elements, before compression.
fn memory(db: &mut Db, args: &[Bytes]) -> Outcome {
    let ("usage", [key, options @ ..]) = (&*word(&args[1]), &args[2..]) else {
        return unknown_subcommand(args);
    };
    let mut samples = 5;
    for option in options.chunks(2) {
        samples = match option {
            [name, count] if word(name) == "samples" => match integer(count)? {
                ..0 => return syntax_error(),
                0 => MAX_SAMPLES,
                count => MAX_SAMPLES.min(count as usize),
            },
            _ => return syntax_error(),
        };
    }
    let Some(value) = db.get_any(key)? else {
        return Ok(Reply::Nil);
    };
    let mut bytes = key.len() + value.bytes.len();
    if value.kind.is_collection() {
        let of = Collection::of(key, value)?;
        let sizes = elements(db, &of)?.take(samples);
        let sizes = sizes.map(|row| row.map(|(subkey, it)| key.len() + subkey.len() + it.len()));
        let sizes: Vec<usize> = sizes.collect::<Result<_, _>>()?;
        let rows = of.count as usize * if of.kind == Kind::SortedSet { 2 } else { 1 };
        bytes += sizes.iter().sum::<usize>().saturating_mul(rows) / sizes.len().max(1);
    }
    Ok(bytes.into())
}
