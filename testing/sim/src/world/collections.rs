//! What the final checks of the Redis workloads share.

use super::World;
use crate::invariants::{liveness, no_leaked_rows};
use crate::switch_observer::live_records;
use crate::workload::audit::call_with_retries;
use crate::workload::audit::failed_at;
use crate::workload::jobs;
use bytes::Bytes;
use rdb_redis::reply::Reply;
use rdb_types::{NamespaceId, StoreId};
use tokio::time::Instant;

impl World {
    /// Repeats an idempotent job until it succeeds.
    pub(super) async fn run_job(
        &mut self,
        namespace: &'static str,
        id: StoreId,
        job: &str,
    ) -> Option<Vec<Reply>> {
        let (net, give_up) = (self.client_net.clone(), Instant::now() + liveness::WITHIN);
        let replies =
            self.during(call_with_retries(&net, id, give_up, || jobs::run(namespace, job))).await?;
        replies
            .map_err(failed_at(id, job))
            .map_err(|why| self.findings.report(liveness::NAME, why))
            .ok()
    }

    /// Waits until the sweeps have ended and the keys that start with `expiring` are gone, and checks each replica's rows.
    pub(super) async fn check_rows(
        &mut self,
        namespace: &str,
        expiring: Option<&str>,
    ) -> Option<()> {
        let must_expire = |key: &&Bytes| expiring.is_some_and(|it| key.starts_with(it.as_bytes()));
        let is_swept = |world: &World| {
            for (row, store, peer) in world.replicas_of(namespace) {
                let (id, place) =
                    (NamespaceId(row.id), |why| format!("{namespace} at store {store}: {why}"));
                let disk = world.stores[&store].disk.engine.as_ref();
                let records = live_records(&peer, id, disk).map_err(|it| place(it.to_string()))?;
                if let Some(key) = records.keys().find(must_expire) {
                    return Err(place(format!("{} never expires", key.escape_ascii())));
                }
                match no_leaked_rows::check(&peer, id, disk) {
                    Ok(true) => {}
                    Ok(false) => return Err(place("a sweep never ends".to_owned())),
                    Err(why) => world.findings.report(no_leaked_rows::NAME, place(why)),
                }
            }
            Ok(())
        };
        let verdict = self.poll((0, liveness::WITHIN_MS), is_swept).await?;
        // A marker that was written with a skewed clock is not due yet.
        if self.skewed.is_empty() {
            self.findings.check(no_leaked_rows::NAME, verdict);
        }
        Some(())
    }
}
