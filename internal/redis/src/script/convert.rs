//! Converts between replies and Lua values, by the rules of Redis.
//!
//! `is_resp3` is the script's own choice, made with `redis.setresp`. The caller's protocol matters only when the reply is encoded.

use super::limits::{Limits, MAX_MEMORY_BYTES, raise};
use super::stack::{Item, Token, Values};
use crate::float;
use crate::reply::Reply;
use crate::storage::Budget;
use bytes::Bytes;
use mlua::{Table, Value};

const MAX_DEPTH: usize = 64;
const FEW_ITEMS: usize = 8;

/// The value of a number. mlua reports whole numbers as integers, although Lua 5.1 has none.
pub(super) fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// The number as an integer, if it is exactly one. -0 is not.
pub(super) fn whole(number: f64) -> Option<i64> {
    let integer = number as i64;
    (integer != i64::MAX && (integer as f64).to_bits() == number.to_bits()).then_some(integer)
}

/// A string or a number as a command's argument.
pub(super) fn argument(item: Item<'_>) -> Option<Bytes> {
    match item {
        Item::String(text) => Some(Bytes::copy_from_slice(text)),
        Item::Number(number) => Some(match whole(number) {
            Some(integer) if integer.unsigned_abs() <= 1 << 62 => integer.to_string().into(),
            // Adding zero turns -0 into 0.
            _ => float::format(number + 0.0).into(),
        }),
        _ => None,
    }
}

/// Adds a command's reply to `values`.
pub(super) fn to_lua(reply: Reply, is_resp3: bool, values: &mut Values) {
    match reply.for_protocol(is_resp3) {
        Reply::Strings(_) => unreachable!("no protocol has this type"),
        Reply::Status(text) => tagged(values, "ok").string(text),
        Reply::Error(text) => tagged(values, "err").string(text),
        Reply::Integer(number) => values.add(Token::Number(number as f64)),
        Reply::Bulk(bytes) => values.string(bytes),
        Reply::Nil | Reply::NilArray if is_resp3 => values.add(Token::Nil),
        Reply::Nil | Reply::NilArray => values.add(Token::Boolean(false)),
        Reply::Boolean(is_true) => values.add(Token::Boolean(is_true)),
        Reply::Double(number) => tagged(values, "double").add(Token::Number(number)),
        Reply::BigNumber(digits) => tagged(values, "big_number").string(digits),
        Reply::Verbatim(text) => {
            tagged(values, "verbatim_string").add(Token::Map(2));
            ["string", &text, "format", "txt"].into_iter().for_each(|it| values.string(it));
        }
        Reply::Array(items) | Reply::Push(items) => {
            values.add(Token::Array(items.len()));
            items.into_iter().for_each(|item| to_lua(item, is_resp3, values));
        }
        Reply::Set(members) => {
            tagged(values, "set").add(Token::Map(members.len()));
            for member in members {
                to_lua(member, is_resp3, values);
                values.add(Token::Boolean(true));
            }
        }
        Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::NestedMap(pairs) => {
            tagged(values, "map").add(Token::Map(pairs.len()));
            for (key, value) in pairs {
                to_lua(key, is_resp3, values);
                to_lua(value, is_resp3, values);
            }
        }
    }
}

/// Starts a table with one field, whose value must follow.
fn tagged<'a>(values: &'a mut Values, tag: &str) -> &'a mut Values {
    values.add(Token::Map(1));
    values.string(tag);
    values
}

pub(super) fn to_reply(
    value: &Value,
    is_resp3: bool,
    limits: &Limits,
    budget: &dyn Budget,
) -> mlua::Result<Reply> {
    Walk { is_resp3, limits, budget, bytes: 0 }.reply(value, 0)
}

/// A bounded walk over Lua tables, which may contain each other many times, or themselves.
struct Walk<'a> {
    is_resp3: bool,
    limits: &'a Limits,
    budget: &'a dyn Budget,
    bytes: usize,
}

impl Walk<'_> {
    fn count(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        self.bytes +=
            size_of::<Reply>() + value.as_string().map_or(0, |text| text.as_bytes().len());
        if self.bytes > MAX_MEMORY_BYTES || depth > MAX_DEPTH {
            return raise("a value is too large or too deeply nested");
        }
        self.budget.check_reply(self.bytes).or_else(|abort| self.limits.fail(abort))?;
        self.limits.check_size(self.bytes)
    }

    fn reply(&mut self, value: &Value, depth: usize) -> mlua::Result<Reply> {
        self.count(value, depth)?;
        Ok(match value {
            Value::Boolean(is_true) if self.is_resp3 => Reply::Boolean(*is_true),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Integer(number) => Reply::Integer(*number),
            Value::Number(number) => Reply::Integer(*number as i64),
            Value::String(text) => Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes())),
            Value::Table(table) => self.table(table, depth)?,
            _ => Reply::Nil,
        })
    }

    fn text(&mut self, table: &Table, field: &str) -> mlua::Result<Option<String>> {
        let found = table.raw_get(field)?;
        let Value::String(text) = &found else { return Ok(None) };
        self.count(&found, 0).map(|()| Some(text.to_string_lossy()))
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<Reply> {
        self.limits.check()?;
        // Most tables are arrays. Looking for one string key is faster than looking up six.
        let is_named = |pair: mlua::Result<(Value, Value)>| pair.is_ok_and(|it| it.0.is_string());
        let may_be_tagged = table.raw_len() > FEW_ITEMS || table.pairs().any(is_named);
        if may_be_tagged && let Some(reply) = self.tagged(table, depth)? {
            return Ok(reply);
        }
        let items = table.sequence_values().map(|item| self.reply(&item?, depth + 1));
        items.collect::<mlua::Result<_>>().map(Reply::Array)
    }

    /// The reply of a table such as `{ok = ...}`.
    fn tagged(&mut self, table: &Table, depth: usize) -> mlua::Result<Option<Reply>> {
        if let Some(text) = self.text(table, "err")? {
            return Ok(Some(Reply::Error(text)));
        }
        if let Some(text) = self.text(table, "ok")? {
            return Ok(Some(Reply::Status(text)));
        }
        if let Some(number) = number(&table.raw_get("double")?) {
            return Ok(Some(Reply::Double(number)));
        }
        if let Some(digits) = self.text(table, "big_number")? {
            return Ok(Some(Reply::BigNumber(digits.replace(['\r', '\n'], " "))));
        }
        if let Value::Table(fields) = table.raw_get("verbatim_string")?
            && self.text(&fields, "format")?.is_some()
            && let text @ Value::String(_) = fields.raw_get("string")?
            && let Reply::Bulk(bytes) = self.reply(&text, depth)?
        {
            return Ok(Some(match String::from_utf8(Vec::from(bytes)) {
                Ok(text) => Reply::Verbatim(text),
                Err(error) => Reply::Bulk(error.into_bytes().into()),
            }));
        }
        if let Value::Table(map) = table.raw_get("map")? {
            let pairs = map.pairs().map(|pair| {
                let (key, value) = pair?;
                Ok((self.reply(&key, depth + 1)?, self.reply(&value, depth + 1)?))
            });
            return pairs.collect::<mlua::Result<_>>().map(Reply::Map).map(Some);
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let members = set.pairs::<Value, Value>().map(|pair| self.reply(&pair?.0, depth + 1));
            return members.collect::<mlua::Result<_>>().map(Reply::Set).map(Some);
        }
        Ok(None)
    }
}
