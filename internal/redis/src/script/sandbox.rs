//! Runs one script in a new Lua state, within limits on time and memory.
//!
//! Most scripts need little memory, and reserve none. One that exceeds [`UNRESERVED_BYTES`] starts over with a reservation.
//!
//! # Invariants
//!
//! - A script reaches nothing but its [`Db`]: no files, modules, bytecode or other scripts' state.
//! - A script that exceeds a limit, or whose command the API rejects, applies nothing. `pcall` does not change that.

use super::convert::{MAX_MEMORY_BYTES, argument, to_lua, to_reply};
use super::{json, pattern};
use crate::db::Db;
use crate::reply::{Abort, Outcome, Reply, err};
use crate::script_cache::sha1_hex;
use crate::storage::MAX_BYTES;
use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{
    Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Value, VmState,
};
use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The memory limit of a script's first run.
const UNRESERVED_BYTES: usize = 4 << 20;
/// Instructions between checks of the time limit. One of them may be a library call on megabytes.
const HOOK_INTERVAL: u32 = 100;

/// A script's limits, and the failure that stopped it.
struct Limits {
    timeout: Duration,
    started: Instant,
    memory_bytes: usize,
    failure: OnceCell<Abort>,
    is_out_of_memory: Cell<bool>,
}

impl Limits {
    fn fail<T>(&self, error: Abort) -> mlua::Result<T> {
        Err(mlua::Error::runtime(self.failure.get_or_init(|| error)))
    }

    fn exceeded<T>(&self, what: String) -> mlua::Result<T> {
        self.fail(Abort::Rejected(format!("the script exceeded its {what}; nothing was applied")))
    }

    fn check(&self) -> mlua::Result<()> {
        match self.failure.get() {
            Some(error) => Err(mlua::Error::runtime(error)),
            None if self.started.elapsed() > self.timeout => {
                self.fail(Abort::TimeLimit(self.timeout))
            }
            None => Ok(()),
        }
    }

    fn out_of_memory<T>(&self) -> mlua::Result<T> {
        self.is_out_of_memory.set(true);
        self.exceeded(format!("memory limit of {} MiB", MAX_MEMORY_BYTES >> 20))
    }
}

fn compile(source: &[u8], memory_bytes: usize) -> mlua::Result<(Lua, Function)> {
    let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
    lua.set_memory_limit(memory_bytes)?;
    // The Lua 5.1 parser does not protect the chunk's name from the collector (CVE-2025-49844).
    lua.gc_stop();
    let script =
        lua.load(source).set_name("@user_script").set_mode(ChunkMode::Text).into_function()?;
    Ok((lua, script))
}

/// Checks a script's syntax.
pub(super) fn check(source: &[u8]) -> Outcome<()> {
    match compile(source, MAX_MEMORY_BYTES) {
        Ok(_) => Ok(()),
        Err(mlua::Error::SyntaxError { message, .. }) => {
            err(format_args!("Error compiling script (new function): {message}"))
        }
        Err(error) => err(format_args!("Error compiling script (new function): {error}")),
    }
}

/// Runs the command of a `redis.call`.
pub(crate) type Dispatch = fn(&mut Db, &[Bytes]) -> Result<Reply, Abort>;

pub(super) fn run(
    db: &mut Db,
    dispatch: Dispatch,
    source: &[u8],
    keys: &[Bytes],
    arguments: &[Bytes],
) -> Outcome {
    let timeout = db.server.script_timeout();
    // The reservation covers the Lua state and the reply that is copied from it.
    let is_reserved = db.budget.reserved_bytes() >= MAX_BYTES;
    let limits = Rc::new(Limits {
        timeout,
        started: Instant::now(),
        memory_bytes: if is_reserved { MAX_MEMORY_BYTES } else { UNRESERVED_BYTES },
        failure: OnceCell::new(),
        is_out_of_memory: Cell::new(false),
    });
    let result = execute(db, dispatch, &limits, source, [("KEYS", keys), ("ARGV", arguments)]);
    if result.as_ref().is_err_and(is_out_of_memory) {
        let _ = limits.out_of_memory::<()>(); // recorded in `limits`
    }
    if limits.is_out_of_memory.get() && !is_reserved {
        return Err(db.budget.demand(MAX_BYTES).into());
    }
    match (limits.failure.get(), result) {
        (Some(error), _) => Err(error.clone().into()),
        (None, Ok(reply)) => Ok(reply),
        (None, Err(error)) => {
            Err(Abort::Rejected(format!("the script failed, and nothing was applied: {error}"))
                .into())
        }
    }
}

fn execute(
    db: &mut Db,
    dispatch: Dispatch,
    limits: &Rc<Limits>,
    source: &[u8],
    inputs: [(&str, &[Bytes]); 2],
) -> mlua::Result<Reply> {
    let (lua, script) = compile(source, limits.memory_bytes)?;
    let prelude = lua.load(include_str!("sandbox.lua")).set_name("@sandbox").into_function()?;
    lua.gc_restart();
    for (name, values) in inputs {
        lua.globals().set(name, to_lua(&lua, Reply::bulks(values.iter().cloned()))?)?;
    }
    let hooked = limits.clone();
    let triggers = HookTriggers::new().every_nth_instruction(HOOK_INTERVAL);
    lua.set_hook(triggers, move |_, _| hooked.check().map(|()| VmState::Continue))?;
    lua.scope(|scope| {
        let host = lua.create_table()?;
        host.set(
            "command",
            scope.create_function_mut(|lua, args: MultiValue| {
                limits.check()?;
                call(db, dispatch, &args)
                    .or_else(|error| limits.fail(error))
                    .and_then(|reply| to_lua(lua, reply))
            })?,
        )?;
        host.set(
            "caught",
            scope.create_function(|_, error: Value| match error {
                // `pcall` in Lua 5.1 reports a failed allocation only as this text.
                Value::String(text) if text == "not enough memory" => limits.out_of_memory(),
                Value::Error(error) if is_out_of_memory(&error) => limits.out_of_memory(),
                _ => limits.check(),
            })?,
        )?;
        host.set(
            "try_pattern",
            scope.create_function(
                |_, (text, pattern, start, is_global): (LuaString, LuaString, i64, bool)| {
                    pattern::try_match(
                        &text.as_bytes(),
                        &pattern.as_bytes(),
                        start,
                        is_global,
                        &|| limits.check(),
                    )
                },
            )?,
        )?;
        host.set(
            "sha1hex",
            scope.create_function(|_, text: LuaString| Ok(sha1_hex(&text.as_bytes())))?,
        )?;
        host.set(
            "encode",
            scope.create_function(|_, value: Value| json::encode(&value, limits.memory_bytes))?,
        )?;
        host.set(
            "decode",
            scope.create_function(|lua, text: LuaString| {
                json::decode(lua, &text.as_bytes(), limits.memory_bytes)
            })?,
        )?;
        host.set("null", Value::NULL)?;
        host.set("seed", rand::random::<i32>())?;
        to_reply(&prelude.call((host, script))?, limits.memory_bytes)
    })
}

fn is_out_of_memory(error: &mlua::Error) -> bool {
    match error {
        mlua::Error::CallbackError { cause, .. } => is_out_of_memory(cause),
        error => matches!(error, mlua::Error::MemoryError(_)),
    }
}

fn call(db: &mut Db, dispatch: Dispatch, args: &MultiValue) -> Result<Reply, Abort> {
    let mut command = Vec::with_capacity(args.len());
    let mut bytes = 0;
    for value in args {
        let Some(arg) = argument(value) else {
            return Ok(err("Command arguments must be strings or integers").into());
        };
        bytes += arg.len();
        db.check_size(bytes)?;
        command.push(arg);
    }
    if command.is_empty() {
        return Ok(err("Please specify at least one argument for this call").into());
    }
    dispatch(db, &command)
}
