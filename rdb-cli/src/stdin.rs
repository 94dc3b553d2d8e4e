//! Gives standard input to one argument.
//!
//! Invariant: no argument reads what another has left. After `--password-file /dev/stdin`, `put KEY -` would otherwise
//! store nothing from a pipe, and the password from a file.

use std::io::{self, IsTerminal};
use std::path::Path;
use std::sync::OnceLock;

const PATHS: [&str; 3] = ["/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"];

static READER: OnceLock<&'static str> = OnceLock::new();

/// Reserves standard input for `reader`. A terminal can supply any number of inputs.
pub(crate) fn claim(reader: &'static str) -> Result<(), String> {
    let first = *READER.get_or_init(|| reader);
    match first == reader || io::stdin().is_terminal() {
        true => Ok(()),
        false => Err(format!(
            "standard input cannot hold both {first} and {reader}: put one of them in a file"
        )),
    }
}

/// Like [`claim`], if `path` is a name of standard input.
pub(crate) fn claim_if_named(path: &Path, reader: &'static str) -> Result<(), String> {
    match PATHS.iter().any(|name| path == Path::new(name)) {
        true => claim(reader),
        false => Ok(()),
    }
}
