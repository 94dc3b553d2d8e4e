//! `EVAL`, `EVALSHA` and `SCRIPT`, and the store's cache of scripts.
//!
//! A script is a data command: it runs on a snapshot and never in the state machine.

mod convert;
mod json;
mod pattern;
mod sandbox;

use crate::args::{integer, word};
use crate::db::Db;
use crate::reply::{Failure, Outcome, Reply, err, unknown_subcommand};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};

const MAX_CACHED_BYTES: usize = 16 << 20;
const MAX_SCRIPT_BYTES: usize = 256 << 10;
/// The overhead of a cache entry, excluding its source.
const ENTRY_BYTES: usize = 256;

/// The scripts that a store knows.
#[derive(Default)]
pub struct Scripts {
    cache: Mutex<Cache>,
}

/// Sources by digest. The oldest is evicted first; its clients get `NOSCRIPT` and send it again.
#[derive(Default)]
struct Cache {
    sources: HashMap<String, Bytes>,
    order: VecDeque<String>,
    bytes: usize,
}

fn sha1_hex(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Scripts {
    /// Compiles and caches a script, and returns its digest.
    fn load(&self, source: &Bytes) -> Outcome<String> {
        if source.len() > MAX_SCRIPT_BYTES {
            return err(format_args!("a script may have {MAX_SCRIPT_BYTES} bytes"));
        }
        let digest = sha1_hex(source);
        if self.cache.lock().sources.contains_key(&digest) {
            return Ok(digest);
        }
        sandbox::check(source)?;
        let cache = &mut *self.cache.lock();
        if !cache.sources.contains_key(&digest) {
            cache.sources.insert(digest.clone(), source.clone());
            cache.order.push_back(digest.clone());
            cache.bytes += source.len() + ENTRY_BYTES;
        }
        while cache.bytes > MAX_CACHED_BYTES
            && let Some(oldest) = cache.order.pop_front()
        {
            cache.bytes -=
                cache.sources.remove(&oldest).map_or(0, |source| source.len() + ENTRY_BYTES);
        }
        Ok(digest)
    }

    fn find(&self, digest: &[u8]) -> Option<Bytes> {
        let digest = std::str::from_utf8(digest).ok()?.to_ascii_lowercase();
        self.cache.lock().sources.get(&digest).cloned()
    }
}

pub(crate) fn eval(db: &mut Db, args: &[Bytes]) -> Outcome {
    let Ok(count) = usize::try_from(integer(&args[2])?) else {
        return err("Number of keys can't be negative");
    };
    let Some((keys, arguments)) = args[3..].split_at_checked(count) else {
        return err("Number of keys can't be greater than number of args");
    };
    db.require_strong()?;
    let scripts = db.server.scripts();
    let source = match &*word(&args[0]) {
        "eval" => scripts.load(&args[1]).map(|_| args[1].clone())?,
        _ => scripts.find(&args[1]).ok_or_else(|| {
            Failure::Command("NOSCRIPT No matching script. Please use EVAL.".to_owned())
        })?,
    };
    sandbox::run(db, &source, keys, arguments)
}

/// Runs `SCRIPT`.
pub fn manage(scripts: &Scripts, args: &[Bytes]) -> Outcome {
    match (&*word(&args[1]), &args[2..]) {
        ("load", [source]) => scripts.load(source).map(Reply::text),
        ("exists", digests @ [_, ..]) => Ok(Reply::Array(
            digests.iter().map(|digest| scripts.find(digest).is_some().into()).collect(),
        )),
        ("flush", [] | [_]) => {
            *scripts.cache.lock() = Cache::default();
            Ok(Reply::ok())
        }
        ("kill", []) => Err(Failure::Command(
            "NOTBUSY Scripts do not block this server, and stop at resp.script_timeout.".to_owned(),
        )),
        _ => unknown_subcommand(args),
    }
}
