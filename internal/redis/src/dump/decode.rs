//! Reads a value, whose type byte gives both its kind and its encoding.

use super::blobs::{Items, Layout};
use super::input::Input;
use super::{Contents, Version, Visit, invalid, unsupported};
use crate::elements::Element;
use bytes::Bytes;
use rdb_types::collection::Kind::{self, Hash, List, Set, SortedSet};
use std::io::{self, Read};

const MODULE_NAME_LETTERS: &[u8; 64] =
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

fn scored(member: Bytes, score: f64) -> io::Result<Element> {
    (!score.is_nan())
        .then_some(Element::Scored { member, score })
        .ok_or_else(|| invalid("a score is not a number"))
}

fn parse_score(text: &[u8]) -> f64 {
    String::from_utf8_lossy(text).parse().unwrap_or(f64::NAN)
}

impl<R: Read> Input<R> {
    /// Rejects a type that is not read. A value has no overall length, so it cannot be skipped.
    pub(super) fn check_type(&self, code: u8) -> io::Result<()> {
        match code {
            0..=5 | 7 | 9..=22 => Ok(()),
            23..=28 if !self.is_valkey => Ok(()),
            29..=32 if self.is_redis_since(Version::REDIS_8_10) => Ok(()),
            _ => Err(self.unknown("type or opcode", code.into())),
        }
    }

    pub(super) fn unknown(&self, what: &str, code: u64) -> io::Error {
        let (server, version) = (if self.is_valkey { "Valkey" } else { "Redis" }, self.version.0);
        unsupported(&format!(
            "FlareDB does not read {what} {code} of {server} format version {version}"
        ))
    }

    pub(super) fn value(&mut self, code: u8, visit: Visit) -> io::Result<Contents> {
        self.check_type(code)?;
        let contents = match code {
            0 => Contents::String(self.string()?),
            7 => {
                // Nine letters, then ten bits of version.
                let id = self.length()?;
                let name = String::from_iter((0..9).map(|at| {
                    char::from(MODULE_NAME_LETTERS[(id >> (58 - 6 * at)) as usize & 63])
                }));
                self.skip_module_data()?;
                Contents::Skipped(format!("FlareDB does not have the type {name}"))
            }
            28 => self
                .skip_array()
                .map(|()| Contents::Skipped("FlareDB does not have the type array".to_owned()))?,
            _ => Contents::Collection(self.collection(code, visit)?),
        };
        let too_large = |bytes| {
            Contents::Skipped(format!(
                "it holds {bytes} bytes in one string, which exceeds limits.max_value"
            ))
        };
        Ok(self.oversized.take().map_or(contents, too_large))
    }

    fn collection(&mut self, code: u8, visit: Visit) -> io::Result<Kind> {
        let first_deadline_ms =
            if matches!(code, 24 | 25) { self.time_ms()?.cast_unsigned() } else { 1 };
        let mut blob = |input: &mut Self, kind, layout| {
            input.blob(kind, layout, matches!(code, 23 | 25), visit).map(|()| kind)
        };
        match code {
            1 => self.repeat(|it| visit(Element::Item(it.string()?))).map(|()| List),
            2 => self.repeat(|it| visit(Element::Member(it.string()?))).map(|()| Set),
            3 => {
                self.repeat(|it| visit(scored(it.string()?, it.text_score()?)?)).map(|()| SortedSet)
            }
            5 => self
                .repeat(|it| visit(scored(it.string()?, f64::from_le_bytes(it.array()?))?))
                .map(|()| SortedSet),
            4 | 22 | 24 => {
                self.repeat(|it| visit(it.field(code, first_deadline_ms)?)).map(|()| Hash)
            }
            9 => blob(self, Hash, Layout::Zipmap),
            10 => blob(self, List, Layout::Ziplist),
            11 => blob(self, Set, Layout::Intset),
            12 => blob(self, SortedSet, Layout::Ziplist),
            13 => blob(self, Hash, Layout::Ziplist),
            14 => self.repeat(|it| blob(it, List, Layout::Ziplist).map(drop)).map(|()| List),
            16 | 23 | 25 => blob(self, Hash, Layout::Listpack),
            17 => blob(self, SortedSet, Layout::Listpack),
            18 => self.repeat(|it| it.list_node(visit)).map(|()| List),
            20 => blob(self, Set, Layout::Listpack),
            15 | 19 | 21 | 26 | 27 => self.stream(code, visit).map(|()| Kind::Stream),
            29..=32 => self.templated_hash(code, visit).map(|()| Hash),
            _ => Err(self.unknown("type or opcode", code.into())),
        }
    }

    fn field(&mut self, code: u8, first_deadline_ms: u64) -> io::Result<Element> {
        let is_valkey = code == 22 && self.is_valkey;
        let offset = if code == 4 || is_valkey { 0 } else { self.length()? };
        let (name, value) = (self.string()?, self.string()?);
        let expires_at_ms = match offset {
            _ if is_valkey => u64::try_from(self.time_ms()?).map_or(0, |at_ms| at_ms.max(1)),
            0 => 0,
            _ => first_deadline_ms.saturating_add(offset - 1),
        };
        Ok(Element::Field { name, value, expires_at_ms })
    }

    fn text_score(&mut self) -> io::Result<f64> {
        Ok(match self.byte()? {
            253 => f64::NAN,
            254 => f64::INFINITY,
            255 => f64::NEG_INFINITY,
            length => parse_score(&self.bytes(length.into())?),
        })
    }

    fn list_node(&mut self, visit: Visit) -> io::Result<()> {
        match self.length()? {
            1 => visit(Element::Item(self.string()?)),
            2 => self.blob(List, Layout::Listpack, false, visit),
            _ => Err(invalid("a list is malformed")),
        }
    }

    fn blob(
        &mut self,
        kind: Kind,
        layout: Layout,
        has_deadlines: bool,
        visit: Visit,
    ) -> io::Result<()> {
        let (blob, None) = (self.string()?, self.oversized) else { return Ok(()) };
        let mut items = Items::new(layout, &blob)?;
        while items.has_more()? {
            let first = items.item()?;
            visit(match kind {
                List => Element::Item(first),
                Set => Element::Member(first),
                SortedSet => scored(first, parse_score(&items.item()?))?,
                _ => Element::Field {
                    name: first,
                    value: items.item()?,
                    expires_at_ms: if has_deadlines { items.number()?.unsigned_abs() } else { 0 },
                },
            })?;
        }
        Ok(())
    }

    /// Passes over what a module has saved: tagged numbers and strings.
    pub(super) fn skip_module_data(&mut self) -> io::Result<()> {
        loop {
            match self.length()? {
                0 => break,
                1 | 2 => self.skip_lengths(1)?,
                3 => drop(self.bytes(4)?),
                4 => drop(self.bytes(8)?),
                5 => drop(self.string()?),
                _ => return Err(invalid("a module's data is malformed")),
            }
        }
        self.oversized = None;
        Ok(())
    }

    /// Passes over an array of Redis 8.8. Each element has an index and a tag.
    fn skip_array(&mut self) -> io::Result<()> {
        let (count, cursors) = (self.length()?, self.length()?);
        self.skip_lengths(cursors)?;
        (0..count).try_for_each(|_| match (self.length()?, self.length()?) {
            (_, 0 | 3) => self.string().map(drop),
            (_, 1 | 2) => self.bytes(8).map(drop),
            _ => Err(invalid("an array is malformed")),
        })
    }
}
