//! `cjson.encode` and `cjson.decode`.

use super::convert::{Budget, MAX_MEMORY_BYTES, argument, needs_memory};
use mlua::{Lua, Table, Value};
use serde_json::Value as Json;

/// The parsed form is many times larger, and is not in Lua's memory.
const MAX_TEXT_BYTES: usize = 1 << 20;

pub(super) fn encode(value: &Value, memory_limit: usize) -> mlua::Result<String> {
    Ok(to_json(value, 0, &mut Budget::new(memory_limit))?.to_string())
}

pub(super) fn decode(lua: &Lua, text: &[u8], memory_limit: usize) -> mlua::Result<Value> {
    if text.len() > MAX_TEXT_BYTES {
        return Err(mlua::Error::runtime(format!("cjson decodes at most {MAX_TEXT_BYTES} bytes")));
    }
    if text.len() * (MAX_MEMORY_BYTES / MAX_TEXT_BYTES) > memory_limit {
        return Err(needs_memory());
    }
    from_json(lua, serde_json::from_slice(text).map_err(mlua::Error::runtime)?)
}

fn to_json(value: &Value, depth: usize, budget: &mut Budget) -> mlua::Result<Json> {
    budget.visit(value, depth)?;
    let unsupported =
        |value: &Value| mlua::Error::runtime(format!("Cannot serialise {}", value.type_name()));
    Ok(match value {
        Value::Nil | Value::LightUserData(_) => Json::Null,
        Value::Boolean(is_true) => (*is_true).into(),
        Value::Integer(number) => (*number).into(),
        Value::Number(number) if number.is_finite() => (*number).into(),
        Value::String(text) => Json::String(text.to_str()?.to_owned()),
        Value::Table(table) if is_array(table) => {
            let items = table.sequence_values().map(|item| to_json(&item?, depth + 1, budget));
            Json::Array(items.collect::<mlua::Result<_>>()?)
        }
        Value::Table(table) => {
            let fields = table.pairs().map(|pair| {
                let (name, value): (Value, Value) = pair?;
                budget.visit(&name, depth)?;
                let name = argument(&name).ok_or_else(|| unsupported(&name))?;
                Ok((
                    String::from_utf8_lossy(&name).into_owned(),
                    to_json(&value, depth + 1, budget)?,
                ))
            });
            Json::Object(fields.collect::<mlua::Result<_>>()?)
        }
        other => return Err(unsupported(other)),
    })
}

/// An empty table is an object, as in cjson.
fn is_array(table: &Table) -> bool {
    let length = table.sequence_values::<Value>().count();
    length > 0 && table.pairs::<Value, Value>().count() == length
}

fn from_json(lua: &Lua, json: Json) -> mlua::Result<Value> {
    Ok(match json {
        Json::Null => Value::NULL,
        Json::Bool(is_true) => Value::Boolean(is_true),
        Json::Number(number) => Value::Number(number.as_f64().unwrap_or(f64::NAN)),
        Json::String(text) => Value::String(lua.create_string(text)?),
        Json::Array(items) => {
            let table = lua.create_table()?;
            items.into_iter().try_for_each(|item| table.raw_push(from_json(lua, item)?))?;
            Value::Table(table)
        }
        Json::Object(fields) => {
            let table = lua.create_table()?;
            fields
                .into_iter()
                .try_for_each(|(name, value)| table.raw_set(name, from_json(lua, value)?))?;
            Value::Table(table)
        }
    })
}
