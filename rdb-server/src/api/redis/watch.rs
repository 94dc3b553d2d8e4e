//! Follows the changes of a namespace for blocked clients, across splits and its creation.

use crate::namespace::Namespaces;
use crate::region::{ChangedKeys, Region, Regions};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use rdb_redis_server::store::Watch;
use rdb_request::shard::ShardRef;
use rdb_runtime::watch;
use rdb_types::{NamespaceId, RegionId};
use std::time::Duration;

pub(super) struct Followed {
    namespaces: Namespaces,
    regions: Regions,
    shard: ShardRef,
    /// The index of the metadata at the last read.
    metadata_index: u64,
    /// The namespace's id, or 0 if it does not exist, its first region and the end of its shard.
    source: (u32, Option<(RegionId, Bytes)>),
    applied: Vec<watch::Receiver<u64>>,
    feeds: Vec<ChangedKeys>,
}

impl Followed {
    pub(super) fn new(namespaces: Namespaces, regions: Regions, shard: &ShardRef) -> Followed {
        let (metadata_index, source, applied, feeds) = Default::default();
        Followed {
            namespaces,
            regions,
            shard: shard.clone(),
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
        let row = self.shard.row(&tables);
        let regions = row.and_then(|row| self.regions.of_namespace(row));
        let id = row.map_or(0, |row| row.id);
        let source = (id, regions.as_ref().map(|it| (it.id(), it.end(NamespaceId(id)))));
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
