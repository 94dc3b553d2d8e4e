//! Moves the [dates](crate::dates) of a strong namespace.

use super::Applier;
use crate::{deferred, layout};
use bytes::Bytes;
use rdb_storage::{Family, StorageError};
use rdb_types::collection::{Header, Kind, MEMBER_AT, parse_row_key};
use rdb_types::{Deadline, GlobalKey, Record, Shift, deadlines};
use std::collections::BTreeMap;

/// A field's subkey, its row and its new deadline.
type MovedField = (Bytes, Record, Deadline);

impl Applier<'_> {
    /// Handles rows of the index of dates. One that stays is proposed again.
    pub(super) fn move_dates(&mut self, rows: &[Bytes], lead: Shift) -> Result<(), StorageError> {
        let (home, now_ms) = (self.state.home(), self.state.last_timestamp.unix_ms());
        let mut hashes: BTreeMap<GlobalKey, Vec<MovedField>> = BTreeMap::new();
        let mut keys = BTreeMap::new();
        for row in rows {
            let Some((global, ..)) = layout::parse_date(row) else { continue };
            let namespace = global.namespace();
            let state = self.state.namespaces.get(&namespace);
            if !self.state.is_strong(namespace) || state.is_none_or(|it| it.is_restoring()) {
                continue;
            }
            let is_listed = |it: &Record| layout::date_row(home, &global, it).as_ref() == Some(row);
            let Some(record) =
                self.record(&global)?.filter(is_listed).filter(|it| !it.is_expired_at(now_ms))
            else {
                self.batch.delete(Family::Expiry, row);
                continue;
            };
            let Some(moved) = record.deadline().moved(lead, now_ms) else { continue };
            match parse_row_key(&global.user_key()).filter(|_| record.kind == Kind::Row) {
                Some((hash, subkey)) => {
                    let fields = hashes.entry(GlobalKey::new(namespace, &hash)).or_default();
                    fields.push((subkey, record, moved));
                }
                None => drop(keys.insert(global, moved)),
            }
        }
        for key in keys.keys() {
            hashes.entry(key.clone()).or_default();
        }
        // A key gets one new version, for its own date and those of its fields.
        hashes
            .into_iter()
            .try_for_each(|(key, fields)| self.move_key(&key, keys.get(&key).copied(), fields))
    }

    fn move_key(
        &mut self,
        key: &GlobalKey,
        moved: Option<Deadline>,
        fields: Vec<MovedField>,
    ) -> Result<(), StorageError> {
        let (now, in_flight) = (self.state.last_timestamp, self.deferred(key.namespace()));
        if deferred::of_key(in_flight, &key.user_key()).is_some() {
            return Ok(());
        }
        let old = self.record(key)?.filter(|it| !it.is_expired(now));
        let header = old.as_ref().filter(|it| it.kind == Kind::Hash).and_then(Record::header);
        let mut summary = old.as_ref().map(Record::deadlines).unwrap_or_default();
        let mut has_changed = moved.is_some();
        for (subkey, row, moved) in fields {
            let field = layout::row_of(key, &subkey);
            // The row waits for a sweep.
            if header.as_ref().is_none_or(|header| row.timestamp <= header.cleared_at) {
                layout::date_row(self.state.home(), &field, &row)
                    .into_iter()
                    .for_each(|row| self.batch.delete(Family::Expiry, row));
                continue;
            }
            let [from, to] = [row.expires_at_ms, moved.at_ms]
                .map(|at_ms| layout::row_of(key, &deadlines::subkey(at_ms, &subkey[MEMBER_AT..])));
            let index = self.record(&from)?;
            self.replace(&from, index.clone(), None);
            let hidden = self.record(&to)?;
            self.replace(&to, hidden, index);
            summary.replace(row.expires_at_ms, moved.at_ms);
            self.replace(&field, Some(row.clone()), Some(row.with_deadline(moved)));
            has_changed = true;
        }
        if let Some(old) = old.filter(|_| has_changed) {
            let mut new = old.clone().with_deadline(moved.unwrap_or(old.deadline()));
            if let Some(header) = header {
                new.value = Header { fields: summary.encode(), ..header }.encode();
            }
            self.rewrite(key, (old, new), &[]);
        }
        Ok(())
    }
}
