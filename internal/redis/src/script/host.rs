//! The Rust functions that the Lua parts of the sandbox build on.

use super::limits::{Limits, root_cause};
use super::pattern::{self, Search};
use super::{bit, json_decode, json_encode, msgpack, stack, structs};
use crate::script_cache::sha1_hex;
use mlua::{FromLuaMulti, IntoLuaMulti, Lua, LuaString, Table, Value};
use std::rc::Rc;

/// The numbers of the functions that read [`stack::Arguments`].
pub(super) const COMMAND: u8 = 0;
pub(super) const MSGPACK_PACK: u8 = 1;

struct Host<'a> {
    lua: &'a Lua,
    limits: &'a Rc<Limits>,
    table: Table,
}

impl Host<'_> {
    /// Adds a function that checks the limits before it starts.
    fn add<A: FromLuaMulti + 'static, R: IntoLuaMulti + 'static>(
        &self,
        name: &str,
        function: fn(&Lua, &Limits, A) -> mlua::Result<R>,
    ) -> mlua::Result<()> {
        let limits = self.limits.clone();
        let checked =
            move |lua: &Lua, args| limits.check().and_then(|()| function(lua, &limits, args));
        self.table.set(name, self.lua.create_function(checked)?)
    }
}

/// The table `host` of the Lua files.
pub(super) fn functions(lua: &Lua, limits: &Rc<Limits>) -> mlua::Result<Table> {
    let host = Host { lua, limits, table: lua.create_table()? };
    host.add("check", |_, _, ()| Ok(()))?;
    host.add("caught", caught)?;
    host.add("try_pattern", try_pattern)?;
    host.add("next_random", |_, _, state: u64| Ok(next_random(state)))?;
    host.add("sha1hex", |_, _, text: LuaString| Ok(sha1_hex(&text.as_bytes())))?;
    host.add("json_encode", json_encode::encode)?;
    host.add("json_decode", json_decode::decode)?;
    host.add("msgpack_unpack", msgpack::unpack)?;
    host.add("struct_pack", structs::pack)?;
    host.add("struct_unpack", structs::unpack)?;
    host.add("struct_size", structs::size)?;
    host.table.set("command", stack::function::<COMMAND>(lua)?)?;
    host.table.set("msgpack_pack", stack::function::<MSGPACK_PACK>(lua)?)?;
    host.table.set("bit", bit::library(lua)?)?;
    host.table.set("null", Value::NULL)?;
    Ok(host.table)
}

/// Turns an error into the value that a script sees, or raises it again if it is an exceeded limit.
fn caught(lua: &Lua, limits: &Limits, error: Value) -> mlua::Result<Value> {
    let text = match &error {
        // `pcall` in Lua 5.1 reports a failed allocation only as this text.
        Value::String(text) if text == "not enough memory" => return limits.out_of_memory(),
        Value::Error(error) => match root_cause(error) {
            mlua::Error::MemoryError(_) => return limits.out_of_memory(),
            mlua::Error::RuntimeError(text) => text.clone(),
            other => other.to_string(),
        },
        _ => return Ok(error),
    };
    lua.create_string(text).map(Value::String)
}

fn try_pattern(
    _: &Lua,
    limits: &Limits,
    (name, text, pattern, number): (LuaString, LuaString, LuaString, i64),
) -> mlua::Result<usize> {
    let search = match &*name.as_bytes() {
        b"plain" => Search::Plain { start: number },
        b"find" => Search::Find { start: number },
        b"match" => Search::Match { start: number },
        b"gmatch" => Search::Gmatch,
        _ => Search::Gsub { most: number },
    };
    pattern::try_match(&text.as_bytes(), &pattern.as_bytes(), search, &|| limits.check())
        .map(|found| found.count)
}

/// One step of POSIX's `lrand48`, which Valkey uses too.
fn next_random(state: u64) -> u64 {
    state.wrapping_mul(0x5_DEEC_E66D).wrapping_add(11) % (1 << 48)
}
