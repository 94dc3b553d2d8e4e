//! Commands that delete, find and rename keys.

use crate::db::Db;
use crate::reply::{Outcome, Reply, err};
use bytes::Bytes;

pub(crate) fn del(db: &mut Db, args: &[Bytes]) -> Outcome {
    let mut deleted = 0;
    for key in &args[1..] {
        let exists = db.exists(key)?;
        deleted += usize::from(exists);
        // In an eventual namespace, another store may have the key.
        if exists || !db.storage.is_strong() {
            db.delete(key)?;
        }
    }
    Ok(deleted.into())
}

pub(crate) fn exists(db: &mut Db, args: &[Bytes]) -> Outcome {
    let found = args[1..].iter().map(|key| db.exists(key).map(usize::from));
    Ok(found.sum::<Result<usize, _>>()?.into())
}

pub(crate) fn key_type(db: &mut Db, args: &[Bytes]) -> Outcome {
    Ok(Reply::Status(db.get_any(&args[1])?.map_or("none", |value| value.kind.as_str()).to_owned()))
}

pub(crate) fn rename(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require_strong()?;
    let Some(value) = db.get(&args[1])? else {
        return err("no such key");
    };
    if args[1] != args[2] {
        db.delete(&args[1])?;
        db.update(&args[2], Some(&value), value.bytes.clone())?;
    }
    Ok(Reply::ok())
}

pub(crate) fn renamenx(db: &mut Db, args: &[Bytes]) -> Outcome {
    db.require_strong()?;
    if db.exists(&args[1])? && db.exists(&args[2])? {
        return Ok(false.into());
    }
    rename(db, args).map(|_| true.into())
}
