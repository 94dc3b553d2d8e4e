//! Runs one script, within limits on time and memory.
//!
//! Most scripts need little memory, and reserve none. One that exceeds [`UNRESERVED_BYTES`] starts over with a reservation.
//!
//! # Invariants
//!
//! - A script reaches nothing but its [`Db`]: no files, modules, bytecode or other scripts' state.
//! - A script that exceeds a limit, or whose command the API rejects, applies nothing. `pcall` does not change that.
//! - A state in which a limit was exceeded is not used again.

use super::convert::{argument, to_lua, to_reply};
use super::host::MSGPACK_PACK;
use super::limits::{MAX_MEMORY_BYTES, root_cause};
use super::stack::{self, Arguments, Item, Token, Values};
use super::state::State;
use super::{msgpack, shebang};
use crate::command::{Command, not_from_script};
use crate::db::Db;
use crate::reply::{Abort, Failure, Outcome, Reply, err};
use crate::storage::MAX_BYTES;
use bytes::Bytes;
use mlua::Value;
use rand::RngExt;

/// The memory limit of a script's first run.
const UNRESERVED_BYTES: usize = 4 << 20;

/// Finds the command of a `redis.call`, and checks its arity.
pub(crate) type Find = fn(&[Bytes]) -> Outcome<&'static Command>;

/// One call of a script.
pub(super) struct Call<'a> {
    pub(super) digest: &'a str,
    pub(super) body: &'a [u8],
    /// See [`super::functions`].
    pub(super) is_library: bool,
    pub(super) keys: &'a [Bytes],
    pub(super) arguments: &'a [Bytes],
    pub(super) may_write: bool,
    pub(super) find: Find,
}

/// Checks a script's shebang and syntax.
pub(super) fn check(digest: &str, source: &[u8]) -> Outcome<()> {
    let body = shebang::parse(source)?.body;
    let compiled = State::take(MAX_MEMORY_BYTES).and_then(|state| {
        let compiled = state.function(digest, body).map(drop);
        if !matches!(compiled, Err(mlua::Error::MemoryError(_))) {
            state.keep();
        }
        compiled
    });
    match compiled {
        Ok(()) => Ok(()),
        Err(mlua::Error::SyntaxError { message, .. }) => {
            err(format_args!("Error compiling script (new function): {message}"))
        }
        Err(error) => err(format_args!("Error compiling script (new function): {error}")),
    }
}

pub(super) fn run(db: &mut Db, call: &Call) -> Outcome {
    let failed = |error: &mlua::Error| {
        let cause = root_cause(error);
        Abort::Rejected(format!("the script failed, and nothing was applied: {cause}"))
    };
    // The reservation covers the Lua state and the reply that is copied from it.
    let is_reserved = db.budget.reserved_bytes() >= MAX_BYTES;
    let state = State::take(if is_reserved { MAX_MEMORY_BYTES } else { UNRESERVED_BYTES })
        .map_err(|error| failed(&error))?;
    let result = execute(&state, db, call);
    // A blocking command in a script has replied as after a timeout.
    db.wait = None;
    if let Err(mlua::Error::MemoryError(_)) = result.as_ref().map_err(root_cause) {
        let _ = state.limits.out_of_memory::<()>(); // recorded in `limits`
    }
    if state.limits.is_out_of_memory() && !is_reserved {
        return Err(db.budget.demand(MAX_BYTES).into());
    }
    let result = match state.limits.failure() {
        Some(abort) => Err(abort),
        None => result.map_err(|error| failed(&error)),
    };
    if matches!(result, Ok(_) | Err(Abort::Storage(_))) && !state.limits.is_out_of_memory() {
        state.keep();
    }
    Ok(result?)
}

fn execute(state: &State, db: &mut Db, call: &Call) -> mlua::Result<Reply> {
    let State { lua, limits, .. } = state;
    let script = state.function(call.digest, call.body)?;
    // Compiling does not count, or a short limit would never let a large script into the cache.
    limits.start_clock(db.server.script_clock(), db.server.script_timeout());
    let (keys, arguments): (Value, Value) = stack::arrays(lua, &[call.keys, call.arguments])?;
    let seed = db.rng.random::<u64>() >> 16;
    let mut handler = |function, args: Arguments<'_>, results: &mut Values| {
        limits.check()?;
        match function {
            MSGPACK_PACK => msgpack::pack(limits, args).map(|packed| results.string(packed)),
            _ => answer_command(db, call, args, results).or_else(|abort| limits.fail(abort)),
        }
    };
    let run = || state.run.call((script, keys, arguments, seed, call.is_library));
    let (result, is_resp3): (Value, bool) = stack::serve(&mut handler, run)?;
    to_reply(&result, is_resp3, limits, db.budget)
}

/// The first argument is the protocol, 2 or 3, to run the command, or nil to check the caller's grants for it. The results
/// are the reply, and whether it is an error.
fn answer_command(
    db: &mut Db,
    call: &Call,
    mut args: Arguments<'_>,
    results: &mut Values,
) -> Result<(), Abort> {
    let protocol = args.next();
    let outcome = command_of(db, args).and_then(|args| match protocol {
        Some(Item::Number(_)) => run_command(db, call, &args),
        _ => is_allowed(db, (call.find)(&args)?, &args),
    });
    let reply = match outcome {
        Err(Failure::Abort(abort)) => return Err(abort),
        outcome => Reply::from(outcome),
    };
    let is_error = matches!(reply, Reply::Error(_));
    to_lua(reply, !matches!(protocol, Some(Item::Number(2.0))), results);
    results.add(Token::Boolean(is_error));
    Ok(())
}

fn command_of(db: &Db, args: Arguments<'_>) -> Outcome<Vec<Bytes>> {
    if args.len() == 0 {
        return err("Please specify at least one argument for this call");
    }
    let (mut command, mut bytes) = (Vec::with_capacity(args.len()), 0);
    for value in args {
        let Some(arg) = argument(value) else {
            return err("Command arguments must be strings or integers");
        };
        bytes += arg.len();
        db.check_size(bytes)?;
        command.push(arg);
    }
    Ok(command)
}

fn run_command(db: &mut Db, call: &Call, args: &[Bytes]) -> Outcome {
    let command = (call.find)(args)?;
    if command.is_script() {
        return not_from_script();
    }
    if let Some((name, rules)) = db.user
        && let Err(denial) = rules.check(command, args)
    {
        return err(format_args!("ACL failure in script: {}", denial.explain(name)));
    }
    if !call.may_write && (command.writes || command.name.ends_with("publish")) {
        return err("Write commands are not allowed from read-only scripts.");
    }
    db.note_script_call(command, args);
    Ok(command.run(db, args)?)
}

fn is_allowed(db: &Db, command: &Command, args: &[Bytes]) -> Outcome {
    let check = |key: &Bytes| match command.writes {
        true => db.storage.check_write(key, None),
        false => db.storage.check_read(key),
    };
    let obeys_rules = db.user.is_none_or(|(_, rules)| rules.check(command, args).is_ok());
    Ok(Reply::Boolean(obeys_rules && command.keys_of(args).iter().all(|key| check(key).is_ok())))
}
