//! Reads a command's arguments.

use crate::reply::{Outcome, err};
use rdb_types::counter::parse_integer;
use std::time::Duration;

/// An argument as a keyword: in lower case, or empty if it is too long to be one.
pub fn word(arg: &[u8]) -> String {
    String::from_utf8_lossy(if arg.len() <= 32 { arg } else { &[] }).to_ascii_lowercase()
}

/// An argument in canonical decimal form.
pub fn integer(arg: &[u8]) -> Outcome<i64> {
    parse_integer(arg).map_or_else(|| err("value is not an integer or out of range"), Ok)
}

/// An integer whose negation is an integer too.
pub(crate) fn negatable(arg: &[u8]) -> Outcome<i64> {
    const MAX: i64 = i64::MAX;
    match integer(arg)? {
        i64::MIN => err(format_args!("value is out of range, value must between -{MAX} and {MAX}")),
        count => Ok(count),
    }
}

/// An integer with a minimum. Anything else fails with `complaint`.
pub(crate) fn at_least(least: u64, arg: &[u8], complaint: &str) -> Outcome<u64> {
    let number = integer(arg).ok().and_then(|number| u64::try_from(number).ok());
    number.filter(|number| *number >= least).map_or_else(|| err(complaint), Ok)
}

/// The timeout of a blocking pop, in seconds. 0 means none.
pub(crate) fn timeout(arg: &[u8]) -> Outcome<Option<Duration>> {
    let seconds = std::str::from_utf8(arg).ok().and_then(|text| text.parse::<f64>().ok());
    match seconds.filter(|seconds| !seconds.is_nan()).map(|seconds| (seconds * 1000.0).ceil()) {
        None => err("timeout is not a float or out of range"),
        Some(ms) if ms < 0.0 => err("timeout is negative"),
        Some(ms) if ms >= i64::MAX as f64 => err("timeout is out of range"),
        Some(ms) => Ok((ms > 0.0).then(|| Duration::from_millis(ms as u64))),
    }
}
