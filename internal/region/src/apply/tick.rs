//! Applies a tick, which removes the keys and fields that are due, continues sweeps and moves dates.

use super::{Answer, Applier, ChangeKind, done};
use crate::sweep::{self, Sweep};
use crate::{deferred, expiring, layout, notices};
use bytes::Bytes;
use rdb_proto::raft::Tick;
use rdb_runtime::tasks::threshold;
use rdb_storage::{Family, StorageError};
use rdb_types::collection::{Header, parse_row_key};
use rdb_types::deadlines::{is_due, parse_subkey};
use rdb_types::{GlobalKey, Record, Shift, Timestamp};

/// The most records that one tick removes, so that a mass expiry does not make it large.
const EXPIRED_PER_TICK: usize = 1000;
/// The most value bytes that one tick removes. The last record may exceed it.
const EXPIRED_BYTES_PER_TICK: usize = 8 << 20;
/// How often a restore puts off the removal of a hash's fields, whose rows may not have arrived.
const RESTORE_DELAY_MS: u64 = 10_000;

/// What a tick may still remove.
struct Budget {
    fields: usize,
    bytes: usize,
}

impl Applier<'_> {
    pub(super) fn tick(&mut self, tick: &Tick) -> Result<Answer, StorageError> {
        let now = Timestamp(tick.timestamp).at_least_after(self.state.last_timestamp);
        self.state.last_timestamp = now;
        let region = self.state.home();
        assert!(self.fresh.is_empty(), "a tick starts its batch");
        self.sweep_budget = sweep::SLICE;
        let mut due = Vec::new();
        let first_owned = |from| self.state.namespaces.range(from..).next().map(|(id, _)| *id);
        for first in expiring::earliest_per_namespace(self.view, region, first_owned) {
            let (namespace, at_ms) = first?;
            if at_ms > now.unix_ms() || !self.state.is_strong(namespace) {
                continue;
            }
            let range = layout::expiring_through(region, namespace, now.unix_ms());
            let remaining = threshold(EXPIRED_PER_TICK).max(4) - due.len();
            for item in self.view.scan(Family::Expiry, &range, false).take(remaining) {
                due.push(item?.0);
            }
        }
        let mut left =
            Budget { fields: threshold(EXPIRED_PER_TICK).max(4), bytes: EXPIRED_BYTES_PER_TICK };
        for stored in due {
            // Each record is read for the digest while writers wait. The next tick continues from here.
            if left.bytes == 0 {
                break;
            }
            let Some((expires_at_ms, global)) = layout::parse_expiring(&stored) else {
                return Err(StorageError::corruption(
                    format!("expiry of region {region}"),
                    "a key is too short",
                ));
            };
            match self.record(&global)? {
                Some(record) if record.expires_at_ms == expires_at_ms && record.is_expired(now) => {
                    if let Some(sweep) = Sweep::of_marker(&global, &record) {
                        self.continue_sweep(&global, record, sweep)?;
                        continue;
                    }
                    left.bytes = left.bytes.saturating_sub(record.value.len());
                    self.changed(ChangeKind::Expire, &global, &record);
                    self.replace_whole(&global, Some(record), None)?;
                }
                _ => match layout::parse_expiring_fields(&global) {
                    Some((_, hash)) => self.expire_fields(&hash, stored, &mut left)?,
                    // The index row has no matching record, so delete only the row.
                    None => self.batch.delete(Family::Expiry, stored),
                },
            }
        }
        self.move_dates(&tick.dates, Shift(tick.clock_lead_ms))?;
        self.tick_deferred(now).map(|()| done())
    }

    /// Handles the index row of a hash's fields. A row that stays makes the leader propose the next tick at once.
    fn expire_fields(
        &mut self,
        hash: &GlobalKey,
        index_row: Bytes,
        left: &mut Budget,
    ) -> Result<(), StorageError> {
        let (namespace, now) = (hash.namespace(), self.state.last_timestamp);
        if left.fields == 0
            || deferred::pinned_ms(self.deferred(namespace), &hash.user_key(), now.unix_ms())
                .is_some()
            || deferred::of_key(self.deferred(namespace), &hash.user_key()).is_some()
        {
            return Ok(());
        }
        self.batch.delete(Family::Expiry, index_row);
        let has_work = |it: &Record| {
            it.deadlines().are_due(now.unix_ms()) && !is_due(it.expires_at_ms, now.unix_ms())
        };
        let Some((old, state)) =
            self.record(hash)?.filter(has_work).zip(self.state.namespaces.get(&namespace))
        else {
            return Ok(());
        };
        if state.is_restoring() {
            let later =
                layout::expiring_fields(self.state.home(), now.unix_ms() + RESTORE_DELAY_MS, hash);
            self.batch.put(Family::Expiry, later, []);
            return Ok(());
        }
        let before = old.header().unwrap_or_default();
        let after = if old.is_expired(now) {
            Header::default()
        } else {
            self.remove_due(hash, &old, left)?
        };
        if after.count == 0 {
            self.changed(ChangeKind::Expire, hash, &old);
            self.describe_change(Some(notices::named(&["hexpired", "del"])));
            return self.replace_whole(hash, Some(old), None);
        }
        let new = Record { value: after.encode(), ..old.clone() };
        self.rewrite(
            hash,
            (old, new),
            if after.count < before.count { &["hexpired"] } else { &[] },
        );
        Ok(())
    }

    /// Replaces a key's record without a client's write. It gets a new version, because jobs compare only that.
    pub(super) fn rewrite(
        &mut self,
        key: &GlobalKey,
        (old, new): (Record, Record),
        events: &[&str],
    ) {
        self.state.revision += 1;
        let new = Record {
            timestamp: self.state.last_timestamp,
            origin_sequence: 0,
            epoch: self.state.namespaces.get(&key.namespace()).map_or(old.epoch, |it| it.epoch),
            revision: self.state.revision,
            merge_state: Bytes::new(),
            ..new
        };
        self.changed(ChangeKind::Put, key, &new);
        self.describe_change(Some(notices::named(events)));
        self.replace(key, Some(old), Some(new));
    }

    /// Removes the earliest fields that are due, and returns the new header.
    fn remove_due(
        &mut self,
        hash: &GlobalKey,
        old: &Record,
        left: &mut Budget,
    ) -> Result<Header, StorageError> {
        let (mut header, mut deadlines, mut rows) =
            (old.header().unwrap_or_default(), old.deadlines(), Vec::new());
        for found in self.scan(&layout::subkey_range(hash, &deadlines.subkeys_through(u64::MAX))) {
            let (key, index) = found?;
            let parsed = parse_row_key(&key).and_then(|(_, subkey)| parse_subkey(&subkey));
            let Some((at_ms, field)) = parsed.filter(|_| index.timestamp > header.cleared_at)
            else {
                continue;
            };
            deadlines.first_ms = at_ms;
            if at_ms > self.state.last_timestamp.unix_ms() || left.fields == 0 || left.bytes == 0 {
                break;
            }
            let field = layout::row_of(hash, &field);
            let row = self.record(&field)?;
            debug_assert_eq!(
                row.as_ref().map(|it| it.expires_at_ms),
                Some(at_ms),
                "an index row has its field"
            );
            left.bytes =
                left.bytes.saturating_sub(key.len() + row.as_ref().map_or(0, |it| it.value.len()));
            (left.fields, header.count) = (left.fields - 1, header.count.saturating_sub(1));
            deadlines.replace(at_ms, 0);
            rows.push(((field, row), (GlobalKey::new(hash.namespace(), &key), index)));
        }
        for ((field, row), (index_key, index)) in rows {
            self.note_removal_now(&field);
            self.replace(&field, row, None);
            self.replace(&index_key, Some(index), None);
        }
        Ok(Header { fields: deadlines.encode(), ..header })
    }
}
