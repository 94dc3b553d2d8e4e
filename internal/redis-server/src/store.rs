//! Everything that the Redis server asks of a store.
//!
//! A call runs on the caller's task, and is neither encoded nor queued.

mod snapshot;
mod types;
mod written;

pub use snapshot::{Snapshot, Watch};
pub use types::{Copies, Download, Namespace, Save, Saves, Settings, UserChange};
pub use written::WrittenRanges;

use crate::directives::Setting;
use crate::reservation::Reservation;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use rdb_diagnostics::subject::Subject;
use rdb_diagnostics::timeline::Timeline;
use rdb_diagnostics::usage;
use rdb_proto::kv::{ScanRequest, TxnResponse, TxnResult, WatchResponse};
use rdb_proto::raft::forward::Request;
use rdb_proto::raft::job::Mark;
use rdb_proto::raft::{
    self, CacheEntries, ClientFilter, JobRecord, ShareCaches, peer_request, peer_response,
};
use rdb_proto::slowlog::SlowRequest;
use rdb_redis::glob::Glob;
use rdb_region::change::Removals;
use rdb_region::expiring::Expiring;
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::claims::{Claim, Scope};
use rdb_request::context::RequestContext;
use rdb_request::locate::Locate;
use rdb_request::operation::Call;
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use rdb_types::ShardSet;

use rdb_types::Record;
use rdb_types::StoreId;
use rdb_types::collection::Kind;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A store, in all of its roles.
pub trait Store:
    Environment
    + Admission
    + Keys
    + Replica
    + Routing
    + Operations
    + Administration
    + Following
    + Send
    + Sync
{
}

/// A call that may wait and fail.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// Serves a request to the leader, if that is this store.
pub type Handler<'a> =
    dyn Fn(peer_request::Body) -> Pending<'static, peer_response::Body> + Sync + 'a;

/// The metadata key that marks [`unread`].
pub(crate) const UNREAD: &str = "unread";

/// The error for a key that must be read in another call. The store does not retry it.
pub fn unread() -> Error {
    Error::new(rdb_types::Reason::Refused, "the values are too large to read at once")
        .with(UNREAD, true)
}

/// The store's configuration and clock.
pub trait Environment {
    /// The configuration in force.
    fn settings(&self) -> Settings;

    /// The namespace of each database number. `None` until the store has the cluster's metadata.
    fn databases(&self) -> Option<std::collections::BTreeMap<u32, String>>;

    /// Changes whenever those do. It is cheap.
    fn databases_revision(&self) -> Option<u64>;

    /// The store's zone. Empty if it has none.
    fn zone(&self) -> String;

    /// Cluster time in milliseconds, in which deadlines are stored. It never steps.
    fn cluster_ms(&self) -> i64;

    /// Turns wall time, which clients use, into cluster time.
    fn clock_lead(&self) -> rdb_types::Shift;

    /// Wall time in Unix milliseconds.
    fn unix_ms(&self) -> i64 {
        self.clock_lead().back().signed(self.cluster_ms())
    }

    /// An id that no other request in the cluster has.
    fn new_request_id(&self) -> Bytes;

    /// Whether the store is being removed, and will not serve again.
    fn is_leaving(&self) -> bool;

    /// The keys that the store's replicas have removed without a client's request.
    fn removals(&self) -> &Removals;
}

/// Admits and counts the requests that the Redis server runs itself.
pub trait Admission {
    /// Checks the grants, protection and the rate. The namespace need not exist.
    fn admit<'a>(
        &'a self,
        context: &'a RequestContext,
        demand: Demand<'a>,
    ) -> Pending<'a, Admitted>;

    /// Like [`Admission::admit`], without waiting, and therefore not for a flush.
    fn admit_now(&self, context: &RequestContext, demand: &Demand<'_>) -> Result<Admitted, Error>;

    /// Adds an admitted call that has ended to the audit log.
    fn audit(&self, context: &RequestContext, call: &Call<'_>, error: Option<&Error>);

    /// Counts a job that ran elsewhere like one that runs here: as a `Get`, and a `Txn` if it has written, which then gets all of its time.
    fn count_job(&self, namespace: &str, started: Instant, has_written: Result<bool, &Error>);

    /// Counts operations that have succeeded, for the dry run of a switch.
    fn count_usage(
        &self,
        context: &RequestContext,
        namespace: &str,
        kinds: &mut dyn Iterator<Item = usage::Kind>,
    );

    /// Records a slow request. `result` must not be text that a client chose.
    fn log_slow(
        &self,
        context: &RequestContext,
        subject: &Subject,
        timeline: &Timeline,
        result: &str,
        client_name: &str,
    );
}

/// Whole operations, which the store admits, routes, retries and counts. A missing namespace reads as empty.
pub trait Keys {
    /// Reads keys with one barrier. If the values are too large together, some keys get [`unread`].
    fn get_all<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        keys: &'a [Bytes],
    ) -> BoxFuture<'a, Vec<Result<Option<Record>, Error>>>;

    /// Applies writes in order, but not atomically.
    fn write_all<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        writes: Vec<Write>,
    ) -> BoxFuture<'a, Vec<Result<TxnResult, Error>>>;

    /// Lists the matching keys of a range in some shards, with their types, within the reservation.
    fn list_keys<'a>(
        &'a self,
        context: &'a RequestContext,
        range: (ScanRequest, ShardSet),
        pattern: Option<&'a Glob>,
        reservation: &'a Reservation,
    ) -> Pending<'a, Vec<(Bytes, Kind)>>;

    /// The number of keys.
    fn count_keys<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        shards: ShardSet,
    ) -> Pending<'a, u64>;

    /// Empties the large strong shards at once, where that is possible. The caller must delete what is left.
    fn clear_large<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        shards: ShardSet,
    ) -> Pending<'a, ()>;

    /// Estimates the keys and bytes without a quorum, if the caller may list them.
    fn visible_size<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        shards: ShardSet,
    ) -> BoxFuture<'a, Option<[u64; 2]>>;

    /// A recent count of the keys that have an expiry. It checks no grant, and needs no quorum.
    fn expiring_keys<'a>(&'a self, namespace: &'a str, shards: ShardSet)
    -> BoxFuture<'a, Expiring>;

    /// Records the state of keys for [`Snapshot::has_changed`].
    fn mark<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        keys: &'a [Bytes],
    ) -> Pending<'a, Vec<Option<Mark>>>;

    /// Checks that the namespace exists and that the caller can use it.
    fn check_namespace<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
    ) -> Pending<'a, ()>;
}

/// Snapshots, commits and changes of this store's replica. Without one, the error is `Kind::Moved`.
pub trait Replica {
    /// Takes a snapshot for a client. With `needs_strong`, an eventual namespace is `WRONG_MODE`.
    fn snapshot<'a>(
        &'a self,
        context: &'a RequestContext,
        shard: &'a ShardRef,
        needs_strong: bool,
    ) -> Pending<'a, Box<dyn Snapshot>>;

    /// Takes a snapshot that is not admitted, counted or audited. Without `needs_barrier`, it may be stale.
    fn leader_snapshot<'a>(
        &'a self,
        shard: &'a ShardRef,
        needs_barrier: bool,
        deadline: Instant,
    ) -> Pending<'a, Box<dyn Snapshot>>;

    /// Applies a client's writes, each only in its epoch unless that is 0.
    fn write_in_epochs<'a>(
        &'a self,
        context: &'a RequestContext,
        shard: &'a ShardRef,
        writes: Vec<(Write, u64)>,
    ) -> BoxFuture<'a, Vec<Result<TxnResponse, Error>>>;

    /// Commits a transaction with the records of its jobs. It fails, as after a conflict, if one of them has been applied.
    fn commit_jobs<'a>(
        &'a self,
        context: &'a RequestContext,
        shard: &'a ShardRef,
        write: Write,
        jobs: Vec<JobRecord>,
        epoch_and_id: (u64, Bytes),
    ) -> Pending<'a, TxnResponse>;

    /// Waits for a write that follows the queued ones, and advances a strong region's time. It may fail unnoticed.
    fn flush_writes<'a>(
        &'a self,
        shard: &'a ShardRef,
        key: &'a Bytes,
        is_strong: bool,
        deadline: Instant,
    ) -> BoxFuture<'a, ()>;

    /// Holds back other writes of these keys, except for commits of jobs.
    fn fence(&self, shard: &ShardRef, id: u32, keys: Scope) -> Result<Claim, Error>;

    /// Follows the changes of a namespace, which need not exist.
    fn watch(&self, shard: &ShardRef) -> Box<dyn Watch>;
}

/// Finds the store that runs a job, and calls it. An error of a call says whether the request may have arrived.
pub trait Routing {
    /// Finds the shards of keys.
    fn map(&self) -> &dyn Locate;

    /// Looks up a namespace or a shard in the local metadata.
    fn namespace(&self, shard: &ShardRef) -> Option<Namespace>;

    /// Whether the namespace exists and is eventual, as far as this store knows.
    fn is_eventual(&self, shard: &ShardRef) -> bool;

    /// Whether the namespace has a `max_staleness`, and this store's replica is within it.
    fn is_within_staleness(&self, shard: &ShardRef) -> bool;

    /// Returns `None` unless this store leads the namespace's region with a quorum. The future yields the error for a job in flight,
    /// once that has ended or at the deadline.
    fn leadership(
        &self,
        shard: &ShardRef,
        deadline: Instant,
        interval: Duration,
    ) -> Option<BoxFuture<'_, Error>>;

    /// Estimates the network delay of a strong write from this store. Returns `None` without a replica.
    fn commit_round_trip(&self, shard: &ShardRef) -> Option<Duration>;

    /// Fails, with a hint for the sender, unless this store leads the namespace's region.
    fn check_leader(&self, shard: &ShardRef) -> Result<(), Error>;

    /// Sends a request to the leader once, or passes it to `here`. It checks for a new leader at `interval`.
    fn ask_leader<'a>(
        &'a self,
        shard: &'a ShardRef,
        request: peer_request::Body,
        timeout: Duration,
        interval: Duration,
        here: &'a Handler<'a>,
    ) -> Pending<'a, peer_response::Body>;

    /// Sends a request to another store's replica. The inner future fetches the encoded reply to one that has run.
    fn forward<'a>(
        &'a self,
        shard: &'a ShardRef,
        request: Request,
        deadline: Instant,
    ) -> Pending<'a, Pending<'a, Bytes>>;
}

/// The operations behind `CLIENT`, `CONFIG`, `FUNCTION`, `SCRIPT`, `SENTINEL`, `SLOWLOG` and `WAIT`. The store admits those with a context.
pub trait Operations {
    /// Fails if protection forbids these limits, by the local metadata. It checks no grant.
    fn check_quota(&self, change: raft::SetQuota) -> Result<(), Error>;

    /// Changes the limits of a namespace, which a write could create.
    fn set_quota<'a>(
        &'a self,
        context: &'a RequestContext,
        change: raft::SetQuota,
    ) -> Pending<'a, ()>;

    /// A namespace's functions, by the local metadata. It checks no grant.
    fn libraries(&self, namespace: &str) -> std::sync::Arc<[raft::Library]>;

    /// Changes the functions of a namespace, which a write could create.
    fn change_libraries<'a>(
        &'a self,
        context: &'a RequestContext,
        change: raft::ChangeLibraries,
    ) -> Pending<'a, ()>;

    /// The other stores that have been heard from lately, by id.
    fn other_stores(&self) -> Vec<StoreId>;

    /// Calls [`crate::Redis::serve_caches`] on another store. Returns `None` if it fails.
    fn share_caches(
        &self,
        store: StoreId,
        request: ShareCaches,
        timeout: Duration,
    ) -> BoxFuture<'static, Option<CacheEntries>>;

    /// Announces another primary. Returns false if no other store can be it.
    fn move_primary<'a>(&'a self, context: &'a RequestContext) -> Pending<'a, bool>;

    /// Describes the connections of all reachable stores.
    fn list_clients<'a>(
        &'a self,
        context: &'a RequestContext,
        filters: Vec<ClientFilter>,
    ) -> Pending<'a, Vec<String>>;

    /// Closes connections on all reachable stores, and returns their number.
    fn kill_clients<'a>(
        &'a self,
        context: &'a RequestContext,
        filters: Vec<ClientFilter>,
    ) -> Pending<'a, u64>;

    /// Lists this store's slow requests, or with `reset` removes them.
    fn slow_log<'a>(
        &'a self,
        context: &'a RequestContext,
        reset: bool,
    ) -> Pending<'a, Vec<SlowRequest>>;

    /// Polls the stores for the writes acknowledged so far. Each item has the number of stores that have yet to respond.
    fn count_copies<'a>(
        &'a self,
        context: &'a RequestContext,
        written: &'a WrittenRanges,
    ) -> Pending<'a, BoxStream<'a, (Copies, usize)>>;
}

/// The operations behind `ACL`, `CONFIG`, `CLIENT PAUSE` and backups. The store admits those with a context.
pub trait Administration {
    /// The tokens and users, by name.
    fn list_users<'a>(&'a self, context: &'a RequestContext) -> Pending<'a, Vec<raft::TokenRow>>;

    /// Changes users on all stores, and returns their new rows.
    fn change_users<'a>(
        &'a self,
        context: &'a RequestContext,
        change: UserChange,
    ) -> Pending<'a, Vec<raft::TokenRow>>;

    /// The values of the mapped directives that [`Settings`] lacks.
    fn directives(&self) -> Vec<(&'static str, String)>;

    /// Changes all of these settings of this store, or none.
    fn configure<'a>(
        &'a self,
        context: &'a RequestContext,
        settings: Vec<Setting>,
    ) -> Pending<'a, ()>;

    /// Pauses or resumes the Redis clients of all stores. Fails unless every store confirms it.
    fn pause_clients<'a>(
        &'a self,
        context: &'a RequestContext,
        pause: raft::PauseClients,
    ) -> Pending<'a, ()>;

    /// Writes the databases, or only their functions, as an RDB file without a name.
    fn dump<'a>(
        &'a self,
        context: &'a RequestContext,
        databases: BTreeMap<u32, String>,
        only_functions: bool,
    ) -> Pending<'a, Download>;

    /// Replaces the store's RDB file. Returns false if the save has only been scheduled.
    fn save<'a>(
        &'a self,
        context: &'a RequestContext,
        databases: BTreeMap<u32, String>,
        how: Save,
    ) -> Pending<'a, bool>;

    /// The state of those saves.
    fn saves(&self) -> Saves;

    /// When the store saves by itself.
    fn save_rules(&self) -> crate::directives::SaveRules;
}

/// The messages of a watch. They are at most a few seconds apart.
pub type Messages = BoxStream<'static, Result<WatchResponse, Error>>;

/// What keyspace notifications and client-side caching need.
pub trait Following {
    /// Brings the local metadata up to date.
    fn refresh_metadata(&self, deadline: Instant) -> Pending<'_, ()>;

    /// Watches all keys after a message's token, or from now if that is empty. It checks no grant, and each event has a notice.
    fn follow<'a>(&'a self, namespace: &'a str, token: Bytes) -> Pending<'a, Messages>;

    /// Selects the keyspace notifications of a namespace, which a write could create.
    fn set_keyspace_events<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        classes: &'a str,
    ) -> Pending<'a, ()>;
}
