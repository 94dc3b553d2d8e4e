//! A namespace at one moment, and its later changes.

use bytes::Bytes;
use futures::future::BoxFuture;
use rdb_proto::raft::job::Mark;
use rdb_redis::changes::Needs;
use rdb_redis::storage::Storage;
use rdb_request::access::Principal;
use rdb_request::context::RequestContext;
use rdb_request::read_budget::ReadBudget;
use rdb_runtime::error::Error;
use std::time::Duration;

/// A snapshot that checks its caller's grants on every access.
pub trait Snapshot: Storage + AsRef<ReadBudget> + Send + Sync {
    /// Whether the namespace exists. If not, it reads as empty.
    fn exists(&self) -> bool;

    /// The namespace's epoch, or 0 if it does not exist. A write that names it gets `MODE_CHANGED` after a switch.
    fn epoch(&self) -> u64;

    /// Whether it was taken of a strong namespace without a barrier.
    fn may_lag(&self) -> bool {
        false
    }

    /// Whether the namespace's mode and policy allow commands of this level.
    fn offers(&self, needs: Needs) -> bool;

    /// Whether the namespace has keyspace notifications.
    fn notifies(&self) -> bool;

    /// The request, its caller, and the namespace's name.
    fn caller(&self) -> (&RequestContext, &Principal, &str);

    /// Makes the following accesses on behalf of `caller`.
    fn set_caller(&mut self, caller: Principal);

    /// Starts noting accesses outside the key group of `key`. In a shard, they fail.
    fn enter_group(&self, key: Option<Bytes>);

    /// Stops that, and returns whether there were any.
    fn leave_group(&self) -> bool;

    /// Whether a key has changed since it was marked, or may have.
    fn has_changed(&self, key: &Bytes, before: Option<Mark>) -> Result<bool, Error>;

    /// The recorded result of a job, if it has been applied by now.
    fn job_result(&self, id: &Bytes) -> Result<Option<Bytes>, Error>;

    /// Whether a write with this request id was applied in an earlier eventual period.
    fn was_applied_while_eventual(&self, id: &[u8]) -> Result<bool, Error>;
}

impl AsRef<ReadBudget> for Box<dyn Snapshot> {
    fn as_ref(&self) -> &ReadBudget {
        (**self).as_ref()
    }
}

/// A position in the changes of a namespace.
pub trait Watch: Send {
    /// Visits the keys that have changed since the last call. Returns false if any key may have.
    fn read(&mut self, visit: &dyn Fn(&[u8])) -> bool;

    /// Waits until there may be changes to read, or for `timeout`.
    fn changed(&mut self, timeout: Duration) -> BoxFuture<'_, ()>;
}
