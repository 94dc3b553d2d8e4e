//! Two empty shards merge while every store writes to them, and one store may fail at a step.

use super::World;
use crate::invariants::liveness::{self, WITHIN};
use crate::outages::Outage;
use crate::steps::Step;
use crate::workload::audit::{call_with_retries, failed_at};
use crate::workload::requests::{put, scan, scan_of};
use crate::workload::watches::{self, watch};
use bytes::Bytes;
use futures::future::{join3, try_join_all};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_proto::kv::{PutRequest, WatchRequest};
use rdb_proto::raft::change_placement::{Change, SplitShard};
use rdb_types::{Mode, Reason, RegionId};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const KEEPS_WRITES: &str = "merges keep every write";
const NAME: &str = "emptied";

impl World {
    pub(super) async fn merge_empty_shards(&mut self) -> Option<()> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(self.options.seed ^ 0x3e26);
        self.create(NAME, [Mode::Strong, Mode::Eventual][rng.random_range(0..2)]).await?;
        let (operator, stores) = (self.operator.clone(), self.ids());
        let root = operator.tables().namespace(NAME)?.clone();
        for key in ["b", "b3", "c"] {
            let split = SplitShard { namespace_id: root.id, key: key.into(), is_automatic: true };
            self.command(|| operator.change(Change::SplitShard(split.clone()))).await?;
            self.settle_map().await?;
        }
        let rows = Vec::from_iter(operator.tables().shards_of(&root).skip(1).take(2).cloned());
        let mut request = WatchRequest { namespace: NAME.to_owned(), ..WatchRequest::default() };
        let (watcher, give_up) = (self.pick(&stores), Instant::now() + 2 * WITHIN);
        let opened = call_with_retries(&operator.net, watcher, give_up, || watch(request.clone()));
        let opened = async { opened.await.map_err(failed_at(watcher, "watch")) };
        request.session = self.require(liveness::NAME, opened).await?.pop()?.session;

        let step = [Step::CloseShard, Step::Seal, Step::MergeShards][rng.random_range(0..3)];
        let outage = [Outage::Crash, Outage::Isolate, Outage::Mute][rng.random_range(0..3)];
        let (has_fault, side) = (self.has(outage.feature()), rng.random_range(0..2));
        let (next, outages) =
            (self.steps.next(step, RegionId(rows[1].region_id)), self.outages.clone());
        let fault = async {
            if has_fault && let Ok(Ok(pair)) = timeout(Duration::from_secs(2), next).await {
                outages.inject(outage, &[pair[side]], 2_000).await;
            }
        };
        let keys = Vec::from_iter(stores.iter().map(|store| Bytes::from(format!("b{store}"))));
        let writes = try_join_all(stores.iter().zip(&keys).map(|(store, key)| {
            let request =
                PutRequest { namespace: NAME.to_owned(), key: key.clone(), ..Default::default() };
            let (net, delay) = (&operator.net, Duration::from_millis(rng.random_range(0..1_500)));
            async move {
                sleep(delay).await;
                call_with_retries(net, *store, give_up, || put(request.clone()))
                    .await
                    .map_err(failed_at(*store, "put"))
            }
        }));
        let merge = operator.merge_shards(&rows, rng.random_bool(0.8));
        self.require(liveness::NAME, async { join3(writes, fault, merge).await.0 }).await?;
        self.heal().await;
        self.settle_map().await?;

        let lacks = |found: BTreeSet<Bytes>| keys.iter().find(|key| !found.contains(*key));
        for store in stores {
            let has_all = async || {
                let pages = operator.net.call(store, WITHIN, scan(scan_of(NAME))).await;
                let entries =
                    pages.map_err(failed_at(store, "scan"))?.into_iter().flat_map(|it| it.entries);
                lacks(entries.map(|it| it.key).collect())
                    .map_or(Ok(()), |key| Err(format!("store {store} lacks {key:?}")))
            };
            self.require(KEEPS_WRITES, crate::operator::eventually(WITHIN, has_all)).await?;
        }
        let missed = match self.call(watcher, || watch(request.clone())).await? {
            Ok(messages) => {
                let events = messages.into_iter().flat_map(|it| it.events);
                lacks(events.filter_map(|it| Some(it.kv?.key)).collect())
                    .map(|it| format!("{it:?}"))
            }
            Err(error) if has_fault && error.reason == Reason::Compacted.as_str() => None,
            Err(error) => Some(error.message),
        };
        self.expect(watches::NAME, missed.is_none(), format!("after a merge: {missed:?}"))
    }
}
