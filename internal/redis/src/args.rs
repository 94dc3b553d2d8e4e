//! Reads a command's arguments.

use crate::reply::{Outcome, err};
use rdb_types::counter::parse_integer;

/// An argument as a keyword: in lower case, or empty if it is too long to be one.
pub fn word(arg: &[u8]) -> String {
    String::from_utf8_lossy(if arg.len() <= 32 { arg } else { &[] }).to_ascii_lowercase()
}

/// An argument in canonical decimal form.
pub fn integer(arg: &[u8]) -> Outcome<i64> {
    parse_integer(arg).map_or_else(|| err("value is not an integer or out of range"), Ok)
}
