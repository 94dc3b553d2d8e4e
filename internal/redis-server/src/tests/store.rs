//! A store that leads one strong namespace, has no auth, and can inject a conflict or lose a reply.

use super::map::{Map, View};
use crate::Reservation;
use crate::store::*;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use rdb_diagnostics::subject::Subject;
use rdb_diagnostics::timeline::Timeline;
use rdb_diagnostics::usage;
use rdb_proto::kv::{ScanRequest, TxnResponse, TxnResult, WatchResponse};
use rdb_proto::raft::forward::Request;
use rdb_proto::raft::job::Mark;
use rdb_proto::raft::{ClientFilter, JobRecord, peer_request, peer_response};
use rdb_proto::slowlog::SlowRequest;
use rdb_redis::glob::Glob;
use rdb_region::meta::auth::Token;
use rdb_request::access::{Authorize, Principal};
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::RequestContext;
use rdb_request::locate::Locate;
use rdb_request::operation::{Call, Operation};
use rdb_request::order::{Role, Scope, Ticket, WriteOrder};
use rdb_request::retry::no_answer;
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::ShardSet;
use rdb_types::collection::Kind;
use rdb_types::{Atomics, Reason, Record};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Default)]
pub(super) struct MapStore {
    pub(super) map: watch::Sender<Map>,
    /// Applied just before the next commit of jobs.
    pub(super) before_commit: Mutex<Option<Write>>,
    /// How long a commit of jobs takes to reach the map.
    pub(super) commit_delay: Mutex<Duration>,
    /// A commit of jobs that writes this value is rejected.
    pub(super) forbidden: Mutex<Option<Bytes>>,
    /// Whether the leader's next reply is lost.
    pub(super) loses_reply: AtomicBool,
    /// The same for every reply, until it is unset.
    pub(super) loses_all_replies: AtomicBool,
    /// The number of watches that have started without a position.
    pub(super) new_watches: watch::Sender<u32>,
    /// The number of requests in each call of [`Keys::write_all`].
    pub(super) groups: Mutex<Vec<usize>>,
    /// Whether jobs reach the leader in messages.
    pub(super) is_follower: AtomicBool,
    /// For each job in those, whether its message was shared, and whether it was long.
    pub(super) sent: Mutex<Vec<(bool, bool)>>,
    order: WriteOrder,
    last_id: AtomicU64,
}

fn ready<'a, T: Send + 'a>(value: T) -> BoxFuture<'a, T> {
    Box::pin(std::future::ready(value))
}

impl MapStore {
    fn view(&self) -> Box<dyn Snapshot> {
        Box::new(View::of(self.map.borrow().clone()))
    }

    fn apply(&self, write: Write, jobs: Vec<JobRecord>) -> Result<TxnResponse, Error> {
        let mut result = None;
        self.map.send_modify(|map| result = Some(map.apply(write, jobs)));
        result.unwrap()
    }
}

impl Store for MapStore {}

impl Control for MapStore {}

impl Environment for MapStore {
    fn settings(&self) -> Settings {
        let (timeout, limit) = (Duration::from_secs(30), 1 << 20);
        Settings {
            request_timeout: timeout,
            script_timeout: timeout,
            slow_threshold: Duration::ZERO,
            is_sentinel_anonymous: false,
            max_key_bytes: limit,
            max_value_bytes: limit,
            max_request_bytes: 2 * limit,
            max_inflight: 4096,
            slow_requests: 0,
            latency_threshold: Duration::ZERO,
            is_durable: false,
            allows_plaintext: false,
            is_protected: true,
            allows_stale_reads: false,
            idle_timeout: Duration::ZERO,
        }
    }
    fn databases(&self) -> Option<BTreeMap<u32, String>> {
        Some([(0, "default".to_owned())].into())
    }
    fn databases_revision(&self) -> Option<u64> {
        Some(0)
    }
    fn clock_lead(&self) -> rdb_types::Shift {
        rdb_types::Shift(0)
    }

    fn cluster_ms(&self) -> i64 {
        1
    }
    fn new_request_id(&self) -> Bytes {
        self.last_id.fetch_add(1, Relaxed).to_string().into()
    }
    fn is_leaving(&self) -> bool {
        false
    }
}

impl Admission for MapStore {
    fn admit<'a>(
        &'a self,
        context: &'a RequestContext,
        demand: Demand<'a>,
    ) -> Pending<'a, Admitted> {
        ready(self.admit_now(context, &demand))
    }
    #[expect(clippy::disallowed_methods, reason = "this store admits everything")]
    fn admit_now(&self, _: &RequestContext, _: &Demand<'_>) -> Result<Admitted, Error> {
        let deadline = Instant::now() + self.settings().request_timeout;
        Ok(Admitted::unchecked(
            Principal::Unrestricted,
            rdb_request::retry::Policy::persistent(deadline),
        ))
    }
    fn audit(&self, _: &RequestContext, _: &rdb_request::operation::Call<'_>, _: Option<&Error>) {}
    fn count_job(&self, _: &str, _: Instant, _: Result<bool, &Error>) {}
    fn count_usage(&self, _: &RequestContext, _: &str, _: &mut dyn Iterator<Item = usage::Kind>) {}
    fn log_slow(&self, _: &RequestContext, _: &Subject, _: &Timeline, _: &str, _: &str) {}
}

impl Keys for MapStore {
    fn get_all<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a str,
        keys: &'a [Bytes],
    ) -> BoxFuture<'a, Vec<Result<Option<Record>, Error>>> {
        ready(keys.iter().map(|key| Ok(self.map.borrow().keys.get(key).cloned())).collect())
    }
    fn write_all<'a>(
        &'a self,
        _: &'a str,
        requests: Vec<(RequestContext, Vec<Write>)>,
    ) -> BoxFuture<'a, Vec<Result<TxnResult, Error>>> {
        self.groups.lock().push(requests.len());
        let writes = Vec::from_iter(requests.into_iter().flat_map(|(_, writes)| writes));
        let key_of = |write: &Write| match write {
            Write::Put(key, ..) | Write::Delete(key) => key.clone(),
            Write::Txn(txn) | Write::Collections(txn, _) => txn.bounds().0,
        };
        let ticket = self.order.enter(1, Role::Write, Scope::of(writes.iter().map(key_of)));
        let delay = *self.commit_delay.lock();
        Box::pin(async move {
            ticket.pass(Instant::now() + self.settings().request_timeout).await;
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let apply = |write| Ok(self.apply(write, Vec::new())?.results.remove(0));
            writes.into_iter().map(apply).collect()
        })
    }
    fn list_keys<'a>(
        &'a self,
        _: &'a RequestContext,
        _: (ScanRequest, ShardSet),
        _: Option<&'a Glob>,
        _: &'a Reservation,
    ) -> Pending<'a, Vec<(Bytes, Kind)>> {
        unreachable!()
    }
    fn count_keys<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a str,
        _: ShardSet,
    ) -> Pending<'a, u64> {
        unreachable!()
    }
    fn clear_large<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a str,
        _: ShardSet,
    ) -> Pending<'a, ()> {
        unreachable!()
    }

    fn mark<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a str,
        keys: &'a [Bytes],
    ) -> Pending<'a, Vec<Option<Mark>>> {
        ready(Ok(keys.iter().map(|key| self.map.borrow().mark(key)).collect()))
    }
}

impl Replica for MapStore {
    fn snapshot<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a ShardRef,
        _: bool,
    ) -> Pending<'a, Box<dyn Snapshot>> {
        ready(Ok(self.view()))
    }
    fn leader_snapshot<'a>(
        &'a self,
        _: &'a ShardRef,
        _: bool,
        _: Instant,
    ) -> Pending<'a, Box<dyn Snapshot>> {
        ready(Ok(self.view()))
    }
    fn write_in_epochs<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a ShardRef,
        _: Vec<(Write, u64)>,
    ) -> BoxFuture<'a, Vec<Result<TxnResponse, Error>>> {
        unreachable!()
    }
    fn commit_jobs<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a ShardRef,
        write: Write,
        jobs: Vec<JobRecord>,
        (_, id): (u64, Bytes),
    ) -> Pending<'a, TxnResponse> {
        let delay = *self.commit_delay.lock();
        Box::pin(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            if let Some(rival) = self.before_commit.lock().take() {
                self.apply(rival, Vec::new()).unwrap();
            }
            let is_forbidden = |it: &Bytes| format!("{write:?}").contains(&format!("{it:?}"));
            if self.forbidden.lock().as_ref().is_some_and(is_forbidden) {
                return Err(Error::invalid("value", "forbidden").outcome(Outcome::NotApplied));
            }
            let response = self.apply(write, jobs)?;
            if response.succeeded {
                self.map.send_modify(|map| map.versions.extend([(id, response.version)]));
            }
            Ok(response)
        })
    }
    fn advance_time<'a>(&'a self, _: &'a ShardRef, _: &'a Bytes, _: Instant) -> BoxFuture<'a, ()> {
        ready(())
    }
    fn take_ticket(&self, _: &ShardRef, role: Role, scope: Scope) -> Ticket {
        self.order.enter(1, role, scope)
    }
    fn watch(&self, _: &ShardRef) -> Box<dyn Watch> {
        Box::new(self.map.subscribe())
    }
}

impl Routing for MapStore {
    fn map(&self) -> &dyn Locate {
        self
    }
    fn namespace(&self, _: &ShardRef) -> Option<Namespace> {
        Some(Namespace {
            id: 1,
            region: 0,
            atomics: Atomics::Reject,
            sharding: None,
            quota: Default::default(),
            keyspace_events: Default::default(),
        })
    }
    fn is_eventual(&self, _: &ShardRef) -> bool {
        false
    }
    fn is_within_staleness(&self, _: &ShardRef) -> bool {
        false
    }
    fn leadership(&self, _: &ShardRef, _: Instant, _: Duration) -> Option<BoxFuture<'_, Error>> {
        let flags = [&self.is_follower, &self.loses_reply, &self.loses_all_replies];
        let is_remote = flags.iter().any(|it| it.load(Relaxed));
        if is_remote { None } else { Some(Box::pin(std::future::pending())) }
    }
    fn commit_round_trip(&self, _: &ShardRef) -> Option<Duration> {
        Some(*self.commit_delay.lock())
    }
    fn check_leader(&self, _: &ShardRef) -> Result<(), Error> {
        Ok(())
    }
    fn ask_leader<'a>(
        &'a self,
        _: &'a ShardRef,
        request: peer_request::Body,
        _: Duration,
        _: Duration,
        here: &'a Handler<'a>,
    ) -> Pending<'a, peer_response::Body> {
        if let peer_request::Body::RunJobs(message) = &request {
            self.sent.lock().extend(message.jobs.iter().map(|it| (message.is_shared, it.is_long)));
        }
        Box::pin(async move {
            let is_lost = self.loses_all_replies.load(Relaxed);
            let reply = here(request).await;
            if is_lost || self.loses_reply.swap(false, Relaxed) { Err(no_answer()) } else { reply }
        })
    }
    fn forward<'a>(
        &'a self,
        _: &'a ShardRef,
        _: Request,
        _: Instant,
    ) -> Pending<'a, Pending<'a, Bytes>> {
        unreachable!()
    }
}

impl Operations for MapStore {
    fn zone(&self) -> String {
        String::new()
    }
    fn removals(&self) -> &rdb_region::change::Removals {
        unreachable!()
    }
    fn expiring_keys<'a>(
        &'a self,
        _: &'a str,
        _: ShardSet,
    ) -> BoxFuture<'a, rdb_region::expiring::Expiring> {
        unreachable!()
    }
    fn visible_size<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a str,
        _: ShardSet,
    ) -> BoxFuture<'a, Option<[u64; 2]>> {
        unreachable!()
    }
    fn check_namespace<'a>(&'a self, _: &'a RequestContext, _: &'a str) -> Pending<'a, ()> {
        unreachable!()
    }
    fn check_quota(&self, _: rdb_proto::raft::SetQuota) -> Result<(), Error> {
        unreachable!()
    }
    fn set_quota<'a>(
        &'a self,
        _: &'a RequestContext,
        _: rdb_proto::raft::SetQuota,
    ) -> Pending<'a, ()> {
        unreachable!()
    }
    fn libraries(&self, _: &str) -> std::sync::Arc<[rdb_proto::raft::Library]> {
        unreachable!()
    }
    fn change_libraries<'a>(
        &'a self,
        _: &'a RequestContext,
        _: rdb_proto::raft::ChangeLibraries,
    ) -> Pending<'a, ()> {
        unreachable!()
    }
    fn move_primary<'a>(&'a self, _: &'a RequestContext) -> Pending<'a, bool> {
        Box::pin(async { Ok(false) })
    }
    fn list_clients<'a>(
        &'a self,
        _: &'a RequestContext,
        _: Vec<ClientFilter>,
    ) -> Pending<'a, Vec<String>> {
        unreachable!()
    }
    fn kill_clients<'a>(&'a self, _: &'a RequestContext, _: Vec<ClientFilter>) -> Pending<'a, u64> {
        unreachable!()
    }
    fn slow_log<'a>(&'a self, _: &'a RequestContext, _: bool) -> Pending<'a, Vec<SlowRequest>> {
        unreachable!()
    }
    fn other_stores(&self) -> Vec<rdb_types::StoreId> {
        Vec::new()
    }
    fn share_caches(
        &self,
        _: rdb_types::StoreId,
        _: rdb_proto::raft::ShareCaches,
        _: Duration,
    ) -> BoxFuture<'static, Option<rdb_proto::raft::CacheEntries>> {
        unreachable!("there is no other store")
    }
    fn count_copies<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a crate::store::WrittenRanges,
    ) -> Pending<'a, BoxStream<'a, (Copies, usize)>> {
        unreachable!()
    }
}

impl Locate for MapStore {
    fn shards(&self, _: &str) -> Vec<ShardRef> {
        unreachable!()
    }
    fn span_of(&self, _: &str, _: &Bytes) -> (rdb_types::Sharding, rdb_storage::KeyRange) {
        (rdb_types::Sharding::RANGES, rdb_storage::KeyRange::all())
    }
    fn shard_for(&self, target: &ShardRef, _: &Bytes) -> ShardRef {
        target.clone()
    }
    fn follow_split<'a>(&'a self, _: &'a ShardRef, error: Error, _: Instant) -> Pending<'a, ()> {
        ready(Err(error))
    }
    fn is_remote(&self, _: &ShardRef) -> bool {
        false
    }
}

impl Authorize for MapStore {
    fn has_tls(&self) -> bool {
        false
    }
    fn may_deny(&self) -> bool {
        false
    }
    fn await_users<'a>(&'a self, _: &'a RequestContext) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }
    fn log_in<'a>(
        &'a self,
        context: &'a RequestContext,
        _: Option<&'a [u8]>,
    ) -> Pending<'a, rdb_request::context::Credentials> {
        ready(Ok(context.credentials.clone()))
    }
    fn authenticate(&self, _: &RequestContext, _: Operation) -> Result<Principal, Error> {
        Ok(Principal::Unrestricted)
    }
    fn authorize(&self, _: &RequestContext, _: &Call<'_>) -> Result<Principal, Error> {
        Ok(Principal::Unrestricted)
    }
    fn deny(&self, _: &RequestContext, _: Option<&Token>, _: &Call<'_>, error: Error) -> Error {
        error
    }
}

impl Watch for watch::Receiver<Map> {
    fn read(&mut self, _: &dyn Fn(&[u8])) -> bool {
        false
    }
    fn changed(&mut self, timeout: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move { _ = tokio::time::timeout(timeout, self.changed()).await })
    }
}

impl crate::store::Following for MapStore {
    fn refresh_metadata(&self, _: Instant) -> Pending<'_, ()> {
        unreachable!()
    }
    /// Each watch starts, and then finds that its history is gone.
    fn follow<'a>(&'a self, _: &'a str, token: Bytes) -> Pending<'a, crate::store::Messages> {
        self.new_watches.send_modify(|count| *count += u32::from(token.is_empty()));
        let first = WatchResponse { session: "position".into(), ..Default::default() };
        let messages = [Ok(first), Err(Error::new(Reason::Compacted, "the history is gone"))];
        ready(Ok(Box::pin(futures::stream::iter(messages)) as Messages))
    }
    fn set_keyspace_events<'a>(
        &'a self,
        _: &'a RequestContext,
        _: &'a str,
        _: &'a str,
    ) -> Pending<'a, ()> {
        unreachable!()
    }
}

impl crate::store::Administration for MapStore {
    fn list_users<'a>(
        &'a self,
        _: &'a RequestContext,
    ) -> Pending<'a, Vec<rdb_proto::raft::TokenRow>> {
        unreachable!()
    }
    fn change_users<'a>(
        &'a self,
        _: &'a RequestContext,
        _: crate::store::UserChange,
    ) -> Pending<'a, Vec<rdb_proto::raft::TokenRow>> {
        unreachable!()
    }
    fn directives(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }
    fn configure<'a>(
        &'a self,
        _: &'a RequestContext,
        _: Vec<crate::directives::Setting>,
    ) -> Pending<'a, ()> {
        unreachable!()
    }
    fn pause_clients<'a>(
        &'a self,
        _: &'a RequestContext,
        _: rdb_proto::raft::PauseClients,
    ) -> Pending<'a, ()> {
        unreachable!()
    }
    fn dump<'a>(
        &'a self,
        _: &'a RequestContext,
        _: std::collections::BTreeMap<u32, String>,
        _: bool,
    ) -> Pending<'a, crate::store::Download> {
        unreachable!()
    }
    fn save<'a>(
        &'a self,
        _: &'a RequestContext,
        _: std::collections::BTreeMap<u32, String>,
        _: crate::store::Save,
    ) -> Pending<'a, bool> {
        unreachable!()
    }
    fn save_rules(&self) -> crate::directives::SaveRules {
        Default::default()
    }

    fn saves(&self) -> crate::store::Saves {
        Default::default()
    }
}
