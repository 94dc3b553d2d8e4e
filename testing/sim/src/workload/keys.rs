//! The workload for namespaces in any mode, and its history.
//!
//! Most puts go to a new key, so that no later write can hide a loss. A client retries only at the same store, which is
//! all that eventual mode allows. It later repeats its writes, and reads them at other stores with their session tokens.

use crate::client::{CALL_TIMEOUT, Client, Profile, Target, Workload};
use crate::clock::EPOCH_MS;
use crate::features::{Counts, Feature};
use crate::invariants::answered_once;
use crate::invariants::kept::{self, Write, WriteOutcome, Writes};
use crate::workload::requests::{delete, get, number, number_of, put, scan, scan_of};
use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rdb_proto::kv;
use rdb_types::{Reason, Record, StoreId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

/// Eventual.
pub(crate) const CART: &str = "cart";
/// Eventual, and at first on three stores.
pub(crate) const FEED: &str = "feed";
/// Eventual until it switches.
pub(crate) const MIXED: &str = "mixed";
/// Strong until it switches.
pub(crate) const FLAGS: &str = "flags";
/// Strong.
pub(crate) const LEASES: &str = "leases";
/// Strong, and idle for long enough to sleep.
pub(crate) const QUIET: &str = "quiet";
/// The namespaces, each with the operations of one client in ten seconds.
pub(crate) const KEYED: [(&str, u32); 6] =
    [(CART, 50), (FEED, 50), (MIXED, 40), (FLAGS, 40), (LEASES, 40), (QUIET, 2)];
/// Those of them that are watched.
pub(crate) const WATCHED: [&str; 2] = [CART, FLAGS];

const SESSIONS: &str = "sessions read their writes";
/// The prefix of the keys that are written once.
pub(crate) const ONCE: &str = "k";

const IN_ORDER: &str = "scans are ordered and complete";
pub(crate) const SCANS: &str = "scans";

/// Whether a key is one of this workload, whose values are unique across namespaces.
pub(crate) fn is_own(key: &[u8]) -> bool {
    matches!(key, [b'k' | b'r' | b't', b'0'..=b'9', ..])
}

pub(crate) const PROFILE: Profile = Profile {
    name: "keys client",
    id_prefix: "keys",
    salt: 0x6e15,
    keys: 3,
    era_ms: 4_000,
    sends_id: |rng| rng.random_bool(0.8),
    retry_timeout: Duration::from_secs(4),
    repeat_one_in: 1,
};

/// The history of all clients. Clones share state.
#[derive(Clone)]
pub(crate) struct KeyLedger {
    /// Whether writes may be quarantined, or left on a removed store.
    pub(crate) accepts_missing: bool,
    pub(crate) counts: Counts,
    pub(crate) shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
pub(crate) struct Shared {
    pub(crate) writes: Writes,
    pub(crate) watches: BTreeMap<&'static str, super::watches::Followed>,
    /// The acknowledged puts of new keys: the namespace, the value, and the times of the call and of the response.
    once: Vec<(&'static str, u64, u64, u64)>,
    next_value: u64,
}

impl KeyLedger {
    pub(crate) fn new(accepts_missing: bool, counts: Counts) -> KeyLedger {
        KeyLedger { accepts_missing, counts, shared: Arc::default() }
    }

    /// The values of the new keys that must exist, if their puts began and were acknowledged within `ms`.
    pub(crate) fn acknowledged(&self, namespace: &str, ms: impl RangeBounds<u64>) -> BTreeSet<u64> {
        let shared = self.shared.lock();
        let puts = shared.once.iter().filter(|(name, _, began_ms, ended_ms)| {
            *name == namespace && ms.contains(began_ms) && ms.contains(ended_ms)
        });
        puts.filter(|_| !self.accepts_missing).map(|(_, value, ..)| *value).collect()
    }

    /// Records the start of another workload's put of a new key, whose version stays unknown. Returns its value.
    pub(crate) fn begin_once(&self, namespace: &'static str, began_ms: u64) -> u64 {
        let mut shared = self.shared.lock();
        shared.next_value += 1;
        let (value, ended) = (shared.next_value, WriteOutcome::Unknown);
        let write = Write { value: Some(value), ttl_ms: 0, relaxed: false, ended, began_ms };
        shared.writes.began((namespace, format!("{ONCE}{value}").into()), write);
        value
    }

    /// Records that the put of a new key was acknowledged.
    pub(crate) fn end_once(
        &self,
        namespace: &'static str,
        value: u64,
        (began_ms, ended_ms): (u64, u64),
    ) {
        self.shared.lock().once.push((namespace, value, began_ms, ended_ms));
    }

    /// The value of the newest put, which may be in flight.
    pub(crate) fn last_value(&self) -> u64 {
        self.shared.lock().next_value
    }

    /// Checks a whole namespace, as a store returned it after all writes.
    pub(crate) fn check(
        &self,
        namespace: &'static str,
        entries: &[kv::KeyValue],
        now_ms: u64,
    ) -> Result<(), String> {
        let writes = &self.shared.lock().writes;
        let found: BTreeMap<_, _> = entries.iter().map(|it| (it.key.clone(), it)).collect();
        let written = writes.keys().into_iter().filter(|(name, _)| *name == namespace);
        for key in BTreeSet::from_iter(written.map(|(_, key)| key).chain(found.keys().cloned())) {
            let record = found.get(&key).map(|entry| {
                let timestamp = Timestamp(entry.version);
                let expires_at_ms = entry.expires_at_ms.unsigned_abs();
                (Record { timestamp, expires_at_ms, ..Record::default() }, number_of(&entry.value))
            });
            let record = record.as_ref().map(|(record, value)| (record, *value));
            writes.check(&(namespace, key), record, EPOCH_MS + now_ms).map_err(|(_, why)| why)?;
        }
        Ok(())
    }

    /// Records that a write is quarantined, or that only a removed store holds it.
    pub(crate) fn left_out(
        &self,
        at: kept::NamespacedKey,
        timestamp: Timestamp,
    ) -> Result<(), String> {
        self.shared.lock().writes.left_out(&at, timestamp);
        kept::may_be_left_out(&at, timestamp, self.accepts_missing)
    }
}

/// An acknowledged put of a new key.
#[derive(Clone)]
struct Acknowledged {
    store: StoreId,
    request: kv::PutRequest,
    version: u64,
    session: Bytes,
}

/// One client of one namespace.
pub(crate) struct Keys {
    namespace: &'static str,
    ledger: KeyLedger,
    earlier: Vec<Acknowledged>,
}

impl Workload for Keys {
    async fn step(&mut self, client: &mut Client) {
        let earlier = self.earlier.choose(&mut client.rng).cloned();
        match (client.rng.random_range(0..100), earlier) {
            (0..15, Some(put)) if !self.ledger.accepts_missing => self.repeat(client, put).await,
            (15..25, Some(put)) => self.read(client, &put).await,
            (25..33, _) => drop(self.put(client, "r", 0).await),
            (33..38, _) => self.delete(client).await,
            (38..50, _) => {
                let ttl_ms = client.rng.random_range(200..6_000);
                self.put(client, "t", ttl_ms).await;
            }
            (50..55, _) => self.scan(client).await,
            _ => {
                let Some(put) = self.put(client, ONCE, 0).await else { return };
                if client.rng.random_bool(0.5) {
                    self.read(client, &put).await;
                }
                self.earlier.push(put);
            }
        }
    }
}

/// A UUIDv7 as `rdb-client` sends, or nothing.
fn pick_request_id(client: &mut Client) -> Bytes {
    if client.pick_request_id().is_empty() {
        return Bytes::new();
    }
    let unix_ms = EPOCH_MS + client.now_ms();
    let id = uuid::Builder::from_unix_timestamp_millis(unix_ms, &client.rng.random());
    Bytes::copy_from_slice(id.as_uuid().as_bytes())
}

impl Keys {
    pub(crate) fn new(namespace: &'static str, ledger: KeyLedger) -> Keys {
        Keys { namespace, ledger, earlier: Vec::new() }
    }

    fn begin(&self, client: &Client, key: &Bytes, value: Option<u64>, ttl_ms: u64) -> usize {
        let (ended, began_ms) = (WriteOutcome::Unknown, client.now_ms());
        let write = Write { value, ttl_ms, relaxed: false, ended, began_ms };
        self.ledger.shared.lock().writes.began((self.namespace, key.clone()), write)
    }

    fn end(
        &self,
        client: &Client,
        (key, at): (&Bytes, usize),
        version: Option<u64>,
        is_unknown: bool,
    ) {
        let ended = match version {
            Some(version) => {
                self.ledger.counts.exercise(Feature::Keys);
                WriteOutcome::Acknowledged { timestamp: Timestamp(version), at_ms: client.now_ms() }
            }
            None if is_unknown => return,
            None => WriteOutcome::Refused,
        };
        self.ledger.shared.lock().writes.ended(&(self.namespace, key.clone()), at, ended);
    }

    async fn put(&self, client: &mut Client, prefix: &str, ttl_ms: u64) -> Option<Acknowledged> {
        let value = {
            let mut shared = self.ledger.shared.lock();
            shared.next_value += 1;
            shared.next_value
        };
        let suffix = if prefix == ONCE { value } else { client.pick_key() };
        let request = kv::PutRequest {
            namespace: self.namespace.to_owned(),
            key: format!("{prefix}{suffix}").into(),
            value: number(value),
            ttl_ms: ttl_ms as i64,
            request_id: pick_request_id(client),
            ..Default::default()
        };
        let (store, began_ms) = (client.pick_store(), client.now_ms());
        let at = self.begin(client, &request.key, Some(value), ttl_ms);
        let what = format!("put {}/{prefix}{suffix}", self.namespace);
        let (operation, go_on) = (|| put(request.clone()), |_: &_, _| ControlFlow::Continue(()));
        let written =
            client.write(Target::Store(store), &what, &request.request_id, operation, go_on).await;
        let version = written.response.as_ref().map(|response| response.version);
        self.end(client, (&request.key, at), version, written.maybe_applied);
        let response = written.response.filter(|_| prefix == ONCE)?;
        self.ledger.end_once(self.namespace, value, (began_ms, client.now_ms()));
        let session = response.receipt?.session;
        Some(Acknowledged { store, request, version: response.version, session })
    }

    async fn delete(&self, client: &mut Client) {
        let request = kv::DeleteRequest {
            namespace: self.namespace.to_owned(),
            key: format!("r{}", client.pick_key()).into(),
            request_id: pick_request_id(client),
            ..Default::default()
        };
        let (store, at) = (client.pick_store(), self.begin(client, &request.key, None, 0));
        let (operation, go_on) = (|| delete(request.clone()), |_: &_, _| ControlFlow::Continue(()));
        let written = client
            .write(Target::Store(store), "delete", &request.request_id, operation, go_on)
            .await;
        let version = written.response.map(|response| response.version);
        self.end(client, (&request.key, at), version, written.maybe_applied);
    }

    async fn repeat(&self, client: &mut Client, first: Acknowledged) {
        if first.request.request_id.is_empty() {
            return;
        }
        let target =
            if self.namespace == LEASES { Target::Any } else { Target::Store(first.store) };
        let what = format!("put {}/{} again", self.namespace, first.request.key.escape_ascii());
        if let Ok(again) = client.call(target, &what, put(first.request)).await
            && again.version != first.version
        {
            let why = format!("{what} got version {}, after {}", again.version, first.version);
            client.env.findings.report(answered_once::NAME, why);
        }
    }

    /// Only a namespace that is always strong must show all acknowledged writes.
    async fn scan(&self, client: &mut Client) {
        let (name, reverse, began_ms) =
            (self.namespace, client.rng.random_bool(0.5), client.now_ms());
        let (store, request) = (client.pick_store(), kv::ScanRequest { reverse, ..scan_of(name) });
        // Each region has its own deadline.
        let Ok(pages) = client.env.net.call(store, CALL_TIMEOUT * 2, scan(request)).await else {
            return;
        };
        self.ledger.counts.add(SCANS);
        let entries = Vec::from_iter(pages.iter().flat_map(|page| &page.entries));
        if let Some(pair) = entries
            .windows(2)
            .find(|it| it[0].key == it[1].key || (it[0].key < it[1].key) == reverse)
        {
            let why = format!(
                "a scan of {name} at store {store} gave {:?} after {:?}",
                pair[1].key, pair[0].key
            );
            client.env.findings.report(IN_ORDER, why);
        }
        let found = BTreeSet::from_iter(entries.iter().map(|it| number_of(&it.value)));
        if let Some(value) = self
            .ledger
            .acknowledged(name, ..began_ms)
            .difference(&found)
            .next()
            .filter(|_| name == LEASES)
        {
            client.env.findings.report(
                IN_ORDER,
                format!("a scan of {name} at store {store} lacks key {ONCE}{value}"),
            );
        }
    }

    async fn read(&self, client: &mut Client, written: &Acknowledged) {
        let (key, session) = (written.request.key.clone(), written.session.clone());
        let what = format!("read {}/{}", self.namespace, key.escape_ascii());
        let read =
            kv::ReadOptions { consistency: kv::Consistency::Stale.into(), session, seen_epoch: 0 };
        let request =
            kv::GetRequest { namespace: self.namespace.to_owned(), key, read: Some(read) };
        let why = match client.call(Target::Any, &what, get(request)).await {
            Ok(response) if !response.found => "it is absent".to_owned(),
            Err(error)
                if error.reason == Reason::SessionLost.as_str() && !self.ledger.accepts_missing =>
            {
                error.message
            }
            _ => return,
        };
        client.env.findings.report(SESSIONS, format!("{what} with the token of its put: {why}"));
    }
}
