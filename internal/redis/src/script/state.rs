//! A Lua state with its libraries and compiled scripts. Each thread keeps one between runs.
//!
//! # Invariants
//!
//! - Nothing that a script can change outlives its run. `sandbox.lua` is responsible for that.
//! - An idle state holds at most [`COLLECT_BYTES`], and all of them together at most [`MAX_IDLE_BYTES`].

use super::host;
use super::limits::Limits;
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, StdLib, Table, VmState};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Instructions between checks of the time limit. One of them may be a library call on megabytes.
const HOOK_INTERVAL: u32 = 100;
/// A state larger than this is collected after its run, and dropped unless that frees half of it.
const COLLECT_BYTES: usize = 8 << 20;
const MAX_IDLE_BYTES: usize = 64 << 20;

/// The Lua parts of the sandbox, in the order in which they run.
const PRELUDE: [&str; 4] = [
    include_str!("bounded.lua"),
    include_str!("libraries.lua"),
    include_str!("functions.lua"),
    include_str!("sandbox.lua"),
];

static IDLE_BYTES: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static IDLE: Cell<Option<(State, IdleBytes)>> = const { Cell::new(None) };
}

/// One state's share of [`IDLE_BYTES`].
struct IdleBytes(usize);

impl Drop for IdleBytes {
    fn drop(&mut self) {
        IDLE_BYTES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

pub(super) struct State {
    /// The function `run` of `sandbox.lua`.
    pub(super) run: Function,
    /// The read-only globals that scripts see.
    globals: Table,
    /// Functions by digest.
    compiled: Table,
    pub(super) limits: Rc<Limits>,
    pub(super) lua: Lua,
}

impl State {
    /// Takes this thread's state, or creates one. It may grow by `memory_bytes`.
    pub(super) fn take(memory_bytes: usize) -> mlua::Result<State> {
        let state = IDLE.take().map_or_else(State::new, |(state, _)| Ok(state))?;
        state.limits.reset(memory_bytes);
        state.lua.set_memory_limit(state.lua.used_memory() + memory_bytes)?;
        Ok(state)
    }

    /// Leaves the state for this thread's next script, unless it is too large.
    pub(super) fn keep(self) {
        if self.lua.used_memory() > COLLECT_BYTES
            && (self.lua.gc_collect().is_err() || self.lua.used_memory() > COLLECT_BYTES / 2)
        {
            return;
        }
        let share = IdleBytes(self.lua.used_memory());
        if IDLE_BYTES.fetch_add(share.0, Ordering::Relaxed) + share.0 <= MAX_IDLE_BYTES {
            IDLE.set(Some((self, share)));
        }
    }

    fn new() -> mlua::Result<State> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        let limits = Rc::new(Limits::default());
        let host = host::functions(&lua, &limits)?;
        for source in PRELUDE {
            compile(&lua, "@sandbox", source.as_bytes())?.call::<()>(&host)?;
        }
        let hooked = limits.clone();
        let triggers = HookTriggers::new().every_nth_instruction(HOOK_INTERVAL);
        lua.set_hook(triggers, move |_, _| hooked.check().map(|()| VmState::Continue))?;
        let (run, globals) = (host.get("run")?, host.get("globals")?);
        Ok(State { run, globals, compiled: lua.create_table()?, limits, lua })
    }

    /// The function of a script, compiled on its first use in this state.
    pub(super) fn function(&self, digest: &str, body: &[u8]) -> mlua::Result<Function> {
        if let Some(function) = self.compiled.raw_get(digest)? {
            return Ok(function);
        }
        let function = compile(&self.lua, "@user_script", body)?;
        if !function.set_environment(self.globals.clone())? {
            unreachable!("a chunk is a Lua function, and has an environment");
        }
        self.compiled.raw_set(digest, &function)?;
        Ok(function)
    }
}

fn compile(lua: &Lua, name: &str, source: &[u8]) -> mlua::Result<Function> {
    // The Lua 5.1 parser does not protect the chunk's name from the collector (CVE-2025-49844).
    lua.gc_stop();
    let function = lua.load(source).set_name(name).set_mode(ChunkMode::Text).into_function();
    lua.gc_restart();
    function
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Memory;
    use crate::reply::Reply;

    fn eval(memory: &mut Memory, script: String) -> Reply {
        memory.execute(&["EVAL".into(), script.into(), "0".into()])
    }

    /// The size of this thread's idle state, and the number of its scripts.
    fn idle() -> Option<(usize, usize)> {
        let (state, share) = IDLE.take()?;
        let found = (share.0, state.compiled.pairs::<String, Function>().count());
        IDLE.set(Some((state, share)));
        Some(found)
    }

    #[test]
    fn scripts_are_compiled_once_until_one_exceeds_a_limit() {
        let memory = &mut Memory::default();
        for script in ["return 1", "error('x')", "return 1"] {
            eval(memory, script.to_owned());
        }
        assert_eq!(idle().unwrap().1, 2);
        eval(memory, "pcall(string.rep, 'x', 1e9)".to_owned());
        assert_eq!(idle(), None);
    }

    #[test]
    fn an_idle_state_stays_small() {
        let memory = &mut Memory::default();
        for number in 0..100 {
            let script = format!("return #'{number:03}{}'", "x".repeat(200_000));
            assert_eq!(eval(memory, script), Reply::Integer(200_003));
            assert!(idle().is_none_or(|(bytes, _)| bytes <= COLLECT_BYTES));
        }
    }
}
