//! A script's optional first line, `#!lua flags=...`.

use crate::reply::{Outcome, err, quoted};

/// Flags about memory, stale replicas and Redis Cluster, which have no effect.
const IGNORED_FLAGS: [&[u8]; 5] =
    [b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys", b""];

pub(super) struct Parsed<'a> {
    /// Whether the flags allow writes. `None` without a shebang.
    pub(super) may_write: Option<bool>,
    /// The Lua code, with its line numbers unchanged.
    pub(super) body: &'a [u8],
}

pub(super) fn parse(source: &[u8]) -> Outcome<Parsed<'_>> {
    if let Some(body) = source.strip_prefix(super::functions::SHEBANG) {
        return Ok(Parsed { may_write: None, body });
    }
    let Some(rest) = source.strip_prefix(b"#!") else {
        return Ok(Parsed { may_write: None, body: source });
    };
    let Some(end) = rest.iter().position(|byte| *byte == b'\n') else {
        return err("Invalid script shebang");
    };
    let (line, body) = rest.split_at(end);
    let mut words = line.split(u8::is_ascii_whitespace);
    let engine = words.next().unwrap_or_default();
    if !engine.eq_ignore_ascii_case(b"lua") {
        return err(format_args!("Unexpected engine in script shebang: {}", quoted(engine)));
    }
    let mut may_write = true;
    for option in words.filter(|word| !word.is_empty()) {
        let Some(flags) = option.strip_prefix(b"flags=") else {
            return err(format_args!("Unknown lua shebang option: {}", quoted(option)));
        };
        for flag in flags.split(|byte| *byte == b',') {
            if flag == b"no-writes" {
                may_write = false;
            } else if !IGNORED_FLAGS.contains(&flag) {
                return err(format_args!("Unexpected flag in script shebang: {}", quoted(flag)));
            }
        }
    }
    Ok(Parsed { may_write: Some(may_write), body })
}
