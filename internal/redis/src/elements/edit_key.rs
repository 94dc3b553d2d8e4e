//! Writes a string or deletes a key of any type for a viewer, unless the key differs from what the user has seen.

use super::edit::{decode_number, encode_number, marked, unmarked};
use crate::changes::{Needs, Read};
use crate::command::{Command, ONE, write};
use crate::db::Db;
use crate::parse::Args;
use crate::reply::{Outcome, Reply};
use bytes::Bytes;
use rdb_types::Expiry;

/// Takes [`KeyEdit::into_args`], and replies with whether it was applied. It is not in the table.
pub static EDIT_KEY: Command = write("edit-key", 5, ONE, run);

/// A change of a whole key.
#[derive(Clone, Debug)]
pub struct KeyEdit {
    /// The [tag](rdb_types::Record::compared_tag) that the key must have, or 0 if it must be missing.
    pub change_tag: u64,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
    /// 0 for never. `None` keeps the expiry, or gives a new key the namespace's default.
    pub ttl_ms: Option<u64>,
}

impl KeyEdit {
    /// The arguments of [`EDIT_KEY`].
    pub fn into_args(self, key: Bytes) -> Args {
        let [tag, ttl] = [Some(self.change_tag), self.ttl_ms].map(encode_number);
        vec![EDIT_KEY.name.into(), key, tag, marked(self.value), ttl]
    }
}

fn run(db: &mut Db, args: &[Bytes]) -> Outcome {
    let (key, tag, ttl_ms) = (&args[1], decode_number(&args[2]), decode_number(&args[4]));
    // An eventual namespace would otherwise get a plain put or delete, without the compare.
    db.require(Needs::Merging)?;
    let old = db.read(key)?;
    if !matches!(db.changes.reads.get(key), Some(Read::Version(read)) if Some(*read) == tag) {
        return Ok(false.into());
    }
    match (unmarked(&args[3]), ttl_ms) {
        (None, _) => db.delete(key),
        (Some(value), None) => db.update(key, old.as_ref(), value),
        (Some(value), Some(0)) => db.put(key, value, Expiry::Never),
        (Some(value), Some(ttl_ms)) => db.put(key, value, Expiry::After(ttl_ms.cast_signed())),
    }?;
    let like = if ttl_ms > Some(0) { "setex" } else { "mset" };
    db.record_events(like, &args[..2], &Reply::ok())?;
    Ok(true.into())
}
