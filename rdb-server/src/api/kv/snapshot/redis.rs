//! Presents a snapshot to Redis commands and jobs.

use super::{Group, Snapshot};
use crate::region::KeyMark;
use bytes::Bytes;
use rdb_redis::changes::Needs;
use rdb_redis::reply::Abort;
use rdb_redis::storage::{Records, RowVisitor, Storage, Value};
use rdb_redis_server::{store, to_abort};
use rdb_request::access::Principal;
use rdb_request::context::RequestContext;
use rdb_request::operation::Operation;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use rdb_types::key_set::KeySet;
use rdb_types::keyspace::Classes;
use rdb_types::{Atomics, Record};
use std::ops::Range;

impl store::Snapshot for Snapshot {
    fn exists(&self) -> bool {
        self.records.is_some()
    }

    fn epoch(&self) -> u64 {
        self.records.as_ref().map_or(0, |records| records.epoch())
    }

    fn may_lag(&self) -> bool {
        self.records.as_ref().is_some_and(|records| records.may_lag())
    }

    fn offers(&self, needs: Needs) -> bool {
        let is_local = || {
            let tables = self.service.namespaces.tables();
            self.shard.row(&tables).is_some_and(|row| row.atomics() == Atomics::Local)
        };
        needs <= Needs::Merging || self.is_strong() || (needs <= Needs::Atomics && is_local())
    }

    fn notifies(&self) -> bool {
        let tables = self.service.namespaces.tables();
        self.shard.row(&tables).is_some_and(|row| Classes(row.keyspace_events).is_on())
    }

    fn set_caller(&mut self, caller: Principal) {
        self.caller = caller;
    }

    fn has_changed(&self, key: &Bytes, before: Option<KeyMark>) -> Result<bool, Error> {
        match (self.check(Operation::Get, key)?, before) {
            (Some(records), Some(before)) => records.has_changed(key, before),
            (records, before) => Ok(records.is_some() || before.is_some()),
        }
    }

    fn job_result(&self, id: &Bytes) -> Result<Option<Bytes>, Error> {
        self.records.as_ref().map_or(Ok(None), |records| records.job_result(id))
    }

    fn was_applied_while_eventual(&self, id: &[u8]) -> Result<bool, Error> {
        self.records.as_ref().map_or(Ok(false), |records| records.was_applied_while_eventual(id))
    }

    fn caller(&self) -> (&RequestContext, &Principal, &str) {
        (&self.context, &self.caller, self.shard.name())
    }

    fn enter_group(&self, key: Option<Bytes>) {
        *self.group.lock() = Some(Group {
            key,
            sharding: self.sharding(),
            is_binding: self.is_sharded(),
            is_left: false,
        });
    }

    fn leave_group(&self) -> bool {
        self.group.lock().take().is_some_and(|group| group.is_left)
    }
}

impl Storage for Snapshot {
    fn read_count(&self, key: &[u8]) -> Option<u32> {
        self.service.read_count(self.shard.name(), key)
    }

    fn is_strong(&self) -> bool {
        self.is_strong()
    }

    fn require(&self, needs: Needs) -> Result<(), Abort> {
        self.require(needs).map_err(to_abort)
    }

    fn default_ttl_ms(&self) -> Option<i64> {
        self.default_ttl_ms()
    }

    fn check_read(&self, key: &[u8]) -> Result<(), Abort> {
        self.check_read(key).map_err(to_abort)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Abort> {
        self.get(key).map_err(to_abort)
    }

    fn scan(&self, prefix: &[u8]) -> Result<Records<'_>, Abort> {
        self.scan_from(prefix, &Bytes::copy_from_slice(prefix))
    }

    fn count(&self) -> Result<u64, Abort> {
        self.count().map_err(to_abort)
    }

    fn time_ms(&self, key: &[u8]) -> u64 {
        self.records.as_ref().map_or_else(|| self.service.router.cluster_ms(), |it| it.time_ms(key))
    }

    fn scan_from(&self, prefix: &[u8], from: &Bytes) -> Result<Records<'_>, Abort> {
        Ok(Box::new(
            self.scan(prefix, from).map_err(to_abort)?.map(|found| found.map_err(to_abort)),
        ))
    }

    fn seek(&self, from: &[u8]) -> Result<Option<Bytes>, Abort> {
        self.seek(from).map_err(to_abort)
    }

    fn row(&self, owner: &[u8], subkey: &[u8]) -> Result<Option<Record>, Abort> {
        self.row(owner, subkey).map_err(to_abort)
    }

    fn rows(&self, owner: &[u8], subkeys: &Range<Bytes>, is_reverse: bool) -> Records<'_> {
        Box::new(self.rows(owner, subkeys, is_reverse).map(|found| found.map_err(to_abort)))
    }

    fn visit_rows(
        &self,
        owner: &[u8],
        subkeys: &Range<Bytes>,
        visit: RowVisitor<'_>,
    ) -> Result<(), Abort> {
        let records = self.records.as_ref();
        records.map_or(Ok(()), |it| it.visit_rows(owner, subkeys, visit)).map_err(to_abort)
    }

    fn subkeys(&self, owner: &[u8], tag: u8) -> Option<KeySet> {
        self.records.as_ref()?.subkeys(owner, tag)
    }

    fn report_counted(&self, owner: &[u8], tag: u8, rows: u64) {
        self.records.iter().for_each(|it| it.report_passed(owner, tag, rows, 0));
    }

    fn check_write(&self, key: &Bytes, value: Option<&Value>) -> Result<(), Abort> {
        let write = match value {
            Some(value) => Write::Put(key.clone(), value.bytes.clone(), value.expiry),
            None => Write::Delete(key.clone()),
        };
        self.check_write(write).map_err(to_abort)
    }
}
