//! Redis's glob patterns, on bytes: `*`, `?`, `[a-z]`, `[^a]` and backslash escapes.

use crate::reply::{Outcome, err};
use bytes::Bytes;

/// Matching takes time in proportion to this times the key's length.
const MAX_PATTERN_BYTES: usize = 1024;

/// Whether matching patterns of this total length against texts of this total length may take a millisecond.
pub fn is_costly(pattern_bytes: usize, text_bytes: usize) -> bool {
    pattern_bytes.saturating_mul(text_bytes) > 1 << 19
}

/// A pattern of bounded length.
#[derive(Clone)]
pub struct Glob(Bytes);

impl Glob {
    /// Fails if the pattern is too long.
    pub fn new(pattern: &Bytes) -> Outcome<Glob> {
        match pattern.len() {
            ..=MAX_PATTERN_BYTES => Ok(Glob(pattern.clone())),
            _ => err(format_args!("a pattern may have {MAX_PATTERN_BYTES} bytes")),
        }
    }

    /// The literal prefix of every match.
    pub fn prefix(&self) -> Bytes {
        self.0.slice(..self.0.iter().take_while(|byte| !b"*?[\\".contains(byte)).count())
    }

    /// See [`is_costly`].
    pub fn is_costly(&self, text_bytes: usize) -> bool {
        is_costly(self.0.len(), text_bytes)
    }

    /// Whether the pattern matches all of `text`.
    pub fn matches(&self, mut text: &[u8]) -> bool {
        let mut pattern = &self.0[..];
        // Backtracking only ever needs to extend the last star.
        let mut star: Option<(&[u8], &[u8])> = None;
        loop {
            if let [b'*', rest @ ..] = pattern {
                (pattern, star) = (rest, Some((rest, text)));
                continue;
            }
            let [byte, after @ ..] = text else {
                return pattern.is_empty();
            };
            (pattern, text) = match (match_one(pattern, *byte), star) {
                (Some(rest), _) => (rest, after),
                (None, Some((rest, [_, later @ ..]))) => *star.insert((rest, later)),
                (None, _) => return false,
            };
        }
    }
}

/// The rest of the pattern, if its first element matches `byte`.
fn match_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (mut class, is_negated) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (class, true),
        [b'[', class @ ..] => (class, false),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            return (*literal == byte).then_some(rest);
        }
    };
    let mut is_found = false;
    loop {
        let (from, to, rest) = match class {
            [] => return (is_found != is_negated).then_some(class),
            [b']', rest @ ..] => return (is_found != is_negated).then_some(rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_found |= (*from..=*to).contains(&byte);
        class = rest;
    }
}
