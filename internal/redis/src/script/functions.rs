//! Checks libraries of functions, and turns a call of one into a script.
//!
//! That script is the library under another first line, with the function's name as its last argument. It is cached and
//! sent to other stores like any script. The library's own code runs before each call, so no state outlasts one.

use crate::memory::Memory;
use crate::reply::{Outcome, Reply, err, quoted};
use bytes::Bytes;

pub(super) const SHEBANG: &[u8] = b"#!library";

/// A function's name, description and flags.
pub type Function = (String, Option<Bytes>, Vec<String>);

fn split_first_line(library: &[u8]) -> (&[u8], &[u8]) {
    library.split_at(library.iter().position(|byte| *byte == b'\n').unwrap_or(library.len()))
}

/// The script that calls a library's functions.
pub fn script_of(library: &[u8]) -> Bytes {
    [SHEBANG, split_first_line(library).1].concat().into()
}

fn checked_name(what: &str, name: &[u8]) -> Outcome<String> {
    if name.is_empty() || !name.iter().all(|it| it.is_ascii_alphanumeric() || *it == b'_') {
        return err(format_args!(
            "{what} names can only contain letters, numbers, or underscores(_) and must be at least one character long"
        ));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

fn name_of(library: &[u8]) -> Outcome<String> {
    let Some(line) = split_first_line(library).0.strip_prefix(b"#!") else {
        return err("Missing library metadata");
    };
    let mut words = line.split(u8::is_ascii_whitespace);
    let (engine, mut name) = (words.next().unwrap_or_default(), None);
    for word in words.filter(|it| !it.is_empty()) {
        match word.strip_prefix(b"name=") {
            None => {
                return err(format_args!(
                    "Invalid metadata value given: {}",
                    quoted(word).trim_matches('\'')
                ));
            }
            Some(_) if name.is_some() => {
                return err("Invalid metadata value, name argument was given multiple times");
            }
            Some([b'"', given @ .., b'"'] | given) => name = Some(given),
        }
    }
    match name {
        None => err("Library name was not given"),
        Some(_) if !engine.eq_ignore_ascii_case(b"lua") => {
            err(format_args!("Engine {} not found", quoted(engine)))
        }
        Some(name) => checked_name("Library", name),
    }
}

/// Runs a library's code without data, and returns its name and functions.
pub fn inspect(library: &[u8]) -> Outcome<(String, Vec<Function>)> {
    let name = name_of(library)?;
    let rows = match Memory::default().execute(&["eval_ro".into(), script_of(library), "0".into()])
    {
        Reply::Array(rows) if !rows.is_empty() => rows,
        Reply::Error(text) => {
            return match text.strip_prefix("ERR Error compiling script (new function)") {
                Some(cause) => err(format_args!("Error compiling function{cause}")),
                None => err(format_args!("Error registering functions: {text}")),
            };
        }
        _ => return err("No functions registered"),
    };
    let functions = rows.into_iter().map(|row| {
        let cells = if let Reply::Array(cells) = row { cells } else { Vec::new() };
        let mut cells =
            cells.into_iter().map(|it| if let Reply::Bulk(text) = it { Some(text) } else { None });
        let (name, description) =
            (cells.next().flatten().unwrap_or_default(), cells.next().flatten());
        let flags = cells.flatten().map(|it| String::from_utf8_lossy(&it).into_owned());
        Ok((checked_name("Function", &name)?, description, flags.collect()))
    });
    Ok((name, functions.collect::<Outcome<_>>()?))
}
