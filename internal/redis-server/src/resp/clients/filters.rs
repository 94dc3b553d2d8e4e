//! Parses the filters of `CLIENT LIST` and `CLIENT KILL`. [`crate::clients`] applies them on each store.

use crate::resp::failure::{Outcome, err};
use bytes::Bytes;
use rdb_proto::raft::ClientFilter;
use rdb_proto::raft::client_filter::Test;
use rdb_redis::args::word;
use rdb_redis::reply::{quoted, syntax_error};
use rdb_types::counter::parse_integer;

/// Every store tests each of its connections against each argument.
const MAX_ARGUMENTS: usize = 1024;
const MAX_ARGUMENT_BYTES: usize = 1024;
/// The flags that Valkey knows. A connection here can have `b`, `x`, `P` and `N`.
const FLAGS: &str = "ABEIMNOPRSTUbcdeirtux";

fn filter(field: &str, test: Test, values: impl IntoIterator<Item: ToString>) -> ClientFilter {
    let values = values.into_iter().map(|value| value.to_string()).collect();
    ClientFilter { field: field.to_owned(), test: test.into(), values, is_negated: false }
}

fn negated(filter: ClientFilter) -> ClientFilter {
    ClientFilter { is_negated: !filter.is_negated, ..filter }
}

/// Selects every connection but one.
pub(super) fn other_than(id: i64) -> ClientFilter {
    negated(filter("id", Test::Is, [id]))
}

/// Parses pairs of a filter's name and its value. `skips_caller` is the default of `SKIPME`.
pub(super) fn parse(
    mut args: &[Bytes],
    caller: i64,
    mut skips_caller: bool,
) -> Outcome<Vec<ClientFilter>> {
    if args.len() > MAX_ARGUMENTS || args.iter().any(|arg| arg.len() > MAX_ARGUMENT_BYTES) {
        return err(format_args!(
            "filters may have {MAX_ARGUMENTS} arguments of up to {MAX_ARGUMENT_BYTES} bytes"
        ));
    }
    let mut filters = Vec::new();
    while let [name, value, ..] = args {
        let name = word(name);
        let positive = name.strip_prefix("not-");
        let mut count = 1;
        match (&*name, &*word(value)) {
            ("skipme", answer @ ("yes" | "no")) => skips_caller = answer == "yes",
            ("maxage", _) => filters.push(at_least("age", &name, value)?),
            ("idle", _) => filters.push(at_least("idle", &name, value)?),
            _ => {
                let parsed = match positive.unwrap_or(&name) {
                    "id" => ids(&args[1..]).inspect(|ids| count = ids.values.len())?,
                    name => by_value(name, value)?,
                };
                filters.push(if positive.is_some() { negated(parsed) } else { parsed });
            }
        }
        args = &args[1 + count..];
    }
    if !args.is_empty() {
        return Ok(syntax_error()?);
    }
    filters.extend(skips_caller.then(|| other_than(caller)));
    Ok(filters)
}

/// Selects the numbers at the start of `args`.
fn ids(args: &[Bytes]) -> Outcome<ClientFilter> {
    let ids: Vec<i64> = args.iter().map_while(|arg| parse_integer(arg)).collect();
    match ids.iter().min() {
        None => Ok(syntax_error()?),
        Some(..=0) => err("client-id should be greater than 0"),
        Some(_) => Ok(filter("id", Test::Is, ids)),
    }
}

fn at_least(field: &str, name: &str, seconds: &[u8]) -> Outcome<ClientFilter> {
    match parse_integer(seconds) {
        None => err(format_args!("{name} is not an integer or out of range")),
        Some(..=0) => err(format_args!("{name} should be greater than 0")),
        Some(seconds) => Ok(filter(field, Test::AtLeast, [seconds])),
    }
}

fn by_value(name: &str, value: &[u8]) -> Outcome<ClientFilter> {
    let text = String::from_utf8_lossy(value);
    Ok(match name {
        "addr" | "laddr" | "ip" | "user" | "name" | "lib-name" | "lib-ver" => {
            filter(name, Test::Is, [text])
        }
        "db" => match parse_integer(value) {
            Some(number @ 0..) => filter(name, Test::Is, [number]),
            _ => return err("DB is not an integer or out of range"),
        },
        // A mistyped flag in `NOT-FLAGS` would select every connection.
        "flags" if text.is_empty() || !text.chars().all(|flag| FLAGS.contains(flag)) => {
            return err(format_args!(
                "Unknown flags found in the provided filter: {}",
                quoted(value)
            ));
        }
        "flags" => filter(name, Test::Contains, text.chars()),
        "type" => match &*word(value) {
            "pubsub" => filter("flags", Test::Contains, ['P']),
            "normal" => negated(filter("flags", Test::Contains, ['P'])),
            // No connection has these flags, because stores do not replicate through this port.
            "master" | "primary" => filter("flags", Test::Contains, ['M']),
            "slave" | "replica" => filter("flags", Test::Contains, ['S']),
            _ => return err(format_args!("Unknown client type {}", quoted(value))),
        },
        _ => return Ok(syntax_error()?),
    })
}
