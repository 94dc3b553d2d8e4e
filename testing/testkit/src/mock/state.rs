//! The state behind the mock stores: data, scripts, request logs and a model of mode switches.

use bytes::Bytes;
use rdb_proto::collections::{ExportRequest, ExportResponse, Part};
use rdb_proto::kv::compare_and_swap_request::Change;
use rdb_proto::kv::{self, batch_request::Op, batch_response::Result as Reply};
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use tonic::{Code, Status};

/// How a store handles one operation.
#[derive(Clone, Debug)]
pub enum Act {
    /// Applies it and responds.
    Apply,
    /// Never responds.
    Hang,
    /// Returns this FlareDB error.
    Reject(kv::Failure),
    /// Closes all of the store's connections and refuses new ones.
    Disconnect,
    /// Applies it, then disconnects.
    ApplyAndDisconnect,
    /// Applies it, then returns `OUTCOME_UNKNOWN`.
    ApplyAndReportUnknown,
    /// Fails the call, or its whole batch stream, with a bare gRPC code.
    EndStream(Code),
}

/// Builds a FlareDB error. Like a real one, its message states a `not_applied` outcome.
pub fn failure(
    code: Code,
    reason: &str,
    metadata: &[(&str, &str)],
    retry_after_ms: u64,
) -> kv::Failure {
    let mut message = "scripted error".to_owned();
    if metadata.contains(&("outcome", "not_applied")) {
        message += "; the write was not applied";
    }
    let metadata = metadata.iter().map(|&(k, v)| (k.into(), v.into()));
    kv::Failure {
        code: code as i32,
        reason: reason.into(),
        message,
        metadata: metadata.collect(),
        retry_after_ms,
    }
}

/// A rejection whose only metadata is the outcome.
pub fn reject(code: Code, reason: &str, outcome: &str, retry_ms: u64) -> Act {
    Act::Reject(failure(code, reason, &[("outcome", outcome)], retry_ms))
}

/// An operation that a store received.
#[derive(Clone, Debug)]
pub struct Seen {
    /// The store's name.
    pub store: String,
    /// The request.
    pub op: Op,
    /// The timeout that the client sent.
    pub timeout_ms: u64,
    /// Whether it arrived on a batch stream.
    pub batched: bool,
}

impl Seen {
    /// The request id of a write. Empty for a read.
    pub fn request_id(&self) -> Bytes {
        match &self.op {
            Op::Get(_) => Bytes::new(),
            Op::Put(put) => put.request_id.clone(),
            Op::Delete(delete) => delete.request_id.clone(),
            Op::CompareAndSwap(swap) => swap.request_id.clone(),
        }
    }
}

/// One store's view of a single-region namespace.
#[derive(Clone, Copy, Debug)]
pub struct Stage {
    /// `strong`, `eventual` or `sealing`.
    pub state: &'static str,
    /// The namespace's epoch.
    pub epoch: u64,
}

impl Stage {
    /// The error of a store that rejects an operation because it is at this stage.
    pub fn error(self, reason: &str) -> kv::Failure {
        let metadata = [
            ("outcome", "not_applied"),
            ("region", "2"),
            ("epoch", &self.epoch.to_string()),
            ("state", self.state),
        ];
        failure(Code::Unavailable, reason, &metadata, 10)
    }
}

/// The state that all stores of a network share.
#[derive(Default)]
pub struct State {
    /// The data.
    pub entries: BTreeMap<Bytes, kv::KeyValue>,
    /// The version of the latest write.
    pub version: u64,
    /// The receipt of stores that have no stage.
    pub receipt: Option<kv::Receipt>,
    /// Stages by store. A store with a stage checks epochs and supports only gets and puts.
    pub stages: HashMap<&'static str, Stage>,
    /// The request ids of the writes that stores with a stage did not deduplicate, in order.
    pub applied: Vec<Bytes>,
    /// Entries per scan page. The default is two.
    pub page_size: Option<usize>,
    /// The number of pages after which each of the next scans fails.
    pub scan_breaks: VecDeque<usize>,
    /// The scan requests received.
    pub scans: Vec<kv::ScanRequest>,
    /// The number of messages received on batch streams.
    pub messages: usize,
    /// The address of each in-memory connection attempt.
    pub dials: Vec<String>,
    pub(super) scripts: HashMap<String, VecDeque<Act>>,
    pub(super) seen: Vec<Seen>,
    local_ids: HashSet<(String, Bytes)>,
    shared_ids: HashSet<Bytes>,
}

impl State {
    /// Writes a key and returns its version.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> u64 {
        self.version += 1;
        let entry = kv::KeyValue {
            key: key.to_vec().into(),
            value: value.to_vec().into(),
            version: self.version,
            ..Default::default()
        };
        self.entries.insert(entry.key.clone(), entry);
        self.version
    }

    /// Makes every request id known to all stores, as a seal does.
    pub fn share_ids(&mut self) {
        self.shared_ids.extend(self.applied.iter().cloned());
    }

    pub(super) fn next_act(&mut self, seen: Seen) -> Act {
        // The client's own mode probe is neither recorded nor scripted.
        if matches!(&seen.op, Op::Get(get) if get.key == "\0") {
            return Act::Apply;
        }
        let script = self.scripts.get_mut(&seen.store);
        self.seen.push(seen);
        script.and_then(VecDeque::pop_front).unwrap_or(Act::Apply)
    }

    pub(super) fn apply(&mut self, store: &str, op: Op) -> Reply {
        let receipt = match self.check_stage(store, &op) {
            Ok(receipt) => receipt,
            Err(failure) => return Reply::Failure(failure),
        };
        match op {
            Op::Get(get) => {
                let entry = self.entries.get(&get.key).cloned().unwrap_or_default();
                Reply::Get(kv::GetResponse {
                    found: entry.version > 0,
                    value: entry.value,
                    version: entry.version,
                    receipt: with_staleness(receipt, get.read.as_ref(), 0),
                    ..Default::default()
                })
            }
            Op::Put(put) => {
                Reply::Put(kv::PutResponse { version: self.put(&put.key, &put.value), receipt })
            }
            Op::Delete(delete) => Reply::Delete(kv::DeleteResponse {
                existed: self.entries.remove(&delete.key).is_some(),
                receipt,
                ..Default::default()
            }),
            Op::CompareAndSwap(swap) => {
                let current_version = self.entries.get(&swap.key).map_or(0, |it| it.version);
                let mut reply = kv::CompareAndSwapResponse {
                    success: current_version == swap.expected_version,
                    receipt,
                    ..Default::default()
                };
                match swap.change.unwrap() {
                    _ if !reply.success => reply.current_version = current_version,
                    Change::Value(value) => reply.new_version = self.put(&swap.key, &value),
                    Change::Delete(_) => drop(self.entries.remove(&swap.key)),
                }
                Reply::CompareAndSwap(reply)
            }
        }
    }

    /// Applies a real store's epoch rules. The newest stage of any store stands for the Raft log.
    fn check_stage(&mut self, store: &str, op: &Op) -> Result<Option<kv::Receipt>, kv::Failure> {
        let Some(&stage) = self.stages.get(store) else {
            return Ok(self.receipt.clone());
        };
        let log = *self.stages.values().max_by_key(|it| it.epoch).unwrap();
        let strong = stage.state == "strong";
        let seen_epoch = match op {
            Op::Get(get) => get.read.as_ref().unwrap().seen_epoch,
            Op::Put(put) => put.seen_epoch,
            other => panic!("a store with a stage does not support {other:?}"),
        };
        if seen_epoch > stage.epoch {
            let mut error = stage.error("STALE_REPLICA");
            if seen_epoch > log.epoch {
                error.metadata.insert("confirmed".into(), "true".into());
            }
            return Err(error);
        }
        if let Op::Put(put) = op {
            if stage.state == "sealing" {
                return Err(stage.error("MODE_SWITCHING"));
            } else if strong && log.epoch > stage.epoch {
                return Err(log.error("MODE_CHANGED"));
            } else if put.only_epoch != 0 && put.only_epoch != stage.epoch {
                return Err(stage.error("MODE_CHANGED"));
            }
            let id = &put.request_id;
            let new_here = self.local_ids.insert((store.into(), id.clone()));
            if id.is_empty() || (new_here && !self.shared_ids.contains(id)) {
                self.applied.push(id.clone());
            }
            self.shared_ids.extend(strong.then(|| id.clone()));
        }
        let mode = match strong {
            true => kv::Mode::Strong,
            false => kv::Mode::Eventual,
        };
        Ok(Some(kv::Receipt {
            mode: mode as i32,
            epoch: stage.epoch,
            region_id: 2,
            ..Default::default()
        }))
    }

    pub(super) fn scan(&mut self, scan: kv::ScanRequest) -> Vec<tonic::Result<kv::ScanResponse>> {
        let mut entries: Vec<_> = self.entries.values().cloned().collect();
        entries.retain(|it| scan.start <= it.key && (scan.end.is_empty() || it.key < scan.end));
        if scan.reverse {
            entries.reverse();
        }
        if scan.limit > 0 {
            entries.truncate(scan.limit as usize);
        }
        // An empty result still has a page, for the receipt.
        let empty = entries.is_empty().then_some(&entries[..]);
        let pages = entries.chunks(self.page_size.unwrap_or(2)).chain(empty);
        let pages = pages.zip(0..).map(|(entries, page)| kv::ScanResponse {
            entries: entries.to_vec(),
            receipt: with_staleness(self.receipt.clone(), scan.read.as_ref(), page),
        });
        let mut pages: Vec<_> = pages.map(Ok).collect();
        if let Some(count) = self.scan_breaks.pop_front() {
            pages.truncate(count);
            pages.push(Err(Status::deadline_exceeded("the scan took too long")));
        }
        self.scans.push(scan);
        pages
    }

    /// An export is recorded and interrupted as a scan.
    pub(super) fn export(&mut self, export: ExportRequest) -> Vec<tonic::Result<ExportResponse>> {
        let end = rdb_types::key::prefix_end(&export.prefix).unwrap_or_default();
        let scan =
            kv::ScanRequest { start: export.prefix, end, read: export.read, ..Default::default() };
        let part = |kv::KeyValue { key, value, expires_at_ms, .. }| Part {
            key,
            value,
            expires_at_ms,
            r#type: "string".into(),
            ..Default::default()
        };
        let page = |kv::ScanResponse { entries, receipt }| ExportResponse {
            parts: entries.into_iter().map(part).collect(),
            receipt,
        };
        self.scan(scan).into_iter().map(|it| it.map(page)).collect()
    }
}

/// A stale read reports a bound of 1.5 s, plus one second for each earlier page.
fn with_staleness(
    receipt: Option<kv::Receipt>,
    read: Option<&kv::ReadOptions>,
    page: u64,
) -> Option<kv::Receipt> {
    let mut receipt = receipt?;
    if read.is_some_and(|read| read.consistency() == kv::Consistency::Stale) {
        receipt.staleness_bound_ms = 1500 + 1000 * page;
    }
    Some(receipt)
}
