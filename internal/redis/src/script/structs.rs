//! The library `struct`: C structures as strings, with the sizes and byte order of x86-64 as the default.

use super::convert::number;
use super::limits::{Limits, MAX_RESULTS, raise};
use mlua::{FromLua, Lua, LuaString, MultiValue, Value};

const MAX_INTEGER_BYTES: usize = 32;

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A string of fixed size. The size 0 packs a whole string, and unpacks as many bytes as the previous value says.
    Chars,
    /// A string that ends with a zero byte.
    Terminated,
}

/// Reads a format string.
struct Format<'a> {
    limits: &'a Limits,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(limits: &'a Limits, rest: &'a [u8]) -> Format<'a> {
        Format { limits, rest, is_big_endian: false, alignment: 1 }
    }

    fn count(&mut self, default: usize) -> mlua::Result<usize> {
        let (digits, rest) =
            self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        match String::from_utf8_lossy(digits).parse::<i32>() {
            _ if digits.is_empty() => Ok(default),
            Ok(count) => Ok(count as usize),
            Err(_) => raise("integral size overflow"),
        }
    }

    /// The next field's kind and size, and where it starts if the previous one ends at `end`.
    fn next(&mut self, end: usize) -> mlua::Result<Option<(Kind, usize, usize)>> {
        while let Some(&option @ 1..) = self.rest.split_off_first() {
            if self.rest.len() % 1024 == 1023 {
                self.limits.check()?;
            }
            let integer = if option.is_ascii_lowercase() { Kind::Signed } else { Kind::Unsigned };
            let (kind, size) = match option {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => match self.count(4)? {
                    size @ ..=MAX_INTEGER_BYTES => (integer, size),
                    size => {
                        return raise(format_args!(
                            "integral size {size} is larger than limit of {MAX_INTEGER_BYTES}"
                        ));
                    }
                },
                b'f' => (Kind::Float, 4),
                b'd' => (Kind::Float, 8),
                b'x' => (Kind::Padding, 1),
                b'c' => return Ok(Some((Kind::Chars, self.count(1)?, end))),
                b's' => (Kind::Terminated, 0),
                _ => {
                    self.control(option)?;
                    continue;
                }
            };
            let mask = size.clamp(1, self.alignment) - 1;
            return Ok(Some((kind, size, end + ((mask + 1 - (end & mask)) & mask))));
        }
        Ok(None)
    }

    fn control(&mut self, option: u8) -> mlua::Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => match self.count(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                alignment => {
                    return raise(format_args!("alignment {alignment} is not a power of 2"));
                }
            },
            _ => return raise(format_args!("invalid format option '{}'", option.escape_ascii())),
        }
        Ok(())
    }
}

pub(super) fn pack(
    lua: &Lua,
    limits: &Limits,
    (format, mut values): (LuaString, MultiValue),
) -> mlua::Result<LuaString> {
    let format = format.as_bytes();
    let (mut format, mut output) = (Format::new(limits, &format), Vec::new());
    while let Some((kind, size, start)) = format.next(output.len())? {
        output.resize(start, 0);
        let mut value = || values.pop_front().unwrap_or(Value::Nil);
        match kind {
            Kind::Padding => output.push(0),
            Kind::Chars | Kind::Terminated => {
                let text = LuaString::from_lua(value(), lua)?.as_bytes();
                let Some(text) = text.get(..if size == 0 { text.len() } else { size }) else {
                    return raise("string too short");
                };
                limits.check_size(start + text.len())?;
                output.extend_from_slice(text);
                output.extend((kind == Kind::Terminated).then_some(0));
            }
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                let bits = match f64::from_lua(value(), lua)? {
                    number if kind == Kind::Float && size == 4 => (number as f32).to_bits().into(),
                    number if kind == Kind::Float => number.to_bits(),
                    number if number < 0.0 => number as i64 as u64,
                    number => number as u64,
                };
                output.extend(bits.to_le_bytes());
                output.resize(start + size, 0);
                if format.is_big_endian {
                    output[start..].reverse();
                }
            }
        }
        limits.check_size(output.len())?;
    }
    lua.create_string(output)
}

/// Returns the values from the 1-based position `start`, and then the position after them.
pub(super) fn unpack(
    lua: &Lua,
    limits: &Limits,
    (format, data, start): (LuaString, LuaString, Option<i64>),
) -> mlua::Result<MultiValue> {
    let (format, data) = (format.as_bytes(), data.as_bytes());
    let Ok(start @ 1..) = usize::try_from(start.unwrap_or(1)) else {
        return raise("offset must be 1 or greater");
    };
    let (mut format, mut values, mut end) =
        (Format::new(limits, &format), MultiValue::new(), start - 1);
    while let Some((kind, mut size, start)) = format.next(end)? {
        let Some(rest) = data.get(start..) else { return raise("data string too short") };
        if kind == Kind::Terminated {
            let Some(length) = rest.iter().position(|byte| *byte == 0) else {
                return raise("unfinished string in data");
            };
            size = length;
        } else if kind == Kind::Chars && size == 0 {
            let Some(length @ 0.0..) = values.pop_back().as_ref().and_then(number) else {
                return raise("format 'c0' needs a previous size");
            };
            size = length as usize;
        }
        let Some(field) = rest.get(..size) else { return raise("data string too short") };
        end = start + size + usize::from(kind == Kind::Terminated);
        if values.len() == MAX_RESULTS {
            return raise("too many results");
        }
        values.push_back(match kind {
            Kind::Padding => continue,
            Kind::Chars | Kind::Terminated => Value::String(lua.create_string(field)?),
            _ => Value::Number(read_number(kind, field, format.is_big_endian)),
        });
    }
    values.push_back(Value::Number((end + 1) as f64));
    Ok(values)
}

/// Of an integer wider than 8 bytes, only the low 8 count.
fn read_number(kind: Kind, field: &[u8], is_big_endian: bool) -> f64 {
    let push = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
    let bits = if is_big_endian { field.iter().fold(0, push) } else { field.iter().rfold(0, push) };
    match (kind, field.len()) {
        (Kind::Float, 4) => f32::from_bits(bits as u32).into(),
        (Kind::Float, _) => f64::from_bits(bits),
        (Kind::Signed, size) => {
            let unused_bits = 64 - 8 * size.clamp(1, 8);
            ((bits << unused_bits) as i64 >> unused_bits) as f64
        }
        _ => bits as f64,
    }
}

pub(super) fn size(_: &Lua, limits: &Limits, format: LuaString) -> mlua::Result<usize> {
    let format = format.as_bytes();
    let (mut format, mut end) = (Format::new(limits, &format), 0);
    while let Some(field) = format.next(end)? {
        end = match field {
            (Kind::Terminated | Kind::Chars, 0, _) => {
                return raise("options 'c0' and 's' have no fixed size");
            }
            (_, size, start) => start + size,
        };
    }
    Ok(end)
}
