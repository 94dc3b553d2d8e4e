//! Follows the changes of a namespace for blocked clients, across splits and its creation.

use crate::namespace::Namespaces;
use crate::region::{ChangedKeys, Region, Regions};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use rdb_diagnostics::subject::Subject;
use rdb_diagnostics::timeline::Timeline;
use rdb_diagnostics::usage;
use rdb_proto::kv::{ScanRequest, TxnResponse, TxnResult};
use rdb_proto::raft::forward::LocalJob;
use rdb_proto::raft::job::Mark;
use rdb_proto::raft::{
    ClientFilter, JobRecord, JobResult, RunJobs, RunJobsReply, peer_request, peer_response,
};
use rdb_proto::slowlog::SlowRequest;
use rdb_redis::changes::Needs;
use rdb_redis::glob::Glob;
use rdb_redis::storage::Storage;
use rdb_redis_server::store::Watch;
use rdb_request::access::Principal;
use rdb_request::claims::Claim;
use rdb_request::context::RequestContext;
use rdb_request::locate::Locate;
use rdb_request::operation::Operation;
use rdb_request::read_budget::ReadBudget;
use rdb_request::write::Write;
use rdb_runtime::error::Error;
use rdb_runtime::watch;
use rdb_types::collection::Kind;
use rdb_types::{Atomics, NamespaceId, Record, RegionId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct Followed {
    namespaces: Namespaces,
    regions: Regions,
    name: String,
    /// The index of the metadata at the last read.
    metadata_index: u64,
    /// The namespace's id, or 0 if it does not exist, its first region and the end of its shard.
    source: (u32, Option<(RegionId, Bytes)>),
    applied: Vec<watch::Receiver<u64>>,
    feeds: Vec<ChangedKeys>,
}

impl Followed {
    pub(super) fn new(namespaces: Namespaces, regions: Regions, name: &str) -> Followed {
        let (metadata_index, source, applied, feeds) = Default::default();
        Followed {
            namespaces,
            regions,
            name: name.to_owned(),
            metadata_index,
            source,
            applied,
            feeds,
        }
    }
}

impl Watch for Followed {
    fn read(&mut self, visit: &dyn Fn(&[u8])) -> bool {
        self.metadata_index = self.namespaces.applied_index();
        let tables = self.namespaces.tables();
        let row = tables.namespace(&self.name);
        let regions = row.and_then(|row| self.regions.of_namespace(row)).unwrap_or_default();
        let id = row.map_or(0, |row| row.id);
        let source = (id, regions.first().map(|it| (it.id(), it.end(NamespaceId(id)))));
        if self.source == source && self.feeds.iter_mut().all(|feed| feed.read(visit)) {
            return true;
        }
        self.source = source;
        self.applied = regions.iter().map(Region::subscribe).collect();
        self.feeds = regions.iter().filter_map(|it| it.changed_keys(NamespaceId(id))).collect();
        false
    }

    fn changed(&mut self, timeout: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut writes =
                FuturesUnordered::from_iter(self.applied.iter_mut().map(|it| it.changed()));
            tokio::select! {
                biased;
                Some(_) = writes.next() => {}
                () = self.namespaces.changed(self.metadata_index, timeout) => {}
            }
        })
    }
}
