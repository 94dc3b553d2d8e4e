//! Tries a Lua pattern under the script's time limit before Lua's own matcher gets it.
//!
//! That matcher backtracks in C, where nothing can interrupt it, and recurses without a limit. This one takes the same
//! steps (Lua 5.1 manual, section 5.4.1), so a pattern that finishes here finishes there.

use std::cell::Cell;

const MAX_DEPTH: usize = 200;
const STEPS_PER_CHECK: usize = 4096;

type Checked<T> = mlua::Result<T>;

/// Searches from the 1-based position `start`, for the first match or for all. `check` ends the search with an error.
pub(super) fn try_match(
    text: &[u8],
    pattern: &[u8],
    start: i64,
    is_global: bool,
    check: &dyn Fn() -> Checked<()>,
) -> Checked<()> {
    let (pattern, is_anchored) =
        pattern.strip_prefix(b"^").map_or((pattern, false), |rest| (rest, true));
    if pattern.contains(&0) {
        return Err(mlua::Error::runtime("a pattern cannot contain a zero byte; use %z"));
    }
    let matcher = Matcher { text, check, steps: Cell::new(0) };
    let start = if start < 0 { start + text.len() as i64 } else { start - 1 };
    let mut at = (start.max(0) as usize).min(text.len());
    while at <= text.len() {
        let end = matcher.end_of_match(at, pattern, &mut Vec::new(), 0)?;
        if is_anchored || (end.is_some() && !is_global) {
            break;
        }
        at = end.unwrap_or(0).max(at + 1);
    }
    Ok(())
}

struct Matcher<'a> {
    text: &'a [u8],
    check: &'a dyn Fn() -> Checked<()>,
    steps: Cell<usize>,
}

/// The start of a capture, and its end once it is closed.
type Capture = (usize, Option<usize>);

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
                    captures.push((at, None));
                    let end = self.end_of_match(at, rest, captures, depth + 1);
                    captures.pop();
                    return end;
                }
                [b')', rest @ ..] => {
                    let Some(open) = captures.iter().rposition(|(_, end)| end.is_none()) else {
                        return Ok(None);
                    };
                    captures[open].1 = Some(at);
                    let end = self.end_of_match(at, rest, captures, depth + 1);
                    captures[open].1 = None;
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
                    let Some((start, Some(end))) = captures.get(usize::from(digit - b'1')) else {
                        return Ok(None);
                    };
                    self.step(end - start)?;
                    // Lua never matches a reference to a position capture, but does match an empty one.
                    if start == end {
                        return Err(mlua::Error::runtime("pattern too complex"));
                    }
                    self.text[at..]
                        .starts_with(&self.text[*start..*end])
                        .then_some((at + end - start, rest))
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

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    #[test]
    fn matches_end_where_those_of_lua_end() {
        let lua = mlua::Lua::new();
        let find: mlua::Function = lua.load("string.find").eval().unwrap();
        let items = [
            "a", "b", ".", "%d", "%A", "[a-b]", "[^a]", "[]a]", "[%d-]", "*", "+", "-", "?", "(",
            ")", "%1", "%bab", "%f[a]", "$", "%.",
        ];
        let (mut rng, mut matched) = (StdRng::seed_from_u64(1), 0);
        for _ in 0..20_000 {
            let mut draw = |from: &[&str], most| -> String {
                (0..rng.random_range(1..=most))
                    .map(|_| from[rng.random_range(0..from.len())])
                    .collect()
            };
            let (pattern, text) = (draw(&items, 6), draw(&["a", "a", "b", "1", "-", "."], 8));
            let matcher = Matcher { text: text.as_bytes(), check: &|| Ok(()), steps: Cell::new(0) };
            let ours = matcher.end_of_match(0, pattern.as_bytes(), &mut Vec::new(), 0);
            let theirs =
                find.call::<(Option<usize>, Option<usize>)>((&*text, format!("^{pattern}")));
            if let (Ok(ours), Ok((_, theirs))) = (ours, theirs) {
                assert_eq!(ours, theirs, "{pattern:?} on {text:?}");
                matched += usize::from(ours.is_some());
            }
        }
        assert!(matched > 1000, "{matched}");
    }
}
