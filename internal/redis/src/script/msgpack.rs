//! The library `cmsgpack`: MessagePack without its binary and extension types, as in Valkey.

use super::convert::whole;
use super::limits::{Limits, MAX_NESTING, MAX_RESULTS, raise};
use super::stack::{Arguments, Item, MAX_READ_DEPTH, Table, Token, Values};
use mlua::{Lua, LuaString, MultiValue, Value};

/// A table at this depth is packed as nil, which ends cycles.
const MAX_PACKED_DEPTH: usize = 16;
const _: () = assert!(MAX_PACKED_DEPTH <= MAX_READ_DEPTH);
const NIL: u8 = 0xc0;

pub(super) fn pack(limits: &Limits, mut arguments: Arguments<'_>) -> mlua::Result<Vec<u8>> {
    if arguments.len() == 0 {
        return raise("MessagePack pack needs input.");
    }
    let mut packer = Packer { limits, output: Vec::new() };
    arguments.try_for_each(|item| packer.value(item, 0)).map(|()| packer.output)
}

struct Packer<'a> {
    limits: &'a Limits,
    output: Vec<u8>,
}

impl Packer<'_> {
    /// Writes a marker, and the low `width` bytes of `bits`.
    fn put(&mut self, marker: u8, bits: u64, width: usize) {
        self.output.push(marker);
        self.output.extend_from_slice(&bits.to_be_bytes()[8 - width..]);
    }

    /// Writes a length: within the marker `fixed` if it is below 16, or else after `wide` or the marker that follows it.
    fn length(&mut self, length: u64, fixed: u8, wide: u8) {
        match length {
            ..16 => self.output.push(fixed | length as u8),
            16..0x1_0000 => self.put(wide, length, 2),
            _ => self.put(wide + 1, length, 4),
        }
    }

    fn value(&mut self, item: Item<'_>, depth: usize) -> mlua::Result<()> {
        match item {
            // Adding zero turns -0 into 0.
            Item::Number(number) => match whole(number + 0.0) {
                Some(integer) => self.integer(integer),
                None if f64::from(number as f32) == number => {
                    self.put(0xca, (number as f32).to_bits().into(), 4);
                }
                None => self.put(0xcb, number.to_bits(), 8),
            },
            Item::Boolean(is_true) => self.output.push(0xc2 + u8::from(is_true)),
            Item::String(text) => self.string(text)?,
            Item::Table(table) if depth < MAX_PACKED_DEPTH => self.table(table, depth + 1)?,
            _ => self.output.push(NIL),
        }
        self.limits.check_size(self.output.len())
    }

    fn integer(&mut self, integer: i64) {
        let (marker, width) = match integer {
            -32..0x80 => (integer as u8, 0),
            0x80..0x100 => (0xcc, 1),
            0x100..0x1_0000 => (0xcd, 2),
            0x1_0000..0x1_0000_0000 => (0xce, 4),
            0x1_0000_0000.. => (0xcf, 8),
            -0x80..-32 => (0xd0, 1),
            -0x8000..-0x80 => (0xd1, 2),
            -0x8000_0000..-0x8000 => (0xd2, 4),
            _ => (0xd3, 8),
        };
        self.put(marker, integer as u64, width);
    }

    fn string(&mut self, text: &[u8]) -> mlua::Result<()> {
        self.limits.check_size(self.output.len() + text.len())?;
        match text.len() as u64 {
            length @ ..32 => self.output.push(0xa0 | length as u8),
            length @ 32..0x100 => self.put(0xd9, length, 1),
            length => self.length(length, 0xa0, 0xda),
        }
        self.output.extend_from_slice(text);
        Ok(())
    }

    fn table(&mut self, table: Table<'_>, depth: usize) -> mlua::Result<()> {
        self.limits.check()?;
        // It is an array if its keys are positive integers, of which the largest is their number.
        let (mut count, mut largest) = (0, 0);
        table.for_each(|key, _| {
            let index = if let Item::Number(key @ 1.0..) = key { whole(key) } else { None };
            (count, largest) = (count + 1, largest.max(index.unwrap_or(i64::MAX)));
            Ok(())
        })?;
        if i64::from(count) == largest {
            self.length(count as u64, 0x90, 0xdc);
            return table.for_each_item(count, |item| self.value(item, depth));
        }
        self.length(count as u64, 0x80, 0xde);
        table.for_each(|key, value| self.value(key, depth).and_then(|()| self.value(value, depth)))
    }
}

/// Unpacks up to `limit` values from `offset`, and returns the next offset before them, or -1 at the end. If both numbers
/// are 0, it returns all values and no offset.
pub(super) fn unpack(
    lua: &Lua,
    limits: &Limits,
    (input, limit, offset): (LuaString, i64, i64),
) -> mlua::Result<MultiValue> {
    let input = input.as_bytes();
    let (Ok(limit), Ok(offset)) = (usize::try_from(limit), usize::try_from(offset)) else {
        return raise(format_args!(
            "Invalid request to unpack with offset of {offset} and limit of {limit}."
        ));
    };
    let Some(rest) = input.get(offset..) else {
        return raise(format_args!(
            "Start offset {offset} greater than input length {}.",
            input.len()
        ));
    };
    let is_whole = limit == 0 && offset == 0;
    let (mut unpacker, mut count) = (Unpacker { limits, rest, values: Values::default() }, 0);
    while !unpacker.rest.is_empty() && (is_whole || count < limit) {
        if count == MAX_RESULTS {
            return raise(
                "too many return values at once; use unpack_one or unpack_limit instead.",
            );
        }
        unpacker.value(0)?;
        count += 1;
    }
    let mut values: MultiValue = unpacker.values.create(lua)?;
    if !is_whole {
        let left = unpacker.rest.len();
        values.push_front(Value::Integer(if left == 0 { -1 } else { (input.len() - left) as i64 }));
    }
    Ok(values)
}

struct Unpacker<'a> {
    limits: &'a Limits,
    rest: &'a [u8],
    values: Values,
}

impl<'a> Unpacker<'a> {
    fn take(&mut self, length: u64) -> mlua::Result<&'a [u8]> {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        self.rest.split_off(..length).map_or_else(|| raise("Missing bytes in input."), Ok)
    }

    fn unsigned(&mut self, width: u64) -> mlua::Result<u64> {
        Ok(self.take(width)?.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)))
    }

    /// Adds the next value to `values`, and returns whether it can be a table's key.
    fn value(&mut self, depth: usize) -> mlua::Result<bool> {
        let marker = self.unsigned(1)?;
        let number = match marker {
            ..0x80 | 0xe0.. => f64::from(marker as i8),
            0xc0 => return self.add(Token::Nil).map(|()| false),
            0xc2 | 0xc3 => return self.add(Token::Boolean(marker == 0xc3)).map(|()| true),
            0xca => f32::from_bits(self.unsigned(4)? as u32).into(),
            0xcb => f64::from_bits(self.unsigned(8)?),
            // Valkey reads the largest unsigned integers as negative too.
            0xcc..=0xcf => self.unsigned(1 << (marker - 0xcc))? as i64 as f64,
            0xd0..=0xd3 => {
                let width = 1 << (marker - 0xd0);
                let unused_bits = 64 - 8 * width;
                ((self.unsigned(width)? << unused_bits) as i64 >> unused_bits) as f64
            }
            0xa0..=0xbf => return self.string(marker & 31),
            0xd9..=0xdb => {
                return self.unsigned(1 << (marker - 0xd9)).and_then(|it| self.string(it));
            }
            0x80..=0x9f => return self.table(marker & 15, marker < 0x90, depth + 1),
            0xdc..=0xdf => {
                let count = self.unsigned(2 << (marker & 1))?;
                return self.table(count, marker >= 0xde, depth + 1);
            }
            _ => return raise("Bad data format in input."),
        };
        self.add(Token::Number(number)).map(|()| !number.is_nan())
    }

    fn add(&mut self, token: Token) -> mlua::Result<()> {
        self.limits.check_size(self.values.slot_bytes()).map(|()| self.values.add(token))
    }

    fn string(&mut self, length: u64) -> mlua::Result<bool> {
        let text = self.take(length)?;
        self.values.string(text);
        self.limits.check_size(self.values.slot_bytes()).map(|()| true)
    }

    fn table(&mut self, count: u64, is_map: bool, depth: usize) -> mlua::Result<bool> {
        if depth > MAX_NESTING {
            return raise("Too many nested data structures in input.");
        }
        self.add(if is_map {
            Token::Map(count as usize)
        } else {
            Token::GrownArray(count as usize)
        })?;
        for index in 0..count {
            if index.is_multiple_of(1024) {
                self.limits.check()?;
            }
            if is_map && !self.value(depth)? {
                return raise("table index is nil or NaN");
            }
            self.value(depth)?;
        }
        Ok(true)
    }
}
