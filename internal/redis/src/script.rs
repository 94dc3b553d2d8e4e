//! `EVAL`, `EVALSHA` and `SCRIPT`.
//!
//! A script is a data command: it runs on a snapshot and never in the state machine.

mod convert;
mod json;
mod pattern;
mod sandbox;

use crate::args::{integer, word};
use crate::db::Db;
use crate::reply::{Failure, Outcome, Reply, err, unknown_subcommand};
use crate::script_cache::Scripts;
use bytes::Bytes;
use sandbox::Dispatch;

pub(crate) fn eval(db: &mut Db, args: &[Bytes], dispatch: Dispatch) -> Outcome {
    let Ok(count) = usize::try_from(integer(&args[2])?) else {
        return err("Number of keys can't be negative");
    };
    let Some((keys, arguments)) = args[3..].split_at_checked(count) else {
        return err("Number of keys can't be greater than number of args");
    };
    db.require_strong()?;
    let scripts = db.server.scripts();
    let source = match &*word(&args[0]) {
        "eval" => scripts.load(&args[1], sandbox::check).map(|_| args[1].clone())?,
        _ => scripts.find(&args[1]).ok_or_else(|| {
            Failure::Command("NOSCRIPT No matching script. Please use EVAL.".to_owned())
        })?,
    };
    sandbox::run(db, dispatch, &source, keys, arguments)
}

/// Checks a script and caches it, and returns its digest. [`Scripts::find`] is the inverse.
pub fn load(scripts: &Scripts, source: &Bytes) -> Outcome<String> {
    scripts.load(source, sandbox::check)
}

/// Runs `SCRIPT`.
pub fn manage(scripts: &Scripts, args: &[Bytes]) -> Outcome {
    match (&*word(&args[1]), &args[2..]) {
        ("load", [source]) => load(scripts, source).map(Reply::text),
        ("exists", digests @ [_, ..]) => Ok(Reply::Array(
            digests.iter().map(|digest| scripts.find(digest).is_some().into()).collect(),
        )),
        ("flush", [] | [_]) => {
            scripts.flush();
            Ok(Reply::ok())
        }
        ("kill", []) => Err(Failure::Command(
            "NOTBUSY Scripts do not block this server, and stop at resp.script_timeout.".to_owned(),
        )),
        _ => unknown_subcommand(args),
    }
}
