//! `EVAL`, `EVALSHA`, their read-only variants, and `SCRIPT`.
//!
//! A script is a data command: it runs on a snapshot and never in the state machine.
//!
//! | Files | Purpose |
//! |---|---|
//! | [`sandbox`], [`limits`], [`shebang`] | one run of a script, and its commands |
//! | [`state`], `sandbox.lua` | the Lua state that scripts share, and its read-only globals |
//! | `bounded.lua`, [`pattern`] | Lua's own libraries, made to respect the time limit |
//! | `libraries.lua`, [`host`] | the libraries that Redis adds |
//! | [`bit`], [`json_decode`], [`json_encode`], [`msgpack`], [`structs`] | their Rust parts |
//! | [`functions`], `functions.lua` | libraries of functions, which run as scripts |
//! | [`convert`] | replies as Lua values, and back |
//! | [`stack`] | the arguments and results of `redis.call` and `cmsgpack`, on Lua's stack |

mod bit;
mod convert;
pub mod functions;
mod host;
mod json_decode;
mod json_encode;
mod limits;
mod msgpack;
mod pattern;
mod sandbox;
mod shebang;
mod stack;
mod state;
mod structs;
#[cfg(test)]
mod tests;

use crate::args::{integer, word};
use crate::changes::Needs;
use crate::db::Db;
use crate::reply::{Failure, Outcome, Reply, err, unknown_subcommand};
use crate::script_cache::{Retention, Scripts};
use bytes::Bytes;
use sandbox::{Call, Find};

pub(crate) fn eval(db: &mut Db, args: &[Bytes], find: Find) -> Outcome {
    let Ok(count) = usize::try_from(integer(&args[2])?) else {
        return err("Number of keys can't be negative");
    };
    let Some((keys, arguments)) = args[3..].split_at_checked(count) else {
        return err("Number of keys can't be greater than number of args");
    };
    let (name, scripts) = (word(&args[0]), db.server.scripts());
    let (digest, source) = if name.starts_with("evalsha") {
        let source = scripts.find(&args[1]).ok_or_else(|| {
            Failure::Command("NOSCRIPT No matching script. Please use EVAL.".to_owned())
        })?;
        (String::from_utf8_lossy(&args[1]).to_ascii_lowercase(), source)
    } else {
        (load(scripts, &args[1])?, args[1].clone())
    };
    let shebang::Parsed { may_write, body } = shebang::parse(&source)?;
    let is_read_only = name.ends_with("_ro");
    if is_read_only && may_write == Some(true) {
        return err("Can not execute a script with write flag using *_ro command.");
    }
    // A script that only reads is like a `MULTI` of reads, which an eventual namespace answers from one snapshot.
    let may_write = may_write.unwrap_or(!is_read_only);
    if may_write {
        db.require(Needs::Atomics)?;
    }
    let is_library = source.starts_with(functions::SHEBANG);
    sandbox::run(db, &Call { digest: &digest, body, is_library, keys, arguments, may_write, find })
}

/// Checks the script of an `EVAL` and caches it, and returns its digest. [`Scripts::find`] is the inverse.
pub fn load(scripts: &Scripts, source: &Bytes) -> Outcome<String> {
    scripts.load(source, Retention::Evictable, sandbox::check)
}

/// Runs `SCRIPT`. `kept` is the retention for `LOAD`.
pub fn manage(scripts: &Scripts, kept: Retention, args: &[Bytes]) -> Outcome {
    match (&*word(&args[1]), &args[2..]) {
        ("load", [source]) => scripts.load(source, kept, sandbox::check).map(Reply::text),
        ("exists", digests @ [_, ..]) => Ok(Reply::Array(
            digests.iter().map(|digest| scripts.find(digest).is_some().into()).collect(),
        )),
        ("flush", [] | [_]) => {
            scripts.flush();
            Ok(Reply::ok())
        }
        ("show", [digest]) => scripts
            .find(digest)
            .map(Reply::Bulk)
            .ok_or_else(|| Failure::Command("NOSCRIPT No matching script.".to_owned())),
        ("kill", []) => Err(Failure::Command(
            "NOTBUSY Scripts do not block this server, and stop at resp.script_timeout.".to_owned(),
        )),
        _ => unknown_subcommand(args),
    }
}
