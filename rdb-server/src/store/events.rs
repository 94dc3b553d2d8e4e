//! The background work of the event log: sampling this store's state, copying the other stores' events, and saving.
//!
//! Only [`crate::server`] runs it. The simulator does not, so its message sequences do not depend on the log.

use super::StoreCore;
use super::neighbours::OUTAGE_THRESHOLD;
use rdb_diagnostics::events::observer::{Fault, Observer};
use rdb_proto::raft::MemberState;
use rdb_region::placement::Role;
use rdb_runtime::disk_space::Level;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// A store waits one more interval for each this many replicas, so that the cost of sampling stays constant.
const REPLICAS_PER_INTERVAL: u32 = 20;
const PULL_INTERVAL: Duration = Duration::from_secs(2);

impl StoreCore {
    /// Loads the event log and records the start. Call it before [`StoreCore::start`]. The future never ends.
    pub(crate) fn keep_events(self: &Arc<Self>) -> impl Future<Output = ()> + use<> {
        let (core, log) = (self.clone(), self.manager.context().events.clone());
        if let Some(data_dir) = &self.data_dir {
            log.load(data_dir.path());
        }
        log.record_start(self.cluster.bootstrap_config().as_ref());
        async move {
            futures::join!(log.keep_saving(), core.gather_events());
        }
    }

    /// Records that the store is stopping, and why.
    pub(crate) fn announce_stop(&self) {
        let failure = self.failed.borrow().clone().filter(|_| !self.cluster.has_left());
        let failure = failure.as_ref().map(|ending| ending.why.as_str());
        let others = self.cluster.bootstrap_config().map(|_| self.cluster.others());
        let log = &self.manager.context().events;
        log.announce_stop(failure, self.transport.as_ref(), others.unwrap_or_default());
    }

    async fn gather_events(&self) {
        let cluster_id = loop {
            match self.cluster.bootstrap_config() {
                Some(bootstrap) => break bootstrap.cluster_id,
                None => sleep(SAMPLE_INTERVAL).await,
            }
        };
        let sampling = async {
            let (mut observer, since) = (Observer::new(self.me), Instant::now());
            loop {
                let replicas = self.sample_events(&mut observer, &cluster_id, since.elapsed());
                sleep(SAMPLE_INTERVAL * (1 + replicas as u32 / REPLICAS_PER_INTERVAL)).await;
            }
        };
        let pulling = async {
            let log = &self.manager.context().events;
            loop {
                let next = Instant::now() + PULL_INTERVAL;
                log.pull(self.transport.as_ref(), self.cluster.others(), next).await;
                tokio::time::sleep_until(next).await;
            }
        };
        futures::future::join(sampling, pulling).await;
    }

    /// Returns the number of replicas.
    fn sample_events(
        &self,
        observer: &mut Observer,
        cluster_id: &str,
        observed_for: Duration,
    ) -> usize {
        let (context, tables) = (self.manager.context(), self.namespaces.tables());
        let is_full = context.disk_levels.local() != Level::Normal;
        let mut faults = vec![
            (Fault::DiskFull, is_full.then(String::new)),
            (Fault::DiskSlow, context.disk_health.state().problem()),
            (Fault::ClockSkewed, context.clock.excess_skew().map(|skew| skew.to_string())),
        ];
        // A store that joins or leaves is not always in contact with the others.
        let is_up = tables.stores.get(&self.me).is_some_and(|row| row.state() == MemberState::Up);
        for (store, row) in tables.stores.iter().filter(|(store, _)| is_up && **store != self.me) {
            let silence = context.contacts.age(*store).unwrap_or(observed_for);
            let is_silent = silence > OUTAGE_THRESHOLD && row.state() != MemberState::Joining;
            let detail = is_silent.then(|| format!("{}s", silence.as_secs()));
            faults.push((Fault::Unreachable(*store), detail));
        }
        let peers = self.manager.peers();
        observer.retain(|region| peers.binary_search_by_key(&region, |peer| peer.id()).is_ok());
        for peer in &peers {
            let (region, position, quorum) = (peer.id(), peer.position(), peer.quorum());
            // A leader that is only remembered from before the start has no quorum yet.
            if let Some(leader) = position.leader.filter(|_| quorum.confirmed())
                && let Some(event) = observer.leader(cluster_id, region, position.term, leader)
            {
                context.events.record(event);
            }
            // A replica that is being removed loses contact with its leader.
            let stays = || tables.role(region, self.me).is_some_and(|role| role < Role::Leaving);
            if is_up && stays() {
                faults.push((Fault::NoQuorum(region), (!quorum.available()).then(String::new)));
            }
            faults.push((Fault::Corrupt(region), peer.corruption().first()));
        }
        for event in faults.into_iter().filter_map(|(fault, detail)| observer.fault(fault, detail))
        {
            context.events.record(event);
        }
        peers.len()
    }
}
