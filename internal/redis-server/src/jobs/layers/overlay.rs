//! A snapshot with [layers](super) on top.

use super::{FIRST_VERSION, Layers, Pending};
use crate::store::Snapshot;
use bytes::Bytes;
use parking_lot::Mutex;
use rdb_proto::raft::job::Mark;
use rdb_redis::changes::Needs;
use rdb_redis::reply::Abort;
use rdb_redis::storage::{Records, RowVisitor, Storage, Value, visit_each};
use rdb_region::txn::overlay_in_order;
use rdb_request::access::Principal;
use rdb_request::context::RequestContext;
use rdb_request::read_budget::ReadBudget;
use rdb_runtime::error::Error;
use rdb_types::collection::Kind;
use rdb_types::key_set::KeySet;
use rdb_types::{Record, Timestamp};
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

pub(super) struct Overlay {
    layers: Arc<Layers>,
    stored: Box<dyn Snapshot>,
    /// The keys of the layers that have been read. A key's header and its rows must come from the same place.
    resolved: Mutex<BTreeMap<Bytes, Option<Arc<Pending>>>>,
}

fn row_of(value: &Option<Bytes>) -> Option<Record> {
    let (kind, timestamp) = (Kind::Row, Timestamp(FIRST_VERSION));
    Some(Record { kind, timestamp, value: value.clone()?, ..Record::default() })
}

impl Overlay {
    pub(super) fn new(layers: Arc<Layers>, stored: Box<dyn Snapshot>) -> Overlay {
        Overlay { layers, stored, resolved: Mutex::default() }
    }

    /// The rows of a collection whose header has been read from the layers.
    fn pending(&self, owner: &[u8]) -> Option<Arc<Pending>> {
        self.resolved.lock().get(owner)?.clone()
    }

    fn listing(&self) -> &dyn Snapshot {
        self.layers.has_listed.store(true, Relaxed);
        &*self.stored
    }
}

impl AsRef<ReadBudget> for Overlay {
    fn as_ref(&self) -> &ReadBudget {
        (*self.stored).as_ref()
    }
}

impl Storage for Overlay {
    fn read_count(&self, key: &[u8]) -> Option<u32> {
        self.stored.read_count(key)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Abort> {
        let stored = self.stored.get(key)?;
        if self.layers.newest(key).is_none() {
            return Ok(stored);
        }
        let mut resolved = self.resolved.lock();
        let resolve = || self.layers.resolve(key, stored.as_ref()).map(Arc::new);
        let pending = resolved.entry(Bytes::copy_from_slice(key)).or_insert_with(resolve);
        Ok(pending.as_ref().map_or(stored, |it| it.record.clone()))
    }

    fn row(&self, owner: &[u8], subkey: &[u8]) -> Result<Option<Record>, Abort> {
        let Some(pending) = self.pending(owner) else { return self.stored.row(owner, subkey) };
        match pending.rows.get(subkey) {
            Some(value) => Ok(row_of(value)),
            None if pending.has_stored_rows => self.stored.row(owner, subkey),
            None => Ok(None),
        }
    }

    fn rows(&self, owner: &[u8], subkeys: &Range<Bytes>, is_reverse: bool) -> Records<'_> {
        let Some(pending) = self.pending(owner) else {
            return self.stored.rows(owner, subkeys, is_reverse);
        };
        let stored = pending.has_stored_rows.then(|| self.stored.rows(owner, subkeys, is_reverse));
        let mut rest =
            (Bound::Included(subkeys.start.clone()), Bound::Excluded(subkeys.end.clone()));
        let written = std::iter::from_fn(move || {
            let mut rows = pending.rows.range(rest.clone());
            let (subkey, value) = if is_reverse { rows.next_back() } else { rows.next() }?;
            *(if is_reverse { &mut rest.1 } else { &mut rest.0 }) = Bound::Excluded(subkey.clone());
            Some((subkey.clone(), row_of(value)))
        });
        overlay_in_order(Box::new(stored.into_iter().flatten()), written, is_reverse)
    }

    fn visit_rows(
        &self,
        owner: &[u8],
        subkeys: &Range<Bytes>,
        visit: RowVisitor<'_>,
    ) -> Result<(), Abort> {
        match self.pending(owner) {
            Some(_) => visit_each(self.rows(owner, subkeys, false), visit),
            None => self.stored.visit_rows(owner, subkeys, visit),
        }
    }

    fn subkeys(&self, owner: &[u8], tag: u8) -> Option<KeySet> {
        let mut subkeys = self.stored.subkeys(owner, tag)?;
        let Some(pending) = self.pending(owner) else { return Some(subkeys) };
        if !pending.has_stored_rows || pending.has_discarded {
            return None;
        }
        for (subkey, value) in pending.rows.iter().filter(|(it, _)| it.first() == Some(&tag)) {
            subkeys.set(subkey, value.is_some());
        }
        Some(subkeys)
    }

    fn scan(&self, prefix: &[u8]) -> Result<Records<'_>, Abort> {
        self.listing().scan(prefix)
    }

    fn scan_from(&self, prefix: &[u8], from: &Bytes) -> Result<Records<'_>, Abort> {
        self.listing().scan_from(prefix, from)
    }

    fn count(&self) -> Result<u64, Abort> {
        self.listing().count()
    }

    fn seek(&self, from: &[u8]) -> Result<Option<Bytes>, Abort> {
        self.listing().seek(from)
    }

    fn is_strong(&self) -> bool {
        self.stored.is_strong()
    }

    fn require(&self, needs: Needs) -> Result<(), Abort> {
        self.stored.require(needs)
    }

    fn default_ttl_ms(&self) -> Option<i64> {
        self.stored.default_ttl_ms()
    }

    fn check_read(&self, key: &[u8]) -> Result<(), Abort> {
        self.stored.check_read(key)
    }

    fn time_ms(&self, key: &[u8]) -> u64 {
        self.stored.time_ms(key)
    }

    fn report_counted(&self, owner: &[u8], tag: u8, rows: u64) {
        self.stored.report_counted(owner, tag, rows);
    }

    fn check_write(&self, key: &Bytes, value: Option<&Value>) -> Result<(), Abort> {
        self.stored.check_write(key, value)
    }
}

impl Snapshot for Overlay {
    fn has_changed(&self, key: &Bytes, before: Option<Mark>) -> Result<bool, Error> {
        Ok(self.stored.has_changed(key, before)? || self.layers.newest(key).is_some())
    }

    fn exists(&self) -> bool {
        self.stored.exists()
    }

    fn epoch(&self) -> u64 {
        self.stored.epoch()
    }

    fn offers(&self, needs: Needs) -> bool {
        self.stored.offers(needs)
    }

    fn notifies(&self) -> bool {
        self.stored.notifies()
    }

    fn caller(&self) -> (&RequestContext, &Principal, &str) {
        self.stored.caller()
    }

    fn set_caller(&mut self, caller: Principal) {
        self.stored.set_caller(caller);
    }

    fn enter_group(&self, key: Option<Bytes>) {
        self.stored.enter_group(key);
    }

    fn leave_group(&self) -> bool {
        self.stored.leave_group()
    }

    fn job_result(&self, id: &Bytes) -> Result<Option<Bytes>, Error> {
        self.stored.job_result(id)
    }

    fn was_applied_while_eventual(&self, id: &[u8]) -> Result<bool, Error> {
        self.stored.was_applied_while_eventual(id)
    }
}
