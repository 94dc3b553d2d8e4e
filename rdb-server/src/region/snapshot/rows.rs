//! Reads the rows of a collection, including the [deferred] ones.

use super::Snapshot;
use crate::peer::corruption::ReadKind;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::collection_write::Row;
use rdb_redis::storage::RowVisitor;
use rdb_region::deferred::{self, Deferred};
use rdb_region::txn::Entries;
use rdb_runtime::error::Error;
use rdb_storage::{Family, KeyRange};
use rdb_types::collection::row_key;
use rdb_types::key::prefix_end;
use rdb_types::{GlobalKey, Record};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

/// The cost of looking for one deferred row, in bytes of the read budget.
const LOOKUP_BYTES: usize = 4 << 10;

impl Snapshot {
    pub(super) fn deferred(&self, owner: &[u8]) -> Option<Deferred<'_>> {
        let rows = deferred::of_key(&self.part.deferred, owner)?;
        Some(Deferred { region: self.part.peer.home(), namespace: self.namespace, rows })
    }

    /// A row, even if its header hides it or it is due.
    pub(crate) fn row(&self, owner: &[u8], subkey: &[u8]) -> Result<Option<Record>, Error> {
        if let Some(deferred) = self.deferred(owner) {
            self.budget.spend(LOOKUP_BYTES)?;
            let written = deferred.get(self.view.as_ref(), subkey);
            if let Some(written) = self.part.peer.corruption().check(ReadKind::Record, written)? {
                return Ok(written);
            }
        }
        self.get_stored(&row_key(owner, subkey))
    }

    /// Lends the live stored rows of a range in ascending order. It ignores deferred rows.
    pub(super) fn visit_stored_rows(
        &self,
        owner: &[u8],
        subkeys: &Range<Bytes>,
        visit: RowVisitor<'_>,
    ) -> Result<(), Error> {
        let (prefix, part) = (GlobalKey::new(self.namespace, &row_key(owner, &[])), &self.part);
        let prefix = &prefix.as_bytes()[..];
        let [start, end] = [&subkeys.start, &subkeys.end].map(|it| [prefix, it].concat());
        let mut lend = |key: &[u8], stored: &[u8]| {
            self.budget.spend(key.len() + stored.len())?;
            let (row, _, value) = Record::decode_borrowed(stored)
                .map_err(|error| part.peer.corruption().record(ReadKind::Scan, &error))?;
            if !part.is_live(&row) {
                self.dead_records.fetch_add(1, Relaxed);
                return Ok(true);
            }
            Ok(visit(&key[prefix.len()..], &row, value))
        };
        self.budget.spend(0)?;
        let mut outcome = Ok(());
        let read = self.view.visit(Family::Data, &KeyRange::new(start, end), &mut |key, stored| {
            lend(key, stored).unwrap_or_else(|error| {
                outcome = Err(error);
                false
            })
        });
        part.peer.corruption().check(ReadKind::Scan, read).and(outcome)
    }

    /// Like [`Snapshot::row`], for a range. It yields subkeys.
    pub(crate) fn rows(
        &self,
        owner: &[u8],
        subkeys: &KeyRange,
        is_reverse: bool,
    ) -> Entries<'_, Error> {
        let prefix = row_key(owner, &[]);
        let end =
            subkeys.end.as_ref().map(|end| row_key(owner, end)).or_else(|| prefix_end(&prefix));
        let rows =
            self.scan_stored(&KeyRange { start: row_key(owner, &subkeys.start), end }, is_reverse);
        let stored =
            Box::new(rows.map(move |row| row.map(|(key, row)| (key.slice(prefix.len()..), row))));
        let Some(deferred) = self.deferred(owner) else { return stored };
        deferred.overlay(self.view.as_ref(), (subkeys.clone(), is_reverse), stored, |chunk| {
            let rows: Vec<Row> = self.part.peer.corruption().check(ReadKind::Scan, chunk)?;
            rows.iter().try_for_each(|row| self.budget.spend(row.encoded_len())).map(|()| rows)
        })
    }
}
