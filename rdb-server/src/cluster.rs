//! Cluster membership and bootstrap.
//!
//! Holds a store's identity, its promise, the bootstrap config and the current [`roster`], and validates other stores with
//! [`handshake`]. Only [`probes`] does I/O. The rest returns a [`Step`] for anything that must be persisted first.
//!
//! # Bootstrap
//!
//! Every store in a `--peer` list starts without a cluster and dials the others. The store with the smallest id is
//! the coordinator (`coordinator`). Each other store promises itself to the disk that answers at the coordinator's
//! address, and syncs the promise before it announces it in handshakes. Once all stores list the same peers and
//! have promised themselves to its disk, the coordinator creates the bootstrap config: cluster id, members with
//! their disk UUIDs, and regions. It syncs the config and sends it to the others, which adopt it unchanged. A store
//! killed at any step resumes from its disk.
//!
//! One list yields at most one cluster, whatever crashes and however many processes share an id. A *disk* is a data
//! directory with its UUID, and its lock admits one process at a time.
//!
//! 1. A disk promises once. A single task writes the promise row, and only if it is absent. A start whose list has
//!    a different coordinator is rejected ([`keeps_promise`]).
//! 2. A config created by disk `u` names only `u` and disks promised to `u`. The coordinator counts no others, and
//!    an announced promise is already durable.
//! 3. A disk creates at most one config. The same task syncs it before announcing it, and afterwards creates,
//!    adopts and promises nothing. A disk promised to another creates no config.
//! 4. Two configs therefore share no disk. The coordinator of one has no promise to the other's (3), and a disk
//!    promised in both would hold two promises (1, 2). A second cluster would need a second data directory for
//!    every id in the list, which amounts to starting over.
//!
//! A store with `--join` takes no part in this. It adopts the config once the roster names its disk. A store with
//! `--store-id auto` has its config before it starts ([`candidates`]).
//!
//! # Invariants
//!
//! - A disk belongs to at most one cluster, whose config or roster names it.
//! - Only the handshake is served unless both stores hold the same cluster's config. Neither loses it while it
//!   runs, so no other cluster is served.
//! - A wiped disk never votes under its old id, because its UUID is not in the config.
//! - An older copy of a disk stops voting once it meets a store that has seen an incarnation it lacks
//!   ([`incarnations`]).
//! - A store stops when a handshake shows that its cluster was recovered without it, or is a second one ([`foreign`]).
//! - A copy of a running store stops before any member records anything from it ([`copies`]).
//! - Of two recoveries of one cluster, one stops when they meet ([`recoveries`]).

mod addresses;
pub(crate) mod bootstrap;
pub(crate) mod candidates;
mod copies;
mod foreign;
mod handshake;
pub mod incarnations;
mod probes;
mod recoveries;
pub mod roster;
mod state;
pub(crate) mod upgrade;
mod wire;

pub(crate) use handshake::check_wire_version;
pub use handshake::{End, HandshakeInfo, Verdict, keeps_promise, validate};
pub use state::Step;

use addresses::Addresses;
use foreign::ForeignClusters;
use parking_lot::Mutex;
use rdb_proto::WIRE_VERSION;
use rdb_proto::raft::{BootstrapConfig, IncarnationHistory, Member, Roster, Start};
use rdb_raft::StoreNode;
use rdb_raft::transport::tcp::Prober;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, StoreId};
use state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use tokio::sync::Notify;

/// A store's membership.
pub struct Cluster {
    me: StoreId,
    state: Mutex<State>,
    /// Shared with `state`, so that requests can check it without the lock.
    outdated: Arc<OnceLock<Error>>,
    /// Wakes the joining task when its next step may have changed.
    changed: Notify,
    /// Wakes the store's owner when the disk may have become outdated.
    ended: Notify,
    persist: Persist,
    /// Unset on a simulated network without addresses.
    prober: OnceLock<Prober>,
    /// See [`Cluster::shut_out_stores`].
    is_shut: AtomicBool,
}

/// State from another store that must survive a restart.
pub enum MembershipUpdate {
    /// The latest incarnation of that store.
    Start(u32, Start),
    /// A newer roster.
    Roster(Roster),
    /// The bootstrap config, after a recovery in it has turned out to be a clone.
    Separated(BootstrapConfig),
}

/// Queues a write without waiting for it. What this store writes afterwards must not be durable before it.
pub type Persist = Box<dyn Fn(MembershipUpdate) + Send + Sync>;

/// The settings that concern other stores.
#[derive(Default)]
pub struct Configured {
    /// `--peer`.
    pub peers: BTreeMap<StoreId, String>,
    /// `--join`.
    pub join: Vec<String>,
    /// `--separate-from`.
    pub separate_from: Vec<String>,
}

/// The membership state loaded from disk.
#[derive(Default)]
pub struct StoredMembership {
    /// The cluster's bootstrap config.
    pub bootstrap: Option<BootstrapConfig>,
    /// The members, if they were ever recorded separately from the bootstrap config.
    pub roster: Option<Roster>,
    /// The coordinator's disk to which this store has promised itself.
    pub promised: Option<Member>,
    /// This disk's incarnations, including the current one.
    pub incarnations: IncarnationHistory,
    /// The last incarnation seen of each other store.
    pub seen: BTreeMap<u32, Start>,
}

impl Cluster {
    /// Creates the membership from the stored state and the configuration.
    pub fn new(
        me: Member,
        configured: Configured,
        stored: StoredMembership,
        persist: Persist,
    ) -> Option<Arc<Cluster>> {
        let StoredMembership { mut bootstrap, roster, promised, incarnations, seen } = stored;
        let Configured { peers, mut join, separate_from } = configured;
        if let Some(bootstrap) = &mut bootstrap
            && recoveries::separate(bootstrap, &separate_from)
        {
            persist(MembershipUpdate::Separated(bootstrap.clone()));
        }
        join.retain(|address| *address != me.address);
        let id = StoreId::new(u64::from(me.store_id))?;
        let peer_ids: BTreeSet<u32> = first_members(id, &peers);
        let is_coordinator = peer_ids.first() == Some(&me.store_id);
        let known = roster.as_ref().map(|roster| &roster.members);
        for member in
            known.or(bootstrap.as_ref().map(|bootstrap| &bootstrap.members)).into_iter().flatten()
        {
            let given = StoreId::new(u64::from(member.store_id)).and_then(|id| peers.get(&id));
            if let Some(given) = given.filter(|given| **given != member.address) {
                tracing::warn!(store = member.store_id, %given, known = member.address, "a store's --peer address differs from the one that it last advertised; trying the --peer address first");
            }
        }
        let own_handshake = HandshakeInfo {
            wire_version: WIRE_VERSION,
            peers: peer_ids,
            promised: promised.or_else(|| is_coordinator.then(|| me.clone())),
            member: me,
            bootstrap: None,
            roster: None,
            incarnations,
            seen: None,
            dialed: String::new(),
        };
        let configured = peers.iter().map(|(id, address)| (u32::from(id.get()), address.clone()));
        let mut state = State {
            own_handshake,
            addresses: Addresses::new(configured.collect(), join),
            moved_from: None,
            is_starting: false,
            joining: None,
            admitted: false,
            seen,
            outdated: Arc::default(),
            claimed_by: None,
            foreign: ForeignClusters::new(separate_from),
            pending_promise: None,
            offered_bootstrap: None,
            fatal: None,
            agreed: BTreeMap::new(),
        };
        if let Some(bootstrap) = bootstrap {
            state.set_bootstrap_config(bootstrap, roster);
        }
        Some(Arc::new(Cluster {
            me: id,
            outdated: state.outdated.clone(),
            state: Mutex::new(state),
            changed: Notify::new(),
            ended: Notify::new(),
            persist,
            prober: OnceLock::new(),
            is_shut: AtomicBool::new(false),
        }))
    }

    /// Rejects or again accepts handshakes and joins. A store with auth and without TLS cannot tell a store from anyone else.
    pub(crate) fn shut_out_stores(&self, is_shut: bool) {
        self.is_shut.store(is_shut, SeqCst);
    }

    pub(crate) fn is_shut(&self) -> bool {
        self.is_shut.load(SeqCst)
    }

    /// Fails if stores are [shut out](Cluster::shut_out_stores).
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        let text = "that store has a password but no TLS, so it accepts no other store: restart it with --tls-ca, --tls-cert, --tls-key and --resp-plaintext";
        if self.is_shut() { Err(Error::permission_denied(text)) } else { Ok(()) }
    }

    /// The bootstrap config, once this store belongs to a cluster.
    pub fn bootstrap_config(&self) -> Option<BootstrapConfig> {
        self.state.lock().own_handshake.bootstrap.clone()
    }

    /// The initial members, in the form of a region's first Raft membership.
    pub fn nodes(bootstrap: &BootstrapConfig) -> BTreeMap<u64, StoreNode> {
        bootstrap
            .members
            .iter()
            .map(|member| {
                (
                    u64::from(member.store_id),
                    StoreNode {
                        store_uuid: member.store_uuid.clone(),
                        address: member.address.clone(),
                    },
                )
            })
            .collect()
    }

    /// The other stores that this one knows of: members, else configured peers.
    pub fn others(&self) -> Vec<StoreId> {
        let state = self.state.lock();
        let ids: BTreeSet<u32> = match &state.own_handshake.bootstrap {
            Some(_) => state.own_handshake.members().iter().map(|member| member.store_id).collect(),
            None => state.own_handshake.peers.clone(),
        };
        ids.into_iter()
            .filter_map(|id| StoreId::new(u64::from(id)))
            .filter(|store| *store != self.me)
            .collect()
    }

    /// Records that the promise is persisted. Handshakes announce it from now on.
    pub fn promised(&self, to: Member) {
        self.state.lock().own_handshake.promised = Some(to);
        self.changed.notify_one();
    }

    /// Records that the bootstrap config is persisted. This store belongs to the cluster from now on.
    pub fn joined(&self, bootstrap: BootstrapConfig, roster: Option<Roster>) {
        self.state.lock().set_bootstrap_config(bootstrap, roster);
        self.changed.notify_one();
    }

    /// Makes a store without a cluster join one instead of bootstrapping. `why` describes what it is waiting for.
    pub fn wait_to_join(&self, why: String) {
        let mut state = self.state.lock();
        state.joining = Some(why);
        // So that no bootstrap coordinator counts it.
        (state.own_handshake.peers, state.own_handshake.promised) = (BTreeSet::new(), None);
    }

    /// The revision of this store's roster.
    pub fn roster_revision(&self) -> u64 {
        self.state.lock().own_handshake.revision()
    }

    /// This store's roster, if it is newer than `revision`.
    pub fn roster_after(&self, revision: u64) -> Option<Roster> {
        let state = self.state.lock();
        let roster = state.own_handshake.roster.as_ref();
        roster.filter(|roster| roster.revision > revision).cloned()
    }

    /// Adopts a roster of this cluster, if it is newer.
    pub fn adopt_roster(&self, roster: Roster) {
        self.adopt_roster_locked(&mut self.state.lock(), roster);
    }

    /// As [`Cluster::adopt_roster`], for a roster from the local store table, whose revision grows with every metadata change.
    pub fn adopt_roster_if_changed(&self, roster: Roster) {
        let mut state = self.state.lock();
        let removed = state.own_handshake.roster.as_ref().map_or(&[][..], |known| &known.removed);
        if roster.members != state.own_handshake.members() || roster.removed != removed {
            self.adopt_roster_locked(&mut state, roster);
        }
    }

    fn adopt_roster_locked(&self, state: &mut State, roster: Roster) {
        if roster.revision > state.own_handshake.revision() {
            (self.persist)(MembershipUpdate::Roster(roster.clone()));
            state.set_roster(roster);
            self.ended.notify_one();
        }
    }

    /// The members that have reported a new address to this store. The roster lacks it until there is a quorum.
    pub fn moved(&self) -> Vec<Member> {
        let state = self.state.lock();
        state.addresses.moved(state.own_handshake.members())
    }

    /// Records another member's [`Cluster::moved`].
    pub fn record_moved(&self, moved: Vec<Member>) {
        let addresses = &mut self.state.lock().addresses;
        moved.into_iter().for_each(|it| addresses.record_reported(it));
    }

    /// Whether a data directory with this history lacks a start of its store that this one has seen.
    pub(crate) fn is_older_copy(&self, store: u32, history: &IncarnationHistory) -> bool {
        self.state
            .lock()
            .seen
            .get(&store)
            .is_some_and(|seen| !incarnations::continues(history, *seen))
    }

    /// Why a store's requests are rejected, if it was removed.
    pub fn removal(&self, store: StoreId) -> Option<Error> {
        let state = self.state.lock();
        roster::removal(state.own_handshake.roster.as_ref()?, u32::from(store.get()))
    }

    /// Whether this store was drained and removed while it ran, as opposed to started after its removal.
    pub fn has_left(&self) -> bool {
        self.is_drained() && self.state.lock().admitted
    }

    /// Whether this store was drained and removed, in this run or an earlier one.
    pub fn is_drained(&self) -> bool {
        let state = self.state.lock();
        let mut removed = state.own_handshake.roster.iter().flat_map(|roster| &roster.removed);
        removed.any(|it| it.drained && it.store_id == u32::from(self.me.get()))
    }

    /// Returns the next action during startup.
    ///
    /// # Errors
    /// A member of a cluster reports that this store does not belong to it.
    pub fn next_step(&self) -> Result<Step, Error> {
        self.state.lock().next_step()
    }

    /// Resolves when the result of [`Cluster::next_step`] may have changed since the last call. Supports one waiting
    /// task.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// The reason why this disk must never be used again, if another store has reported one.
    pub fn outdated(&self) -> Option<Error> {
        self.outdated.get().cloned()
    }

    /// Stops this store for good, because its directory has turned out to be outdated.
    pub(crate) fn end_outdated(&self, why: &Error) {
        self.state.lock().stop(why, None);
        self.ended.notify_one();
    }

    /// If this store has stopped because it formed a second cluster, the ids for `--separate-from`, separated by commas.
    pub fn claimed_by(&self) -> Option<String> {
        self.state.lock().claimed_by.clone()
    }

    /// Fails as soon as a handshake stops this store, however long its shutdown takes.
    pub(crate) fn check_serving(&self) -> Result<(), Error> {
        self.outdated.get().map_or(Ok(()), |why| {
            Err(Error::new(Reason::NotReady, why.message.clone()).outcome(Outcome::NotApplied))
        })
    }

    /// Resolves once [`Cluster::outdated`] has a reason. Supports one waiting task.
    pub async fn ended(&self) -> Error {
        loop {
            if let Some(error) = self.outdated() {
                return error;
            }
            self.ended.notified().await;
        }
    }

    /// Processes a handshake, and returns whether requests may be exchanged.
    fn process_handshake(&self, them: &HandshakeInfo, end: End) -> Result<bool, Error> {
        let mut state = self.state.lock();
        let me = state.handshake_for(them.member.store_id);
        let verdict = state.foreign.review(validate(&me, them, end), &me, them, end);
        if let (Verdict::Member, Some(start)) = (&verdict, incarnations::latest(&them.incarnations))
            && me.seen.is_none_or(|seen| seen.count < start.count)
        {
            // Queue the write under the lock, so that incarnations are persisted in order. Queue it before serving the
            // other store, so that the resulting writes follow it.
            state.seen.insert(them.member.store_id, start);
            (self.persist)(MembershipUpdate::Start(them.member.store_id, start));
        }
        let is_same_cluster = me.bootstrap.is_some() && me.cluster_id() == them.cluster_id();
        // Copies that ran apart from this cluster have a roster of their own.
        let is_trusted = is_same_cluster
            && (them.has_removed(me.member.store_id)
                || handshake::check_incarnations(&me, them, end).is_none());
        if let Some(roster) = them.roster.clone().filter(|_| is_trusted) {
            self.adopt_roster_locked(&mut state, roster);
        }
        let (answer, changed) = state.apply_verdict(&them.member, verdict, end);
        drop(state);
        if changed {
            self.changed.notify_one();
            self.ended.notify_one();
        }
        answer
    }

    /// Stops this store, and has its directory marked.
    fn stop(&self, why: Error, claimed_by: Option<String>) -> Error {
        self.state.lock().stop(&why, claimed_by);
        self.ended.notify_one();
        why
    }

    /// Stops this store if it must yield to the recovery that `them` belongs to.
    fn yield_to_rival(&self, them: &HandshakeInfo) {
        let me = self.handshake_for(0);
        let state = self.state.lock();
        let found = state.foreign.yields_to(&me, them, state.is_starting);
        drop(state);
        if let Some((why, claimed_by)) = found {
            self.stop(why, Some(claimed_by));
        }
    }

    fn handshake_for(&self, other: u32) -> HandshakeInfo {
        self.state.lock().handshake_for(other)
    }
}

/// The ids of a `--peer` list, this store's included.
pub(crate) fn first_members(me: StoreId, peers: &BTreeMap<StoreId, String>) -> BTreeSet<u32> {
    peers.keys().chain([&me]).map(|store| u32::from(store.get())).collect()
}

#[cfg(test)]
mod tests;
