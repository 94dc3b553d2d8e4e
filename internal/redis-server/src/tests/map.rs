//! A strong namespace in a map, and its snapshots.

use crate::store::Snapshot;
use bytes::Bytes;
use rdb_proto::kv::{TxnOp, TxnRequest, TxnResponse};
use rdb_proto::raft::job::Mark;
use rdb_proto::raft::{JobRecord, Predecessor};
use rdb_redis::changes::Needs;
use rdb_redis::reply::Abort;
use rdb_redis::storage::{Records, Storage, Value};
use rdb_region::txn::{self, Commit, Entries};
use rdb_request::access::Principal;
use rdb_request::context::{Caller, RequestContext};
use rdb_request::read_budget::ReadBudget;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use rdb_storage::KeyRange;
use rdb_types::collection::Kind;
use rdb_types::{Record, Timestamp};
use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Clone, Default)]
pub(super) struct Map {
    pub(super) keys: BTreeMap<Bytes, Record>,
    pub(super) commits: u64,
    /// The versions of the commits of jobs, by request id.
    pub(super) versions: BTreeMap<Bytes, u64>,
    /// By key and subkey.
    rows: BTreeMap<(Vec<u8>, Bytes), Record>,
    pub(super) jobs: BTreeMap<Bytes, Bytes>,
}

impl Map {
    pub(super) fn mark(&self, key: &[u8]) -> Option<Mark> {
        Some(Mark { version: self.keys.get(key)?.timestamp.0, ..Mark::default() })
    }

    pub(super) fn apply(
        &mut self,
        write: Write,
        jobs: Vec<JobRecord>,
    ) -> Result<TxnResponse, Error> {
        let holds = |it: &Predecessor| {
            self.versions.get(&it.request_id).is_some_and(|version| {
                it.keys.iter().all(|key| self.mark(key).is_some_and(|it| it.version == *version))
            })
        };
        if matches!(&write, Write::Collections(_, it) if !it.predecessors.iter().all(holds)) {
            return Ok(TxnResponse::default());
        }
        let (request, collections) = match write {
            Write::Put(key, value, _) => {
                (TxnRequest::of([TxnOp::put(key, value, None)]), Vec::new())
            }
            Write::Delete(key) => (TxnRequest::of([TxnOp::delete(key)]), Vec::new()),
            Write::Txn(request) => (request, Vec::new()),
            Write::Collections(request, collections) => (request, collections.writes),
        };
        let timestamp = Timestamp(self.commits + 1);
        let commit = Commit { timestamp, max_value_bytes: u64::MAX, ..Commit::default() };
        let (response, writes) = txn::evaluate(self, &request, commit)?;
        if !response.succeeded {
            return Ok(response);
        }
        self.commits += 1;
        self.jobs.extend(jobs.into_iter().map(|job| (job.id, job.result)));
        for (key, record) in writes {
            match record {
                Some(record) => self.keys.insert(key, record),
                None => self.keys.remove(&key),
            };
        }
        for collection in collections {
            let kind = rdb_proto::convert::value_type(collection.r#type).unwrap();
            self.keys.entry(collection.key.clone()).and_modify(|header| header.kind = kind);
            self.rows.retain(|(key, _), _| !collection.is_new || *key != collection.key);
            for row in collection.rows {
                let at = (collection.key.to_vec(), row.subkey);
                let record =
                    |value| Record { kind: Kind::Row, timestamp, value, ..Record::default() };
                match row.value {
                    Some(value) => self.rows.insert(at, record(value)),
                    None => self.rows.remove(&at),
                };
            }
        }
        Ok(TxnResponse { version: timestamp.0, ..response })
    }
}

impl txn::Records for Map {
    type Error = Error;

    fn get(&self, key: &[u8]) -> Result<Option<Record>, Error> {
        Ok(self.keys.get(key).cloned())
    }
    fn scan(&self, _: &KeyRange) -> Entries<'_, Error> {
        unreachable!()
    }
}

pub(super) struct View {
    map: Map,
    context: RequestContext,
    caller: Principal,
    budget: ReadBudget,
}

impl View {
    pub(super) fn of(map: Map) -> View {
        let context = RequestContext::new(Caller::Local, None);
        View { map, context, caller: Principal::Unrestricted, budget: ReadBudget::default() }
    }
}

impl AsRef<ReadBudget> for View {
    fn as_ref(&self) -> &ReadBudget {
        &self.budget
    }
}

impl Storage for View {
    fn is_strong(&self) -> bool {
        true
    }
    fn require(&self, _: Needs) -> Result<(), Abort> {
        Ok(())
    }
    fn default_ttl_ms(&self) -> Option<i64> {
        None
    }
    fn check_read(&self, _: &[u8]) -> Result<(), Abort> {
        Ok(())
    }
    fn get(&self, key: &[u8]) -> Result<Option<Record>, Abort> {
        Ok(self.map.keys.get(key).cloned())
    }
    fn scan(&self, _: &[u8]) -> Result<Records<'_>, Abort> {
        unreachable!()
    }
    fn row(&self, owner: &[u8], subkey: &[u8]) -> Result<Option<Record>, Abort> {
        Ok(self.map.rows.get(&(owner.to_vec(), Bytes::copy_from_slice(subkey))).cloned())
    }
    fn rows(&self, owner: &[u8], subkeys: &Range<Bytes>, is_reverse: bool) -> Records<'_> {
        let at = |subkey: &Bytes| (owner.to_vec(), subkey.clone());
        let rows = self.map.rows.range(at(&subkeys.start)..at(&subkeys.end));
        let rows = rows.map(|((_, subkey), row)| Ok((subkey.clone(), row.clone())));
        if is_reverse { Box::new(rows.rev()) } else { Box::new(rows) }
    }
    fn check_write(&self, _: &Bytes, _: Option<&Value>) -> Result<(), Abort> {
        Ok(())
    }
}

impl Snapshot for View {
    fn exists(&self) -> bool {
        true
    }
    fn epoch(&self) -> u64 {
        1
    }
    fn offers(&self, _: Needs) -> bool {
        true
    }
    fn caller(&self) -> (&RequestContext, &Principal, &str) {
        (&self.context, &self.caller, "default")
    }
    fn notifies(&self) -> bool {
        false
    }
    fn set_caller(&mut self, caller: Principal) {
        self.caller = caller;
    }
    fn enter_group(&self, _: Option<Bytes>) {}
    fn leave_group(&self) -> bool {
        false
    }
    fn has_changed(&self, key: &Bytes, before: Option<Mark>) -> Result<bool, Error> {
        Ok(self.map.mark(key) != before)
    }
    fn job_result(&self, id: &Bytes) -> Result<Option<Bytes>, Error> {
        Ok(self.map.jobs.get(id).cloned())
    }
    fn was_applied_while_eventual(&self, _: &[u8]) -> Result<bool, Error> {
        Ok(false)
    }
}
