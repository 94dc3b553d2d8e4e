//! Reads the records of a backup from the snapshots of its namespaces.
//!
//! Invariant: only rows that are part of their collection are copied. A restore assigns new timestamps, after which
//! nothing would hide the others.

use crate::api::walk::{PAGE_BYTES, Page, Walk};
use crate::region::Snapshot;
use bytes::Bytes;
use prost::Message;
use rdb_proto::backup;
use rdb_proto::raft::BackupReply;
use rdb_region::sweep::PendingSweeps;
use rdb_runtime::error::Error;
use rdb_runtime::tasks::threshold;
use rdb_storage::KeyRange;
use rdb_types::Record;
use rdb_types::deadlines::{BACKUP_KIND, BY_DEADLINE, parse_subkey};
use std::collections::VecDeque;

/// Yields pages of records. Every namespace has at least one.
pub(super) struct Reader {
    walks: VecDeque<Walk>,
    is_export: bool,
    /// Those of the first walk, once it has begun.
    sweeps: Option<PendingSweeps>,
}

impl Reader {
    pub(super) fn new(walks: VecDeque<Walk>, is_export: bool) -> Reader {
        Reader { walks, is_export, sweeps: None }
    }

    /// Blocks on disk I/O.
    pub(super) fn next(&mut self) -> Result<Option<BackupReply>, Error> {
        let Some(mut walk) = self.walks.pop_front() else {
            return Ok(None);
        };
        if self.is_export {
            let (page, has_more) = crate::api::kv::export_page(&mut walk)?;
            if has_more {
                self.walks.push_front(walk);
            }
            return Ok(Some(BackupReply {
                export: Some(page),
                is_last: !has_more,
                ..BackupReply::default()
            }));
        }
        let sweeps = self.sweeps.take().map_or_else(|| walk.snapshot.pending_sweeps(), Ok)?;
        let mut block = Block { sweeps, records: Vec::new(), bytes: 0 };
        let is_last = !walk.fill(&mut block)?;
        if !is_last {
            self.walks.push_front(walk);
            self.sweeps = Some(block.sweeps);
        }
        Ok(Some(BackupReply { records: block.records, is_last, ..BackupReply::default() }))
    }
}

struct Block {
    sweeps: PendingSweeps,
    records: Vec<backup::Record>,
    bytes: usize,
}

impl Block {
    fn push(&mut self, key: &Bytes, expires_at_ms: u64, subkey: Bytes, record: Record) {
        let record = backup::Record {
            key: key.clone(),
            value: record.value,
            expires_at_ms,
            version: record.timestamp.0,
            kind: if subkey.starts_with(&[BY_DEADLINE]) { BACKUP_KIND } else { record.kind as u32 },
            subkey,
        };
        self.bytes += size_of_val(&record) + record.encoded_len();
        self.records.push(record);
    }
}

impl Page for Block {
    fn is_full(&self) -> bool {
        self.bytes >= threshold(PAGE_BYTES)
    }

    fn add(
        &mut self,
        snapshot: &Snapshot,
        key: &Bytes,
        record: &Record,
        cursor: Option<Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        if cursor.is_none() {
            self.push(key, record.expires_at_ms, Bytes::new(), record.clone());
        }
        let Some(header) = record.header() else {
            return Ok(None);
        };
        let subkeys = KeyRange { start: cursor.unwrap_or_default(), end: None };
        for found in snapshot.rows(key, &subkeys, false) {
            let (subkey, row) = found?;
            if self.is_full() {
                return Ok(Some(subkey));
            }
            // A field with a deadline takes the place of its index row.
            if row.timestamp > header.cleared_at
                && row.expires_at_ms == 0
                && !self.sweeps.removes(key, &subkey, row.timestamp)
            {
                let field = parse_subkey(&subkey)
                    .map(|(_, field)| snapshot.row(key, &field))
                    .transpose()?;
                self.push(key, record.expires_at_ms, subkey, field.flatten().unwrap_or(row));
            }
        }
        Ok(None)
    }
}
