//! Everything that the Redis server asks of a store: [`Store`] for the commands on keys, and [`Control`] for those about the server.
//!
//! A call runs on the caller's task, and is neither encoded nor queued.

mod control;
mod snapshot;
mod types;
mod written;

pub use control::{Administration, Control, Following, Messages, Operations};
pub use snapshot::{Snapshot, Watch};
pub use types::{Copies, Download, Namespace, Save, Saves, Settings, UserChange};
pub use written::WrittenRanges;

use crate::reservation::Reservation;
use bytes::Bytes;
use futures::future::BoxFuture;
use rdb_diagnostics::subject::Subject;
use rdb_diagnostics::timeline::Timeline;
use rdb_diagnostics::usage;
use rdb_proto::kv::{ScanRequest, TxnResponse, TxnResult};
use rdb_proto::raft::forward::Request;
use rdb_proto::raft::job::Mark;
use rdb_proto::raft::{JobRecord, peer_request, peer_response};
use rdb_redis::glob::Glob;
use rdb_request::admitted::{Admitted, Demand};
use rdb_request::context::RequestContext;
use rdb_request::locate::Locate;
use rdb_request::operation::Call;
use rdb_request::order::{Role, Scope, Ticket};
use rdb_request::shard::ShardRef;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use rdb_types::ShardSet;

use rdb_types::Record;
use rdb_types::collection::Kind;
use std::time::Duration;
use tokio::time::Instant;

/// A store, as the commands on keys see it.
pub trait Store: Environment + Admission + Keys + Replica + Routing + Send + Sync {}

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

    /// Cluster time in milliseconds, in which deadlines are stored. It never steps.
    fn cluster_ms(&self) -> i64;

    /// Turns wall time, which clients use, into cluster time.
    fn clock_lead(&self) -> rdb_types::Shift;

    /// An id that no other request in the cluster has.
    fn new_request_id(&self) -> Bytes;

    /// Whether the store is being removed, and will not serve again.
    fn is_leaving(&self) -> bool;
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

    /// Applies the writes of some requests in order, but not atomically. The results of all are in one list.
    fn write_all<'a>(
        &'a self,
        namespace: &'a str,
        requests: Vec<(RequestContext, Vec<Write>)>,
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

    /// Records the state of keys for [`Snapshot::has_changed`].
    fn mark<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
        keys: &'a [Bytes],
    ) -> Pending<'a, Vec<Option<Mark>>>;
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

    /// Applies a client's writes. One with an epoch other than 0 commits a job that has a ticket, and applies only in that epoch.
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

    /// Advances the time of a strong region, so that overdue keys expire. It may fail unnoticed.
    fn advance_time<'a>(
        &'a self,
        shard: &'a ShardRef,
        key: &'a Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, ()>;

    /// Takes a place in the [order](rdb_request::order) of the replica's writes. Without a replica, the ticket has no effect.
    fn take_ticket(&self, shard: &ShardRef, role: Role, scope: Scope) -> Ticket;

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
