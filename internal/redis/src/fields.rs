//! Reads and writes the fields of a hash, with their [deadlines].
//!
//! Invariant: no field is written with a deadline that has passed, so only stored ones can be due.

use crate::changes::Intent;
use crate::collection::{Collection, tag};
use crate::db::Db;
use crate::reply::Abort;
use bytes::Bytes;
use rdb_types::Deadline;
use rdb_types::collection::{Kind, member_subkey};
use rdb_types::deadlines::{self, Deadlines, is_due, parse_subkey};
use std::ops::Range;

pub(crate) type Field = (Bytes, Deadline);

impl Collection {
    pub(crate) fn deadlines(&self) -> Deadlines {
        Deadlines::decode(if self.kind == Kind::Hash { &self.fields } else { &[] })
    }
}

impl Db<'_> {
    /// The Unix time from which a field's TTL counts.
    pub(crate) fn field_clock_ms(&self, key: &[u8]) -> u64 {
        self.storage.time_ms(key).max(self.now.ms.unsigned_abs())
    }

    /// Whether a field with this deadline is visible. If so, the commit must come before the deadline.
    fn observe(&mut self, hash: &Collection, deadline_ms: u64) -> bool {
        if deadline_ms == 0 {
            return true;
        }
        let is_visible = deadline_ms > self.storage.time_ms(&hash.key);
        if is_visible && self.changes.valid_before_ms.is_none_or(|ms| deadline_ms < ms) {
            self.changes.valid_before_ms = Some(deadline_ms);
        }
        is_visible
    }

    pub(crate) fn field(
        &mut self,
        hash: Option<&Collection>,
        name: &[u8],
    ) -> Result<Option<Field>, Abort> {
        let Some(hash) = hash else { return Ok(None) };
        let subkey = member_subkey(tag::HASH_FIELD, name);
        let is_written =
            self.changes.rows.get(&hash.key).is_some_and(|it| it.writes.contains_key(&subkey));
        Ok(self
            .row_with_deadline(hash, &subkey)?
            .filter(|(_, deadline)| is_written || self.observe(hash, deadline.at_ms))
            .map(|(value, deadline)| (value, deadline.postponed(self.now.lead))))
    }

    /// Writes or removes a field, and returns whether it was visible. [`Db::save_hash`] must follow.
    pub(crate) fn write_field(
        &mut self,
        hash: &mut Collection,
        name: &[u8],
        new: Option<Field>,
        intent: Intent,
    ) -> Result<bool, Abort> {
        let subkey = member_subkey(tag::HASH_FIELD, name);
        let old = self.row_with_deadline(hash, &subkey)?.map(|(_, deadline)| deadline.at_ms);
        let is_visible = |at_ms: u64| at_ms == 0 || at_ms > self.storage.time_ms(&hash.key);
        let (was_visible, new) =
            (old.is_some_and(is_visible), new.filter(|(_, deadline)| is_visible(deadline.at_ms)));
        let deadline = new.as_ref().map_or(Deadline::NEVER, |(_, deadline)| *deadline);
        if old.unwrap_or(0) != 0 || deadline.at_ms != 0 {
            self.write_deadline(hash, name, old.unwrap_or(0), deadline)?;
        }
        hash.count = (hash.count + u64::from(new.is_some())).saturating_sub(old.is_some().into());
        match new {
            Some((value, _)) => {
                self.check_element(name)?;
                self.check_element(&value)?;
                self.write_row(hash, subkey, value, intent)?;
            }
            // In an eventual namespace, another store may have the field.
            None if old.is_some() || self.merges() => self.delete_row(hash, subkey)?,
            None => {}
        }
        Ok(was_visible)
    }

    fn write_deadline(
        &mut self,
        hash: &mut Collection,
        name: &[u8],
        old_ms: u64,
        new: Deadline,
    ) -> Result<(), Abort> {
        let mut deadlines = hash.deadlines();
        deadlines.replace(old_ms, new.at_ms);
        hash.fields = deadlines.encode();
        if old_ms != 0 {
            self.delete_row(hash, deadlines::subkey(old_ms, name))?;
        }
        if new.at_ms != 0 {
            self.put_row(hash, deadlines::subkey(new.at_ms, name), Bytes::new())?;
        }
        self.put_row(hash, tag::deadline_of(&member_subkey(tag::HASH_FIELD, name)), new.encode())
    }

    /// Like [`Db::save`]. A hash that has only due fields left is deleted.
    pub(crate) fn save_hash(&mut self, mut hash: Collection) -> Result<(), Abort> {
        let mut deadlines = hash.deadlines();
        if deadlines.count > 0 {
            deadlines.tighten(|subkeys, is_last| self.seek_subkey(&hash, subkeys, is_last))?;
            hash.fields = deadlines.encode();
            match deadlines.cover(hash.count, self.storage.time_ms(&hash.key)) {
                // A delete would also hide the fields that other stores have added.
                true if self.merges() => hash.count = 0,
                true => return self.delete(&hash.key),
                false => {}
            }
        }
        self.save(&hash)
    }

    fn seek_subkey(
        &self,
        hash: &Collection,
        subkeys: Range<Bytes>,
        is_last: bool,
    ) -> Result<Option<Bytes>, Abort> {
        Ok(self.rows(hash, subkeys, is_last).next().transpose()?.map(|(subkey, _)| subkey))
    }

    /// The number of fields that are not due. It reads an index row for each of the others.
    pub(crate) fn count_fields(&self, hash: &Collection) -> Result<u64, Abort> {
        if hash.deadlines().count == 0 {
            return Ok(hash.count);
        }
        let mut due = self.rows(
            hash,
            hash.deadlines().subkeys_through(self.storage.time_ms(&hash.key)),
            false,
        );
        due.try_fold(hash.count, |count, row| row.map(|_| count.saturating_sub(1)))
    }

    /// The earliest deadline that has not passed.
    pub(crate) fn next_deadline(&self, hash: &Collection) -> Result<Option<u64>, Abort> {
        let (deadlines, time_ms) = (hash.deadlines(), self.storage.time_ms(&hash.key));
        if !is_due(deadlines.first_ms, time_ms) {
            return Ok((deadlines.count > 0).then_some(deadlines.first_ms));
        }
        let later = Deadlines { first_ms: time_ms + 1, ..deadlines }.subkeys_through(u64::MAX);
        Ok(self
            .seek_subkey(hash, later, false)?
            .and_then(|it| parse_subkey(&it))
            .map(|(at_ms, _)| at_ms))
    }
}

#[cfg(test)]
mod tests {
    use crate::memory::Memory;
    use crate::reply::Reply;

    fn run(memory: &mut Memory, line: &'static str) -> Reply {
        memory.execute(&Vec::from_iter(line.split(' ').map(Into::into)))
    }

    #[test]
    fn a_field_that_is_due_acts_like_one_that_was_deleted() {
        let commands = "HLEN h; HGET h a; HSCAN h 0; HRANDFIELD h -2; HSET h a 1; HSETNX h a 1; HINCRBY h a 1; HDEL h a; HDEL h b; \
            HPERSIST h FIELDS 1 a; HEXPIRE h 9 FIELDS 2 a b; HSETEX h KEEPTTL FIELDS 1 a 1; RENAME h c; SADD h a";
        for command in commands.split("; ") {
            for others in ["PING", "HSET h b 2", "HSETEX h EX 9 FIELDS 1 b 2"] {
                let [due, deleted] = ["PING", "HDEL h a"].map(|removal| {
                    let memory = &mut Memory::default();
                    let _ =
                        ["HSETEX h PX 5 FIELDS 1 a 7", others, removal].map(|it| run(memory, it));
                    memory.now_ms += 5;
                    [
                        command,
                        "KEYS *",
                        "HGETALL h",
                        "HLEN h",
                        "HLEN c",
                        "HTTL h FIELDS 2 a b",
                        "HTTL c FIELDS 2 a b",
                    ]
                    .map(|it| run(memory, it))
                });
                assert_eq!(due, deleted, "{others}; {command}");
            }
        }
    }
}
