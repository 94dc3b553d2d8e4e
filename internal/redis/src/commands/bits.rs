//! Commands that treat a string as bits. Bit 0 is the most significant of the first byte. A write stores the whole string.

use super::strings::check_length;
use crate::args::{integer, word};
use crate::changes::Needs;
use crate::command::{Command, ONE, read, write};
use crate::db::Db;
use crate::reply::{Outcome, Reply, err, syntax_error};
use bytes::Bytes;
use rdb_types::Expiry;
use std::ops::Range;

pub(crate) static COMMANDS: &[Command] = &[
    read("getbit", 3, ONE, getbit),
    read("bitcount", -2, ONE, bitcount),
    read("bitpos", -3, ONE, bitpos),
    read("bitfield_ro", -2, ONE, bitfield),
    write("setbit", 4, ONE, setbit),
    write("bitop", -4, [2, -1, 1], bitop),
    write("bitfield", -2, ONE, bitfield),
];

/// Parses an offset, and multiplies it by `unit`.
fn offset(arg: &[u8], unit: usize) -> Outcome<usize> {
    let offset = integer(arg).ok().and_then(|offset| offset.checked_mul(unit as i64));
    match offset.map(u32::try_from) {
        Some(Ok(offset)) => Ok(offset as usize),
        _ => err("bit offset is not an integer or out of range"),
    }
}

/// The bits past the end are 0.
fn bit(bytes: &[u8], at: usize) -> bool {
    bytes.get(at / 8).is_some_and(|byte| byte & (0x80 >> (at % 8)) != 0)
}

fn set_bit(bytes: &mut [u8], at: usize, is_set: bool) {
    let mask = 0x80 >> (at % 8);
    bytes[at / 8] = (bytes[at / 8] & !mask) | if is_set { mask } else { 0 };
}

/// Extends a string to at least `bits`, changes it, and stores it if it then differs.
fn modify<T>(
    db: &mut Db,
    key: &Bytes,
    bits: usize,
    change: impl FnOnce(&mut [u8]) -> T,
) -> Outcome<T> {
    db.require(Needs::Atomics)?;
    let old = db.get(key)?;
    check_length(db, bits.div_ceil(8))?;
    let mut bytes = old.as_ref().map_or(Vec::new(), |old| old.bytes.to_vec());
    bytes.resize(bytes.len().max(bits.div_ceil(8)), 0);
    let result = change(&mut bytes);
    if old.as_ref().is_none_or(|old| old.bytes != bytes) {
        db.update(key, old.as_ref(), bytes)?;
    }
    Ok(result)
}

fn getbit(db: &mut Db, args: &[Bytes]) -> Outcome {
    let at = offset(&args[2], 1)?;
    Ok(bit(&db.bytes(&args[1])?.unwrap_or_default(), at).into())
}

fn setbit(db: &mut Db, args: &[Bytes]) -> Outcome {
    let at = offset(&args[2], 1)?;
    let Ok(value @ (0 | 1)) = integer(&args[3]) else {
        return err("bit is not an integer or out of range");
    };
    modify(db, &args[1], at + 1, |bytes| {
        let old = bit(bytes, at);
        set_bit(bytes, at, value == 1);
        old.into()
    })
}

/// The arguments `[start [end [BYTE | BIT]]]`.
struct Span {
    start: i64,
    end: i64,
    unit_bits: i64,
}

impl Span {
    fn parse(args: &[Bytes]) -> Outcome<Span> {
        if args.len() > 3 {
            return syntax_error();
        }
        let number = |at: usize, default| args.get(at).map_or(Ok(default), |arg| integer(arg));
        let start = number(0, 0)?;
        let unit_bits = match args.get(2).map(|unit| word(unit)).as_deref() {
            None | Some("byte") => 8,
            Some("bit") => 1,
            _ => return syntax_error(),
        };
        Ok(Span { start, end: number(1, -1)?, unit_bits })
    }

    fn bits(&self, bytes: &[u8]) -> Range<usize> {
        let length = bytes.len() as i64 * 8 / self.unit_bits;
        let position = |at: i64| if at < 0 { (at + length).max(0) } else { at.min(length) };
        let (start, end) = (position(self.start), (position(self.end) + 1).min(length));
        (start * self.unit_bits) as usize..(end * self.unit_bits) as usize
    }
}

/// The bytes that overlap a range of bits, with their indexes. Each is XORed with `flip`, and masked to the range.
fn masked(bytes: &[u8], bits: Range<usize>, flip: u8) -> impl Iterator<Item = (usize, u8)> {
    let indexes = if bits.is_empty() { 0..0 } else { bits.start / 8..bits.end.div_ceil(8) };
    indexes.map(move |at| {
        let (before, after) =
            (bits.start.saturating_sub(8 * at), (8 * at + 8).saturating_sub(bits.end));
        (at, (bytes[at] ^ flip) & (0xff >> before) & (0xff << after))
    })
}

fn bitcount(db: &mut Db, args: &[Bytes]) -> Outcome {
    let span = Span::parse(&args[2..])?;
    let bytes = db.bytes(&args[1])?.unwrap_or_default();
    if span.start < 0 && span.start > span.end {
        return Ok(Reply::Integer(0));
    }
    let counts = masked(&bytes, span.bits(&bytes), 0).map(|(_, byte)| byte.count_ones() as usize);
    Ok(counts.sum::<usize>().into())
}

fn bitpos(db: &mut Db, args: &[Bytes]) -> Outcome {
    let is_clear = match integer(&args[2])? {
        bit @ (0 | 1) => bit == 0,
        _ => return err("The bit argument must be 1 or 0."),
    };
    let span = Span::parse(&args[3..])?;
    let Some(bytes) = db.bytes(&args[1])? else {
        return Ok(Reply::Integer(if is_clear { 0 } else { -1 }));
    };
    let (bits, flip) = (span.bits(&bytes), if is_clear { 0xff } else { 0 });
    Ok(match masked(&bytes, bits.clone(), flip).find(|(_, byte)| *byte != 0) {
        Some((at, byte)) => (8 * at + byte.leading_zeros() as usize).into(),
        // Without an end, the string continues with zeros.
        None if is_clear && args.len() < 5 && !bits.is_empty() => bits.end.into(),
        None => Reply::Integer(-1),
    })
}

fn bitop(db: &mut Db, args: &[Bytes]) -> Outcome {
    let name = word(&args[1]);
    let combine: fn(u8, u8) -> u8 = match &*name {
        "and" => |a, b| a & b,
        "or" => |a, b| a | b,
        "xor" => |a, b| a ^ b,
        "not" if args.len() == 4 => |a, _| a,
        "not" => return err("BITOP NOT must be called with a single source key."),
        _ => return syntax_error(),
    };
    db.require(Needs::Atomics)?;
    let mut result = db.bytes(&args[3])?.unwrap_or_default().to_vec();
    for key in &args[4..] {
        let source = db.bytes(key)?.unwrap_or_default();
        result.resize(result.len().max(source.len()), 0);
        let padded = source.iter().copied().chain(std::iter::repeat(0));
        result.iter_mut().zip(padded).for_each(|(byte, other)| *byte = combine(*byte, other));
    }
    if name == "not" {
        result.iter_mut().for_each(|byte| *byte = !*byte);
    }
    let length = result.len();
    if length > 0 {
        db.put(&args[2], result.into(), Expiry::Default)?;
    } else if db.exists(&args[2])? {
        db.delete(&args[2])?;
    }
    Ok(length.into())
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

/// One operation of `BITFIELD`.
struct Field {
    bits: Range<usize>,
    is_signed: bool,
    action: Action,
    overflow: Overflow,
}

impl Field {
    fn parse_all(mut args: &[Bytes]) -> Outcome<Vec<Field>> {
        let (mut fields, mut overflow) = (Vec::new(), Overflow::Wrap);
        while let [name, rest @ ..] = args {
            let (action, used): (fn(i64) -> Action, _) = match (&*word(name), rest) {
                ("get", [_, _, ..]) => (|_| Action::Get, 2),
                ("set", [_, _, _, ..]) => (Action::Set, 3),
                ("incrby", [_, _, _, ..]) => (Action::Add, 3),
                ("overflow", [mode, rest @ ..]) => {
                    overflow = match &*word(mode) {
                        "wrap" => Overflow::Wrap,
                        "sat" => Overflow::Saturate,
                        "fail" => Overflow::Fail,
                        _ => return err("Invalid OVERFLOW type specified"),
                    };
                    args = rest;
                    continue;
                }
                _ => return syntax_error(),
            };
            let (is_signed, width) = match rest[0].split_first().map(|(a, b)| (a, integer(b))) {
                Some((b'i', Ok(width @ 1..=64))) => (true, width as usize),
                Some((b'u', Ok(width @ 1..=63))) => (false, width as usize),
                _ => {
                    return err(
                        "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
                    );
                }
            };
            let start = match rest[1].strip_prefix(b"#") {
                Some(index) => offset(index, width)?,
                None => offset(&rest[1], 1)?,
            };
            let action = action(rest[..used].get(2).map_or(Ok(0), |amount| integer(amount))?);
            fields.push(Field { bits: start..start + width, is_signed, action, overflow });
            args = &rest[used..];
        }
        Ok(fields)
    }

    fn values(&self) -> Range<i128> {
        let count = 1 << self.bits.len();
        if self.is_signed { -count / 2..count / 2 } else { 0..count }
    }

    fn wrap(&self, value: i128) -> i128 {
        let Range { start, end } = self.values();
        (value - start).rem_euclid(end - start) + start
    }

    fn get(&self, bytes: &[u8]) -> i64 {
        let raw = self.bits.clone().fold(0, |raw, at| raw << 1 | i128::from(bit(bytes, at)));
        self.wrap(raw) as i64
    }

    fn apply(&self, bytes: &mut [u8]) -> Reply {
        let (old, values) = (self.get(bytes), self.values());
        let wanted = match self.action {
            Action::Get => return Reply::Integer(old),
            Action::Set(value) if self.is_signed => value.into(),
            Action::Set(value) => value.cast_unsigned().into(),
            Action::Add(amount) => i128::from(old) + i128::from(amount),
        };
        let new = match self.overflow {
            Overflow::Saturate => wanted.clamp(values.start, values.end - 1),
            Overflow::Fail if !values.contains(&wanted) => return Reply::Nil,
            _ => self.wrap(wanted),
        };
        for (shift, at) in self.bits.clone().rev().enumerate() {
            set_bit(bytes, at, new >> shift & 1 == 1);
        }
        Reply::Integer(if matches!(self.action, Action::Set(_)) { old } else { new as i64 })
    }
}

fn bitfield(db: &mut Db, args: &[Bytes]) -> Outcome {
    let fields = Field::parse_all(&args[2..])?;
    let written = fields.iter().filter(|field| !matches!(field.action, Action::Get));
    let replies = match written.map(|field| field.bits.end).max() {
        None => {
            let bytes = db.bytes(&args[1])?.unwrap_or_default();
            fields.iter().map(|field| Reply::Integer(field.get(&bytes))).collect()
        }
        Some(_) if word(&args[0]) == "bitfield_ro" => {
            return err("BITFIELD_RO only supports the GET subcommand");
        }
        Some(bits) => {
            modify(db, &args[1], bits, |bytes| fields.iter().map(|it| it.apply(bytes)).collect())?
        }
    };
    Ok(Reply::Array(replies))
}
