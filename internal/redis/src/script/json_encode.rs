//! `cjson.encode`. Strings are bytes, and need not be UTF-8.

use super::convert::number;
use super::limits::{Limits, MAX_NESTING, raise};
use mlua::{Lua, LuaString, Table, Value};

/// The value, then the settings in the order of [`Encoder`]'s fields.
type Arguments = (Value, usize, usize, Value, bool, u64, u64);

struct Encoder<'a> {
    max_depth: usize,
    /// Significant digits of a number.
    precision: usize,
    /// What NaN and the infinities become: an error for `false`, themselves for `true`, or else `null`.
    invalid_numbers: Value,
    /// Whether an array that is too sparse becomes an object. Otherwise it is an error.
    converts_sparse: bool,
    /// An array is too sparse if its length exceeds this many times its entries, and `sparse_safe`. 0 means never.
    sparse_ratio: u64,
    sparse_safe: u64,
    limits: &'a Limits,
    output: Vec<u8>,
}

pub(super) fn encode(lua: &Lua, limits: &Limits, arguments: Arguments) -> mlua::Result<LuaString> {
    let (value, max_depth, precision, invalid_numbers, converts_sparse, sparse_ratio, sparse_safe) =
        arguments;
    let mut encoder = Encoder {
        max_depth: max_depth.min(MAX_NESTING),
        precision,
        invalid_numbers,
        converts_sparse,
        sparse_ratio,
        sparse_safe,
        limits,
        output: Vec::new(),
    };
    encoder.value(&value, 0)?;
    lua.create_string(encoder.output)
}

impl Encoder<'_> {
    fn put(&mut self, bytes: &[u8]) -> mlua::Result<()> {
        self.limits.check_size(self.output.len() + bytes.len())?;
        self.output.extend_from_slice(bytes);
        Ok(())
    }

    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        match (value, number(value)) {
            (_, Some(number)) => self.number(number),
            (Value::Nil | Value::LightUserData(_), _) => self.put(b"null"),
            (Value::Boolean(is_true), _) => self.put(if *is_true { b"true" } else { b"false" }),
            (Value::String(text), _) => self.string(&text.as_bytes()),
            (Value::Table(table), _) => self.table(table, depth + 1),
            _ => raise(format_args!("Cannot serialise {}: type not supported", value.type_name())),
        }
    }

    fn number(&mut self, number: f64) -> mlua::Result<()> {
        match self.invalid_numbers {
            _ if number.is_finite() => self.put(general(number, self.precision).as_bytes()),
            Value::Boolean(false) => raise("Cannot serialise number: must not be NaN or Inf"),
            Value::Boolean(true) => self.put(crate::float::format(number).as_bytes()),
            _ => self.put(b"null"),
        }
    }

    fn string(&mut self, mut text: &[u8]) -> mlua::Result<()> {
        self.put(b"\"")?;
        let is_special = |byte: &u8| byte.is_ascii_control() || matches!(byte, b'"' | b'\\' | b'/');
        while let Some(at) = text.iter().position(is_special) {
            self.put(&text[..at])?;
            let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
            match text[at] {
                0x08 => self.put(b"\\b"),
                b'\t' => self.put(b"\\t"),
                b'\n' => self.put(b"\\n"),
                0x0c => self.put(b"\\f"),
                b'\r' => self.put(b"\\r"),
                byte @ (b'"' | b'\\' | b'/') => self.put(&[b'\\', byte]),
                byte => self.put(&[b'\\', b'u', b'0', b'0', hex(byte >> 4), hex(byte & 15)]),
            }?;
            text = &text[at + 1..];
        }
        self.put(text)?;
        self.put(b"\"")
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        self.limits.check()?;
        if depth > self.max_depth {
            return raise(format_args!("Cannot serialise, excessive nesting ({depth})"));
        }
        // An empty table is an object, and so is one with keys too large to be indexes, such as timestamps.
        let Some((count, length @ 1..0x8000_0000)) = array_shape(table)? else {
            return self.object(table, depth);
        };
        let longest = count.saturating_mul(self.sparse_ratio).max(self.sparse_safe);
        if self.sparse_ratio > 0 && length > longest {
            return match self.converts_sparse {
                true => self.object(table, depth),
                false => raise("Cannot serialise table: excessively sparse array"),
            };
        }
        for index in 1..=length {
            self.next_item(if index == 1 { b"[" } else { b"," }, index)?;
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.put(b"]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        self.put(b"{")?;
        for (index, pair) in (1..).zip(table.pairs::<Value, Value>()) {
            let (key, value) = pair?;
            self.next_item(if index == 1 { b"" } else { b"," }, index)?;
            if let Some(number) = number(&key) {
                self.put(b"\"")?;
                self.number(number)?;
                self.put(b"\"")?;
            } else if let Value::String(text) = &key {
                self.string(&text.as_bytes())?;
            } else {
                let kind = key.type_name();
                return raise(format_args!(
                    "Cannot serialise {kind}: table key must be a number or string"
                ));
            }
            self.put(b":")?;
            self.value(&value, depth)?;
        }
        self.put(b"}")
    }

    fn next_item(&mut self, separator: &[u8], index: u64) -> mlua::Result<()> {
        if index.is_multiple_of(1024) {
            self.limits.check()?;
        }
        self.put(separator)
    }
}

/// A finite number as C's `%.*g` prints it.
fn general(number: f64, precision: usize) -> String {
    let trimmed = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    let decimals = precision.saturating_sub(1);
    let scientific = format!("{number:.decimals$e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or_default();
    let exponent: isize = exponent.parse().unwrap_or_default();
    match decimals.checked_add_signed(-exponent) {
        Some(decimals) if exponent >= -4 => trimmed(&format!("{number:.decimals$}")),
        _ => format!("{}e{exponent:+03}", trimmed(mantissa)),
    }
}

/// The number of a table's entries and its largest key, if all keys are positive integers.
fn array_shape(table: &Table) -> mlua::Result<Option<(u64, u64)>> {
    let (mut count, mut largest) = (0, 0);
    for pair in table.pairs::<Value, Value>() {
        let Value::Integer(key @ 1..) = pair?.0 else { return Ok(None) };
        (count, largest) = (count + 1, largest.max(key.unsigned_abs()));
    }
    Ok(Some((count, largest)))
}
