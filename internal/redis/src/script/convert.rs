//! Converts between replies and Lua values, by the rules of Redis for RESP2.

use crate::reply::Reply;
use bytes::Bytes;
use mlua::{Lua, Value};

pub(super) const MAX_MEMORY_BYTES: usize = 32 << 20;
const MAX_DEPTH: usize = 64;

/// The error of host code that would exceed the script's memory limit.
pub(super) fn needs_memory() -> mlua::Error {
    mlua::Error::MemoryError("not enough memory".to_owned())
}

/// Bounds a walk over Lua tables, which may contain each other many times, or themselves.
pub(super) struct Budget {
    used: usize,
    /// The script's memory limit.
    limit: usize,
}

impl Budget {
    pub(super) fn new(limit: usize) -> Budget {
        Budget { used: 0, limit }
    }

    pub(super) fn visit(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        self.used += size_of::<Reply>() + value.as_string().map_or(0, |text| text.as_bytes().len());
        if self.used > MAX_MEMORY_BYTES || depth > MAX_DEPTH {
            return Err(mlua::Error::runtime("a value is too large or too deeply nested"));
        }
        match self.used > self.limit {
            true => Err(needs_memory()),
            false => Ok(()),
        }
    }
}

/// A string or a number as a command's argument.
pub(super) fn argument(value: &Value) -> Option<Bytes> {
    match value {
        Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Integer(number) => Some(number.to_string().into()),
        Value::Number(number) => Some(number.to_string().into()),
        _ => None,
    }
}

pub(super) fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    Ok(match reply.for_protocol(false) {
        Reply::Status(text) => Value::Table(lua.create_table_from([("ok", text)])?),
        Reply::Error(text) => Value::Table(lua.create_table_from([("err", text)])?),
        Reply::Integer(number) => Value::Number(number as f64),
        Reply::Bulk(bytes) => Value::String(lua.create_string(bytes)?),
        Reply::Nil | Reply::NilArray => Value::Boolean(false),
        Reply::Array(items) => {
            let table = lua.create_table()?;
            for item in items {
                table.raw_push(to_lua(lua, item)?)?;
            }
            Value::Table(table)
        }
        other => unreachable!("RESP2 has no {other:?}"),
    })
}

pub(super) fn to_reply(value: &Value, memory_limit: usize) -> mlua::Result<Reply> {
    convert(value, 0, &mut Budget::new(memory_limit))
}

fn convert(value: &Value, depth: usize, budget: &mut Budget) -> mlua::Result<Reply> {
    budget.visit(value, depth)?;
    Ok(match value {
        Value::Boolean(true) => Reply::Integer(1),
        Value::Integer(number) => Reply::Integer(*number),
        Value::Number(number) => Reply::Integer(*number as i64),
        Value::String(_) => argument(value).into(),
        Value::Table(table) => {
            for (field, reply) in
                [("err", Reply::Error as fn(String) -> Reply), ("ok", Reply::Status)]
            {
                let found = table.raw_get(field)?;
                if let Value::String(text) = &found {
                    return budget.visit(&found, depth).map(|()| reply(text.to_string_lossy()));
                }
            }
            let items = table.sequence_values().map(|item| convert(&item?, depth + 1, budget));
            Reply::Array(items.collect::<mlua::Result<_>>()?)
        }
        _ => Reply::Nil,
    })
}
