//! `RANDOMKEY`, with a bounded number of seeks. Keys are not equally likely in a large namespace.

use crate::command::{Command, NONE, read};
use crate::db::Db;
use crate::reply::{Abort, Outcome};
use bytes::Bytes;
use rand::seq::IndexedRandom;
use rdb_types::key::prefix_end;

pub(crate) static COMMANDS: &[Command] = &[read("randomkey", 1, NONE, randomkey)];

/// The final choice is made among this many keys.
const CANDIDATES: usize = 64;
const MAX_SEEKS: usize = 1024;

fn keys_under(db: &Db, prefix: &[u8]) -> Result<Vec<Bytes>, Abort> {
    db.storage.scan(prefix)?.take(CANDIDATES + 1).map(|found| Ok(found?.0)).collect()
}

/// The first stored key for each byte that follows `prefix`, and `prefix` itself if it is a key.
fn branches(db: &Db, prefix: &Bytes) -> Result<Vec<Bytes>, Abort> {
    let (mut firsts, mut from) = (Vec::new(), Some(prefix.clone()));
    while let Some(start) = from
        && let Some(key) = db.storage.seek(&start)?.filter(|key| key.starts_with(prefix))
    {
        from = match key.get(..=prefix.len()) {
            Some(branch) => prefix_end(branch),
            None => Some([&key[..], &[0]].concat().into()),
        };
        firsts.push(key);
    }
    Ok(firsts)
}

/// Extends a prefix by random bytes until few stored keys have it, and returns those keys.
fn candidates(db: &mut Db) -> Result<Vec<Bytes>, Abort> {
    let (mut prefix, mut seeks, mut keys) = (Bytes::new(), 0, keys_under(db, &[])?);
    while keys.len() > CANDIDATES && seeks < MAX_SEEKS {
        let firsts = branches(db, &prefix)?;
        seeks += firsts.len() + 1;
        prefix = match firsts.choose(&mut db.rng) {
            Some(key) if key.len() > prefix.len() => key.slice(..=prefix.len()),
            key => return Ok(Vec::from_iter(key.cloned())),
        };
        if firsts.len() > 1 {
            keys = keys_under(db, &prefix)?;
        }
    }
    Ok(keys)
}

fn randomkey(db: &mut Db, _: &[Bytes]) -> Outcome {
    let mut keys = candidates(db)?;
    let writes = &db.changes.writes;
    keys.retain(|key| !writes.contains_key(key));
    let written = writes.iter().filter(|(_, value)| value.is_some()).map(|(key, _)| key.clone());
    keys.extend(written.take(CANDIDATES));
    if keys.is_empty() {
        let mut stored = db.storage.scan(&[])?.map(|found| found.map(|(key, _)| key));
        let kept = stored.find(|key| !key.as_ref().is_ok_and(|key| writes.contains_key(key)));
        keys.extend(kept.transpose()?);
    }
    let key = keys.choose(&mut db.rng).cloned();
    // The reply depends on that key's existence, or on the absence of all.
    match &key {
        Some(key) => drop(db.exists(key)?),
        None => drop(db.keys(&Bytes::new(), |_| false)?),
    }
    Ok(key.into())
}
