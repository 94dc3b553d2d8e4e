//! Publishes the loads that are complete, on the meta region's leader.
//!
//! It keeps no state, and each step can be repeated. So the next leader continues at any point, and needs no client.

use super::LoadingService;
use rdb_proto::kv::Mode;
use rdb_proto::raft::change_load::{Change, Publish};
use rdb_proto::raft::load::Phase;
use rdb_proto::raft::load_step::Step;
use rdb_proto::raft::{CloseNamespace, Counters, Load, LoadReply, NamespaceRow};
use rdb_region::meta::loads::superseded;
use rdb_region::meta::members::refused;
use rdb_region::meta::modes::is_switching;
use rdb_request::retry::Policy;
use rdb_runtime::error::Error;
use rdb_types::{NamespaceId, RegionId};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A change of the metadata ends the wait at once.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl LoadingService {
    /// Never returns.
    pub(in crate::api) async fn publish_loads(self: Arc<Self>) {
        loop {
            let (index, tables) = (self.namespaces.applied_index(), self.namespaces.tables());
            let leads = || self.regions.get(RegionId::META).is_some_and(|it| it.is_leader());
            let due = tables.loads.values().filter(|it| it.phase() == Phase::Publishing && leads());
            futures::future::join_all(due.map(|load| self.finish(load))).await;
            drop(tables);
            self.namespaces.changed(index, POLL_INTERVAL).await;
        }
    }

    /// Clients wait while the namespace is closed, so a load that cannot be published in the time of a switch is given up.
    async fn finish(&self, load: &Load) {
        let deadline = Instant::now() + self.gate.config().consistency.switch_timeout;
        if let Err(error) =
            Policy::persistent(deadline).retry(|| self.publish(load, deadline)).await
        {
            // The next round tries again.
            let _ = self.fail(load, error.message, self.gate.default_deadline()).await;
        }
    }

    async fn publish(&self, load: &Load, deadline: Instant) -> Result<(), Error> {
        let (tables, target) = (self.namespaces.tables(), &load.target);
        // Once the load has ended, the rows have their next generations, which must not be closed.
        if tables.load_of(target, load.id)?.phase() != Phase::Publishing {
            return Ok(());
        }
        let hidden = tables.row(NamespaceId(load.hidden_id)).ok_or_else(superseded)?;
        let last = tables.by_name.get(target).and_then(|id| tables.row(*id));
        let (mut min, mut keeps_old) = (Counters { epoch: 1, ..Counters::default() }, false);
        match last {
            Some(old) if is_switching(old) || (old.deleted && old.last_epoch == 0) => return Ok(()),
            Some(old) if old.id == load.old_id && !old.deleted => {
                if old.mode() == Mode::Eventual {
                    let why = old.last_switch.as_ref().map_or("", |it| &it.why);
                    return Err(refused(format!("its eventual writes could not be sealed: {why}")));
                }
                // The source brings its own functions.
                let saved = tables.libraries_of(&hidden.name);
                keeps_old = (load.settings.is_some() || load.replace)
                    && tables.libraries_of(target).iter().any(|it| !saved.contains(it));
                for closed in self.close(load, old, Counters::default(), deadline).await? {
                    if closed.keys > 0 && !load.replace {
                        return Err(refused("it has received data meanwhile".to_owned()));
                    }
                    let counters = closed.counters.unwrap_or_default();
                    min.epoch = min.epoch.max(counters.epoch);
                    min.revision = min.revision.max(counters.revision);
                    min.timestamp = min.timestamp.max(counters.timestamp);
                    keeps_old |= closed.keys > 0 || closed.has_conflicts;
                }
            }
            _ => min.epoch = min.epoch.max(last.map_or(0, |it| it.last_epoch)),
        }
        min.epoch += 1;
        let loaded = self.close(load, hidden, min, deadline).await?;
        if loaded.iter().any(|it| it.counters.is_none_or(|it| it.epoch < min.epoch)) {
            return Err(refused("it was switched meanwhile".to_owned()));
        }
        self.check_clocks(load)?;
        if load.settings.is_none() {
            check_quota(last, &loaded)?;
        }
        self.change(load, Change::Publish(Publish { epoch: min.epoch, keeps_old }), deadline)
            .await?;
        self.record_end(load);
        Ok(())
    }

    async fn close(
        &self,
        load: &Load,
        root: &NamespaceRow,
        min: Counters,
        deadline: Instant,
    ) -> Result<Vec<LoadReply>, Error> {
        let close = CloseNamespace {
            generation: root.generation + 1,
            min: Some(min),
            ..Default::default()
        };
        let closed = self.at_each_shard(root, load.id, Some(Step::Close(close)), deadline).await?;
        Ok(closed.into_iter().map(|(reply, _)| reply).collect())
    }
}

/// An import keeps the target's quota.
fn check_quota(target: Option<&NamespaceRow>, loaded: &[LoadReply]) -> Result<(), Error> {
    let quota = target.and_then(|it| it.quota).unwrap_or_default();
    let keys: u64 = loaded.iter().map(|it| it.keys).sum();
    let bytes: u64 = loaded.iter().map(|it| it.bytes).sum();
    for (unit, used, limit) in [("keys", keys, quota.max_keys), ("bytes", bytes, quota.max_bytes)] {
        if (1..used).contains(&limit) {
            return Err(refused(format!(
                "the new data has {used} {unit}, and its quota is {limit}"
            )));
        }
    }
    Ok(())
}
