//! Tries a Lua pattern under the script's time limit before Lua's own matcher gets it.
//!
//! That matcher backtracks in C, where nothing can interrupt it, and recurses without a limit. This one takes the same
//! steps (Lua 5.1 manual, section 5.4.1), so a pattern that finishes here finishes there. `testing/properties` compares the two.

use std::cell::Cell;
use std::ops::Range;

const MAX_DEPTH: usize = 200;
const STEPS_PER_CHECK: usize = 4096;

type Checked<T> = mlua::Result<T>;

/// The library function that will search. A `start` counts from 1, or from the end if it is negative.
#[derive(Clone, Copy)]
pub(super) enum Search {
    Plain { start: i64 },
    Find { start: i64 },
    Match { start: i64 },
    Gmatch,
    Gsub { most: i64 },
}

/// The number of matches, and the bounds of the last.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Found {
    pub(super) count: usize,
    pub(super) last: Range<usize>,
}

/// Makes the search that Lua will make. `check` ends it with an error.
pub(super) fn try_match(
    text: &[u8],
    whole_pattern: &[u8],
    search: Search,
    check: &dyn Fn() -> Checked<()>,
) -> Checked<Found> {
    // Except in a plain search, Lua stops reading a pattern at a zero byte.
    let pattern = whole_pattern.split(|byte| *byte == 0).next().unwrap_or_default();
    let has_specials = pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte));
    let (start, most, is_plain) = match search {
        Search::Plain { start } => (start, 1, true),
        Search::Find { start } => (start, 1, !has_specials),
        Search::Match { start } => (start, 1, false),
        Search::Gmatch => (1, i64::MAX, false),
        Search::Gsub { most } => (1, most, false),
    };
    let is_anchored = pattern.starts_with(b"^") && !is_plain && !matches!(search, Search::Gmatch);
    let pattern = &pattern[usize::from(is_anchored)..];
    let matcher = Matcher { text, check, steps: Cell::new(0) };
    let start = if start < 0 { start + text.len() as i64 } else { start - 1 };
    let (mut at, mut found) = ((start.max(0) as usize).min(text.len()), Found::default());
    while at <= text.len() && (found.count as i64) < most {
        let end = if is_plain {
            matcher.literal(at, whole_pattern)?
        } else {
            matcher.end_of_match(at, pattern, &mut Vec::new(), 0)?
        };
        if let Some(end) = end {
            found = Found { count: found.count + 1, last: at..end };
        }
        if is_anchored {
            break;
        }
        at = end.unwrap_or(0).max(at + 1);
    }
    Ok(found)
}

struct Matcher<'a> {
    text: &'a [u8],
    check: &'a dyn Fn() -> Checked<()>,
    steps: Cell<usize>,
}

#[derive(Clone, Copy)]
enum Capture {
    Open(usize),
    Closed(usize, usize),
    /// `()`, which no back-reference matches.
    Position,
}

impl Matcher<'_> {
    fn step(&self, cost: usize) -> Checked<()> {
        self.steps.set(self.steps.get() + cost);
        if self.steps.get() < STEPS_PER_CHECK {
            return Ok(());
        }
        self.steps.set(0);
        (self.check)()
    }

    /// A malformed pattern counts as no match. Lua reports it.
    fn end_of_match(
        &self,
        mut at: usize,
        mut pattern: &[u8],
        captures: &mut Vec<Capture>,
        depth: usize,
    ) -> Checked<Option<usize>> {
        if depth > MAX_DEPTH {
            return Err(mlua::Error::runtime("pattern too complex"));
        }
        loop {
            self.step(1)?;
            let next = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok(Some(at).filter(|at| *at == self.text.len())),
                [b'(', rest @ ..] => {
                    let after_position = rest.strip_prefix(b")");
                    captures.push(after_position.map_or(Capture::Open(at), |_| Capture::Position));
                    let end =
                        self.end_of_match(at, after_position.unwrap_or(rest), captures, depth + 1);
                    captures.pop();
                    return end;
                }
                [b')', rest @ ..] => {
                    let open =
                        captures.iter().enumerate().rfind(|(_, it)| matches!(it, Capture::Open(_)));
                    let Some((index, &Capture::Open(start))) = open else { return Ok(None) };
                    captures[index] = Capture::Closed(start, at);
                    let end = self.end_of_match(at, rest, captures, depth + 1);
                    captures[index] = Capture::Open(start);
                    return end;
                }
                [b'%', b'b', open, close, rest @ ..] => {
                    self.balanced(at, *open, *close)?.zip(Some(rest))
                }
                [b'%', b'f', rest @ ..] => {
                    let (set, rest) = rest.split_at(item_length(rest));
                    self.step(set.len())?;
                    let byte = |at: Option<usize>| {
                        at.and_then(|at| self.text.get(at)).copied().unwrap_or(0)
                    };
                    (!is_in_set(set, byte(at.checked_sub(1))) && is_in_set(set, byte(Some(at))))
                        .then_some((at, rest))
                }
                [b'%', digit @ b'1'..=b'9', rest @ ..] => {
                    let Some(&Capture::Closed(start, end)) =
                        captures.get(usize::from(digit - b'1'))
                    else {
                        return Ok(None);
                    };
                    self.literal(at, &self.text[start..end])?.zip(Some(rest))
                }
                _ => {
                    let (item, rest) = pattern.split_at(item_length(pattern));
                    if let [repeat @ (b'?' | b'*' | b'+' | b'-'), rest @ ..] = rest {
                        return self.repeated(at, (item, *repeat), rest, captures, depth + 1);
                    }
                    self.has(at, item)?.then_some((at + 1, rest))
                }
            };
            let Some(next) = next else { return Ok(None) };
            (at, pattern) = next;
        }
    }

    fn literal(&self, at: usize, bytes: &[u8]) -> Checked<Option<usize>> {
        self.step(1 + bytes.len() / 16)?;
        Ok(self.text[at..].starts_with(bytes).then_some(at + bytes.len()))
    }

    fn has(&self, at: usize, item: &[u8]) -> Checked<bool> {
        self.step(item.len())?;
        Ok(self.text.get(at).is_some_and(|byte| is_in_set(item, *byte)))
    }

    fn repeated(
        &self,
        at: usize,
        (item, repeat): (&[u8], u8),
        rest: &[u8],
        captures: &mut Vec<Capture>,
        depth: usize,
    ) -> Checked<Option<usize>> {
        let mut end = at;
        while matches!((repeat, end - at), (b'*' | b'+', _) | (b'?', 0)) && self.has(end, item)? {
            end += 1;
        }
        while end > at || repeat != b'+' {
            let found = self.end_of_match(end, rest, captures, depth)?;
            match repeat {
                _ if found.is_some() => return Ok(found),
                b'-' if self.has(end, item)? => end += 1,
                b'?' | b'*' | b'+' if end > at => end -= 1,
                _ => break,
            }
        }
        Ok(None)
    }

    fn balanced(&self, at: usize, open: u8, close: u8) -> Checked<Option<usize>> {
        let mut depth = 0;
        for (position, byte) in self.text.iter().enumerate().skip(at) {
            self.step(1)?;
            match *byte {
                byte if byte == close && depth == 1 => return Ok(Some(position + 1)),
                byte if byte == close && depth > 0 => depth -= 1,
                byte if byte == open => depth += 1,
                _ if depth == 0 => break,
                _ => {}
            }
        }
        Ok(None)
    }
}

/// The length of the character, class or set at the start of a pattern.
fn item_length(pattern: &[u8]) -> usize {
    let mut end = match pattern {
        [b'[', b'^', ..] => 2,
        [b'[', ..] => 1,
        [b'%', _, ..] => return 2,
        _ => return pattern.len().min(1),
    };
    while let Some(byte) = pattern.get(end) {
        end += if *byte == b'%' { 2 } else { 1 };
        if pattern.get(end) == Some(&b']') {
            return end + 1;
        }
    }
    pattern.len()
}

fn is_in_set(item: &[u8], byte: u8) -> bool {
    let (mut set, is_negated) = match item {
        [b'.'] => return true,
        [b'%', class] => return is_in_class(*class, byte),
        [b'[', b'^', set @ .., b']'] => (set, true),
        [b'[', set @ .., b']'] => (set, false),
        _ => return item == [byte],
    };
    loop {
        let (is_found, rest) = match set {
            [] => return is_negated,
            [b'%', class, rest @ ..] => (is_in_class(*class, byte), rest),
            [from, b'-', to, rest @ ..] => ((*from..=*to).contains(&byte), rest),
            [literal, rest @ ..] => (*literal == byte, rest),
        };
        if is_found {
            return !is_negated;
        }
        set = rest;
    }
}

fn is_in_class(class: u8, byte: u8) -> bool {
    let is_member = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_member != class.is_ascii_uppercase()
}
