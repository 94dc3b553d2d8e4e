//! Merges the conflict logs of several replicas into one listing.
//!
//! Each log is sorted by timestamp and key, and so is the listing. A row that several
//! replicas hold appears once.
//!
//! Invariant: a row is returned only after every log has been read up to it, so it names all
//! replicas that hold it.

use super::id::ConflictId;
use super::{ConflictLogs, PAGE_ROWS};
use bytes::Bytes;
use rdb_proto::raft::{
    ConflictPosition, ConflictRow, ReadConflicts, ReadConflictsReply, peer_request, peer_response,
};
use rdb_runtime::error::Error;
use rdb_types::{Reason, RegionId, StoreId};
use std::collections::{BTreeSet, VecDeque};

/// A conflict, and the replicas that list it.
#[derive(Clone, Debug)]
pub(super) struct MergedRow {
    /// The home region, which conflict ids name.
    pub(super) region: RegionId,
    /// The row from the replica that knows the newest winner.
    pub(super) row: ConflictRow,
    pub(super) stores: Vec<StoreId>,
}

/// All conflicts of a namespace, in order.
pub(super) struct Listing {
    source: ConflictLogs,
    prefix: Bytes,
    logs: Vec<Log>,
}

/// The fetched part of one replica's log.
struct Log {
    store: StoreId,
    rows: VecDeque<ConflictRow>,
    /// The cursor for the next page, or `None` after the last.
    after: Option<ConflictPosition>,
}

impl Log {
    fn add_page(&mut self, page: ReadConflictsReply) {
        self.rows.extend(page.rows);
        self.after = page.last.filter(|_| page.more);
    }
}

impl Listing {
    /// Fetches the first page of every log, or the first after a cursor. Also returns the stores that did not respond.
    pub(super) async fn open(
        source: ConflictLogs,
        prefix: Bytes,
        after: Option<&ConflictId>,
    ) -> Result<(Listing, BTreeSet<StoreId>), Error> {
        let mut listing = Listing { source, prefix, logs: Vec::new() };
        let after =
            after.map(|it| ConflictPosition { timestamp: it.timestamp.0, key: it.key.clone() });
        let requests = listing.source.members.iter().map(|&store| {
            let page = listing.page(store, after.clone());
            async move { (store, page.await) }
        });
        let (mut missing, mut last_error) = (BTreeSet::new(), String::new());
        for (store, page) in futures::future::join_all(requests).await {
            match page {
                Ok(None) => last_error = "its replicas are moving".to_owned(),
                Ok(Some(page)) => {
                    let mut log = Log { store, rows: VecDeque::new(), after: None };
                    log.add_page(page);
                    listing.logs.push(log);
                }
                Err(why) => {
                    missing.insert(store);
                    last_error = why;
                }
            }
        }
        if listing.logs.is_empty() {
            return Err(Error::new(
                Reason::NotReady,
                format!("no replica returned its conflict log: {last_error}; try again"),
            ));
        }
        Ok((listing, missing))
    }

    fn page(
        &self,
        store: StoreId,
        after: Option<ConflictPosition>,
    ) -> impl Future<Output = Result<Option<ReadConflictsReply>, String>> + use<> {
        let read = peer_request::Body::ReadConflicts(ReadConflicts {
            already_checked: Vec::new(),
            namespace_id: self.source.namespace.id,
            prefix: self.prefix.clone(),
            limit: PAGE_ROWS,
            after,
        });
        let source = self.source.clone();
        async move {
            match source.ask(store, read).await? {
                Some(peer_response::Body::ReadConflicts(page)) => Ok(Some(page)),
                None => Ok(None),
                _ => Err("unexpected response".to_owned()),
            }
        }
    }

    /// Returns the next conflict.
    ///
    /// # Errors
    /// A replica stopped responding.
    pub(super) async fn next(&mut self) -> Result<Option<MergedRow>, Error> {
        for at in 0..self.logs.len() {
            while self.logs[at].rows.is_empty()
                && let Some(after) = self.logs[at].after.take()
            {
                let store = self.logs[at].store;
                let page = self.page(store, Some(after)).await;
                let page =
                    page.and_then(|page| page.ok_or_else(|| "its replica has moved".to_owned()));
                let page = page.map_err(|why| {
                    Error::new(
                        Reason::NotReady,
                        format!(
                            "reading the conflict log of store {store} failed: {why}; try again"
                        ),
                    )
                })?;
                self.logs[at].add_page(page);
            }
        }
        Ok(pop_smallest(self.source.home, &mut self.logs))
    }
}

/// Removes the smallest row from every log that has it, and merges the copies.
fn pop_smallest(region: RegionId, logs: &mut [Log]) -> Option<MergedRow> {
    let position = |log: &Log| {
        let row = log.rows.front()?;
        Some((row.timestamp, row.key.clone()))
    };
    let smallest = logs.iter().filter_map(position).min()?;
    let mut merged: Option<MergedRow> = None;
    for log in logs {
        if position(log).as_ref() != Some(&smallest) {
            continue;
        }
        let Some(row) = log.rows.pop_front() else {
            continue;
        };
        match &mut merged {
            None => {
                merged = Some(MergedRow { region, row, stores: vec![log.store] });
            }
            Some(merged) => {
                merged.stores.push(log.store);
                // Another replica may have listed the write before a later change of its expiry arrived.
                let best =
                    if row.origin == u32::from(log.store.get()) { &row } else { &merged.row };
                let expiry = (best.expires_at_ms, best.is_field_expiry);
                // Only a replica that still had the write in its log knows its request.
                let request_id = (&row.request_id).max(&merged.row.request_id).clone();
                if row.winner_timestamp > merged.row.winner_timestamp {
                    merged.row = row;
                }
                merged.row.request_id = request_id;
                (merged.row.expires_at_ms, merged.row.is_field_expiry) = expiry;
            }
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(timestamp: u64, key: &'static str, winner_timestamp: u64) -> ConflictRow {
        ConflictRow { key: key.into(), timestamp, winner_timestamp, ..Default::default() }
    }

    fn log(store: u64, rows: Vec<ConflictRow>) -> Log {
        Log { store: StoreId::new(store).unwrap(), rows: rows.into(), after: None }
    }

    #[test]
    fn a_row_that_several_replicas_list_comes_once_and_in_order() {
        let mut logs = [
            log(1, vec![row(5, "a", 9), row(7, "b", 9)]),
            log(2, vec![row(5, "a", 11), row(6, "c", 8), row(7, "a", 9)]),
        ];
        let mut listed = Vec::new();
        while let Some(merged) = pop_smallest(RegionId(2), &mut logs) {
            let stores: Vec<u16> = merged.stores.iter().map(|store| store.get()).collect();
            let winner = merged.row.winner_timestamp;
            listed.push((merged.region.0, merged.row.timestamp, winner, stores));
        }
        assert_eq!(
            listed,
            [(2, 5, 11, vec![1, 2]), (2, 6, 8, vec![2]), (2, 7, 9, vec![2]), (2, 7, 9, vec![1]),]
        );
    }
}
