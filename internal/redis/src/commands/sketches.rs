//! HyperLogLog. A [`Sketch`] is stored as a string. Its writes are increments, so an eventual namespace merges them.

use crate::changes::Needs;
use crate::command::{ALL, Command, ONE, read, write};
use crate::db::Db;
use crate::reply::{Failure, Outcome, Reply};
use bytes::Bytes;
use rdb_types::sketch::{Sketch, is_sketch};

pub(crate) static COMMANDS: &[Command] = &[
    write("pfadd", -2, ONE, pfadd),
    read("pfcount", -2, ALL, pfcount),
    write("pfmerge", -2, ALL, pfmerge),
];

/// A missing key counts as empty.
fn union(db: &mut Db, keys: &[Bytes]) -> Outcome<Sketch> {
    let mut all = Sketch::default();
    for key in keys {
        let Some(value) = db.bytes(key)? else { continue };
        let complaint = match is_sketch(&value) {
            true => "INVALIDOBJ Corrupted HLL object detected",
            false => "WRONGTYPE Key is not a valid HyperLogLog string value.",
        };
        all.merge(&Sketch::decode(&value).ok_or_else(|| Failure::Command(complaint.to_owned()))?);
    }
    Ok(all)
}

fn save(db: &mut Db, key: &Bytes, sketch: &Sketch) -> Outcome<()> {
    db.require(Needs::Merging)?;
    let old = db.get(key)?;
    Ok(db.increment(key, old.as_ref(), sketch.encode())?)
}

fn pfadd(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.storage.check_write(&args[1], None)?;
    let mut sketch = union(db, &args[1..2])?;
    let raised = args[2..].iter().filter(|element| sketch.add(element)).count();
    let has_changed = raised > 0 || !db.exists(&args[1])?;
    if has_changed {
        save(db, &args[1], &sketch)?;
    }
    Ok(has_changed.into())
}

/// Unlike in Redis, it neither uses nor stores a cached count.
fn pfcount(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(union(db, &args[1..])?.count().into())
}

fn pfmerge(db: &mut Db, args: &[Bytes]) -> Outcome {
    let all = union(db, &args[1..])?;
    save(db, &args[1], &all).map(|()| Reply::ok())
}
