//! `cjson.decode`. It builds Lua values directly, so the script's memory limit bounds it.

use super::limits::{Limits, MAX_NESTING, raise};
use mlua::{Lua, LuaString, Value};

struct Decoder<'a> {
    lua: &'a Lua,
    limits: &'a Limits,
    text: &'a [u8],
    at: usize,
    max_depth: usize,
    /// Whether to accept numbers that JSON lacks, such as `0x10`, `+1` and `inf`.
    allows_invalid_numbers: bool,
}

pub(super) fn decode(
    lua: &Lua,
    limits: &Limits,
    (text, max_depth, allows_invalid_numbers): (LuaString, usize, bool),
) -> mlua::Result<Value> {
    let (text, max_depth) = (&*text.as_bytes(), max_depth.min(MAX_NESTING));
    let mut decoder = Decoder { lua, limits, text, at: 0, max_depth, allows_invalid_numbers };
    let value = decoder.value(0)?;
    match decoder.peek() {
        None => Ok(value),
        Some(_) => decoder.expected("the end"),
    }
}

impl Decoder<'_> {
    fn expected<T>(&self, what: &str) -> mlua::Result<T> {
        let found = if self.at < self.text.len() { "invalid token" } else { "T_END" };
        raise(format_args!("Expected {what} but found {found} at character {}", self.at + 1))
    }

    /// Skips white space, and returns the byte after it.
    fn peek(&mut self) -> Option<u8> {
        while let Some(b' ' | b'\t' | b'\n' | b'\r') = self.text.get(self.at) {
            self.at += 1;
        }
        self.text.get(self.at).copied()
    }

    fn skip(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        match self.peek() {
            Some(b'[') => self.table(b']', depth + 1),
            Some(b'{') => self.table(b'}', depth + 1),
            Some(b'"') => self.string(),
            _ => self.word(),
        }
    }

    fn table(&mut self, close: u8, depth: usize) -> mlua::Result<Value> {
        self.at += 1;
        if depth > self.max_depth {
            let at = self.at;
            return raise(format_args!(
                "Found too many nested data structures ({depth}) at character {at}"
            ));
        }
        let table = self.lua.create_table()?;
        let mut count = 0_usize;
        while !self.skip(close) {
            if count > 0 && !self.skip(b',') {
                return self.expected(if close == b']' {
                    "comma or array end"
                } else {
                    "comma or object end"
                });
            }
            if count.is_multiple_of(1024) {
                self.limits.check()?;
            }
            count += 1;
            if close == b']' {
                table.raw_seti(count, self.value(depth)?)?;
                continue;
            }
            if self.peek() != Some(b'"') {
                return self.expected("object key string");
            }
            let key = self.string()?;
            if !self.skip(b':') {
                return self.expected("colon");
            }
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn word(&mut self) -> mlua::Result<Value> {
        let rest = &self.text[self.at..];
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let word = &rest[..rest.iter().take_while(is_part).count()];
        let value = match word {
            b"null" => Value::NULL,
            b"true" => Value::Boolean(true),
            b"false" => Value::Boolean(false),
            _ => match self.number(word) {
                Some(number) => Value::Number(number),
                None => return self.expected("value"),
            },
        };
        self.at += word.len();
        Ok(value)
    }

    fn number(&self, word: &[u8]) -> Option<f64> {
        let text = std::str::from_utf8(word).ok()?;
        let digits = text.strip_prefix('-').unwrap_or(text);
        match digits.as_bytes() {
            [b'0', b'0'..=b'9' | b'x' | b'X', ..] | [b'+' | b'i' | b'I' | b'n' | b'N', ..]
                if !self.allows_invalid_numbers =>
            {
                None
            }
            [b'0', b'x' | b'X', b'0'..=b'9' | b'a'..=b'f' | b'A'..=b'F', ..] => {
                let number = u128::from_str_radix(&digits[2..], 16).ok()? as f64;
                Some(if text == digits { number } else { -number })
            }
            _ if text.starts_with('.') => None,
            _ => text.parse().ok(),
        }
    }

    fn string(&mut self) -> mlua::Result<Value> {
        let mut bytes = Vec::new();
        self.at += 1;
        loop {
            let rest = &self.text[self.at..];
            let plain = rest.iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | 0)).count();
            bytes.extend_from_slice(&rest[..plain]);
            self.at += plain;
            if rest.get(plain) == Some(&b'"') {
                self.at += 1;
                return self.lua.create_string(bytes).map(Value::String);
            }
            let Some((escaped, length)) = unescape(&rest[plain..]) else {
                return self.expected("a valid escape or the end of the string");
            };
            bytes.extend_from_slice(escaped.encode_utf8(&mut [0; 4]).as_bytes());
            self.at += length;
        }
    }
}

/// The character of the escape sequence at the start of `text`, and the length of that sequence.
fn unescape(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        digits
            .iter()
            .try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
    };
    let escaped = match text.strip_prefix(b"\\")?.first()? {
        b'u' => {
            let escaped = char::decode_utf16([0, 6].into_iter().map_while(unit)).next()?.ok()?;
            return Some((escaped, 6 * escaped.len_utf16()));
        }
        b'b' => '\x08',
        b't' => '\t',
        b'n' => '\n',
        b'f' => '\x0c',
        b'r' => '\r',
        byte @ (b'"' | b'\\' | b'/') => char::from(*byte),
        _ => return None,
    };
    Some((escaped, 2))
}
