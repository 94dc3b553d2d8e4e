//! Reads the pages of a backup, an export or a point from the snapshots of their namespaces.

use crate::api::walk::MergedWalk;
use crate::region::Snapshot;
use rdb_proto::raft::BackupReply;
use rdb_region::archive::Delta;
use rdb_region::live_records::LiveRecords;
use rdb_runtime::error::Error;
use std::collections::VecDeque;

/// Yields the pages of one namespace. There is at least one.
pub(super) enum Reader {
    Backup(Snapshot, LiveRecords),
    Export(MergedWalk),
    Point(Snapshot, Delta),
}

impl Reader {
    fn next(&mut self) -> Result<BackupReply, Error> {
        let mut page = BackupReply::default();
        match self {
            Reader::Backup(snapshot, records) => {
                (page.records, page.is_last) = snapshot.checked(records.next_page())?;
            }
            Reader::Export(walk) => {
                let (export, has_more) = crate::api::kv::export_page(walk)?;
                (page.export, page.is_last) = (Some(export), !has_more);
            }
            Reader::Point(snapshot, delta) => {
                page.rows = Some(snapshot.checked(delta.next_page())?);
                page.is_last = delta.is_empty();
            }
        }
        Ok(page)
    }
}

/// Reads the next page of the first reader, and drops that after its last. Blocks on disk I/O.
pub(super) fn next_page(readers: &mut VecDeque<Reader>) -> Result<Option<BackupReply>, Error> {
    let page = readers.front_mut().map(Reader::next).transpose()?;
    if page.as_ref().is_some_and(|page| page.is_last) {
        readers.pop_front();
    }
    Ok(page)
}
