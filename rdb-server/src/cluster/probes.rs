//! Sends the probes that find the original of a copy ([`copies`]) and the rival of a recovery ([`recoveries`]).
//!
//! A probe is a `Hello` to store 0. Members answer it with their half of the handshake, and record
//! nothing about the caller.

use super::handshake::refused;
use super::{Cluster, HandshakeInfo, MembershipUpdate, copies, incarnations, recoveries, roster};
use futures::future::join_all;
use rdb_proto::raft::Member;
use rdb_raft::transport::tcp::Prober;
use rdb_runtime::error::Error;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};

/// Longer than connecting may take, and shorter than a caller waits for its handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two searches for rivals doubles from the first to the second.
const SEARCH_INTERVALS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(8));

impl Cluster {
    /// Enables probes. `address` is the configured one. If it is a wildcard, it does not show whether the store has moved.
    pub(crate) fn probe_with(&self, prober: Prober, address: &str) {
        self.prober.get_or_init(|| prober);
        let mut state = self.state.lock();
        let me = &state.own_handshake;
        // The copy of a cluster's only store dials nobody.
        let knows_others = me.members().len() > 1 || !former_members(me).is_empty();
        let listed = roster::find(me.members(), me.member.store_id).map(|it| it.address.clone());
        state.moved_from = listed.filter(|listed| knows_others && listed != address);
        state.is_starting = state.moved_from.is_some() || is_newly_recovered(&state.own_handshake);
    }

    /// Fails if this store is a copy, or must yield to a rival. Call it before the store serves anything.
    pub(crate) async fn check_start(&self) -> Result<(), Error> {
        let me = self.handshake_for(0);
        let moved_from = self.state.lock().moved_from.take();
        if let Some(address) = moved_from {
            if self.state.lock().foreign.is_separate_from(&me) {
                return Err(refused(format!(
                    "--separate-from names cluster {}, to which this data directory still belongs. To make a copy into a clone, run `rdb-server --recover` on it first. Otherwise leave out the flag",
                    me.cluster_id()
                )));
            }
            let found = self.probe_previous_address(&address).await;
            if let Some(original) = found.filter(|it| copies::is_original(it, &me, None)) {
                self.give_way_to(&original, &me)?;
            }
        }
        if is_newly_recovered(&me) {
            let found = self.probe_all(self.addresses_of_rivals()).await;
            // A store that is starting hides its recoveries.
            let runs_this_cluster = |it: &HandshakeInfo| {
                it.cluster_id() == me.cluster_id() && !former_members(it).is_empty()
            };
            if !found.iter().any(runs_this_cluster) {
                found.iter().for_each(|them| self.yield_to_rival(them));
            }
            self.outdated().map_or(Ok(()), Err)?;
        }
        self.state.lock().is_starting = false;
        if is_newly_recovered(&me) {
            self.search_for_rivals().await;
        }
        self.outdated().map_or(Ok(()), Err)
    }

    /// Waits while the address accepts connections without answering, as a frozen original does.
    async fn probe_previous_address(&self, address: &str) -> Option<HandshakeInfo> {
        loop {
            if let Ok(found) = self.probe(address).await {
                return found;
            }
            tracing::warn!(
                address,
                "this store's previous address does not answer, but accepts connections; if the store has moved, end the process that listens there"
            );
        }
    }

    /// A copy that was recovered since becomes a clone. Any other copy stops.
    fn give_way_to(&self, original: &HandshakeInfo, me: &HandshakeInfo) -> Result<(), Error> {
        let mut bootstrap = me.bootstrap.clone().unwrap_or_default();
        let is_recovered =
            me.cluster_id() != original.cluster_id() && !recoveries::descends_from(original, me);
        let Some(last) = bootstrap.recoveries.last_mut().filter(|_| is_recovered) else {
            return Err(self.stop(copies::error(&original.member, &me.cluster_id()), None));
        };
        if !std::mem::replace(&mut last.is_separate, true) {
            tracing::warn!(
                address = original.member.address,
                cluster = original.cluster_id(),
                "this store was recovered from a copy of a running store, so it is a clone and does not replace that cluster"
            );
            (self.persist)(MembershipUpdate::Separated(bootstrap.clone()));
            self.state.lock().own_handshake.bootstrap = Some(bootstrap);
        }
        Ok(())
    }

    /// The running member of which a caller is a copy.
    pub(super) async fn original_of(&self, caller: &HandshakeInfo) -> Option<Member> {
        let me = self.handshake_for(caller.member.store_id);
        let is_ours = |it: &HandshakeInfo| it.cluster_id() == me.cluster_id();
        if me.bootstrap.is_none()
            || (caller.bootstrap.is_some() && !is_ours(caller))
            || me.seen == incarnations::latest(&caller.incarnations)
        {
            return None;
        }
        let addresses =
            self.state.lock().addresses.of_predecessor(&caller.member, me.seen.is_some());
        let mut found = self.probe_all(addresses).await.into_iter();
        found.find(|it| is_ours(it) && copies::is_original(it, caller, me.seen)).map(|it| it.member)
    }

    /// Rejects a caller that has run among copies, although it has no running original itself.
    pub(super) async fn check_roster(&self, caller: &HandshakeInfo) -> Result<(), Error> {
        let me = self.handshake_for(0);
        let displaced = copies::displaced(&me, caller);
        let found = self.probe_all(displaced.iter().map(|it| it.address.clone()).collect()).await;
        let is_running = |it: &&HandshakeInfo| {
            it.cluster_id() == me.cluster_id() && displaced.contains(&&it.member)
        };
        found.iter().find(is_running).map_or(Ok(()), |it| {
            Err(refused(format!(
                "store {} lists another address for store {}, which is running at {}, so it seems to belong to a copy of the cluster",
                caller.member.store_id, it.member.store_id, it.member.address
            )))
        })
    }

    /// Keeps searching, because rivals that have removed each other never dial each other. Never returns.
    pub(crate) async fn watch_for_rivals(&self) {
        let (mut interval, longest) = SEARCH_INTERVALS;
        while !former_members(&self.handshake_for(0)).is_empty() {
            sleep(interval).await;
            self.search_for_rivals().await;
            interval = longest.min(interval * 2);
        }
        std::future::pending().await
    }

    fn addresses_of_rivals(&self) -> BTreeSet<String> {
        let me = self.handshake_for(0);
        let former = former_members(&me);
        if former.is_empty() {
            return BTreeSet::new();
        }
        let mut addresses = self.state.lock().addresses.of_strangers(&former);
        addresses.remove(&me.member.address);
        addresses
    }

    /// Either end of a probe stops if it must yield to the other.
    async fn search_for_rivals(&self) {
        let (me, mut yielding) = (self.handshake_for(0), BTreeSet::new());
        for them in self.probe_all(self.addresses_of_rivals()).await {
            self.yield_to_rival(&them);
            if recoveries::yields_to(&them, &me, false).is_some() {
                // Its other members may not know this cluster's addresses.
                let others = them.members().iter().filter(|it| **it != them.member);
                yielding.extend(others.map(|it| it.address.clone()));
            }
        }
        self.probe_all(yielding).await;
    }

    async fn probe_all(&self, addresses: BTreeSet<String>) -> Vec<HandshakeInfo> {
        let probes = addresses.iter().map(|address| self.probe(address));
        join_all(probes).await.into_iter().flatten().flatten().collect()
    }

    async fn probe(&self, address: &str) -> Result<Option<HandshakeInfo>, Elapsed> {
        let Some(prober) = self.prober.get() else { return Ok(None) };
        let mut hello = self.hello_to(0);
        if self.state.lock().is_starting {
            // This store must not appear as a rival yet.
            hello.bootstrap = Some(Default::default());
        }
        let reply = timeout(PROBE_TIMEOUT, prober.probe(address, hello)).await?;
        Ok(reply.as_ref().map(HandshakeInfo::from))
    }
}

/// Whether the cluster has not grown since its recovery. Later starts do not wait for the addresses of dead machines.
fn is_newly_recovered(me: &HandshakeInfo) -> bool {
    !former_members(me).is_empty()
        && me.bootstrap.as_ref().is_some_and(|it| it.members.len() >= me.members().len())
}

/// The members of the clusters that this store's cluster replaces.
fn former_members(me: &HandshakeInfo) -> Vec<&Member> {
    me.bootstrap.iter().flat_map(recoveries::replacing).flat_map(|it| &it.former).collect()
}
