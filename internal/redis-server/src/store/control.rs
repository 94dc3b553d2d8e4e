//! What the commands about the server ask of a store. None of it is on the path of a read or a write.

use super::{Copies, Download, Pending, Save, Saves, UserChange, WrittenRanges};
use crate::directives::Setting;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use rdb_proto::kv::WatchResponse;
use rdb_proto::raft::{self, CacheEntries, ClientFilter, ShareCaches};
use rdb_proto::slowlog::SlowRequest;
use rdb_region::change::Removals;
use rdb_region::expiring::Expiring;
use rdb_request::context::RequestContext;
use rdb_runtime::error::Error;
use rdb_types::{ShardSet, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A store, as the commands about the server see it.
pub trait Control: Operations + Administration + Following + Send + Sync {}

/// The operations behind `CLIENT`, `CONFIG`, `FUNCTION`, `INFO`, `SCRIPT`, `SELECT`, `SENTINEL`, `SLOWLOG` and `WAIT`. The store admits those with a context.
pub trait Operations {
    /// The store's zone. Empty if it has none.
    fn zone(&self) -> String;

    /// The keys that the store's replicas have removed without a client's request.
    fn removals(&self) -> &Removals;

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

    /// Checks that the namespace exists and that the caller can use it.
    fn check_namespace<'a>(
        &'a self,
        context: &'a RequestContext,
        namespace: &'a str,
    ) -> Pending<'a, ()>;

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

    /// The values of the mapped directives that [`super::Settings`] lacks.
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
