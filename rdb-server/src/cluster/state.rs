//! What a store knows about its cluster, and the step of the bootstrap that follows from it.

use super::addresses::Addresses;
use super::foreign::ForeignClusters;
use super::{End, HandshakeInfo, Verdict, roster};
use rdb_proto::raft::{BootstrapConfig, Member, Roster, Start};
use rdb_runtime::error::Error;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

pub(super) struct State {
    /// This store's handshake data. It contains only persisted state.
    pub(super) own_handshake: HandshakeInfo,
    /// The last incarnation seen of each other store. Each is persisted, or queued ahead of any write that depends on
    /// it.
    pub(super) seen: BTreeMap<u32, Start>,
    pub(super) addresses: Addresses,
    /// This store's previous address, if it may have moved.
    pub(super) moved_from: Option<String>,
    /// Whether it is still looking for its original or for a running rival. Meanwhile it takes part only in probes.
    pub(super) is_starting: bool,
    /// Set if this store joins an existing cluster instead of bootstrapping one: the reason why it has not joined yet.
    pub(super) joining: Option<String>,
    /// Whether another store has accepted this one as a member since startup.
    pub(super) admitted: bool,
    /// Why this store must stop: it was removed, its disk is an older copy, or it formed a second cluster.
    pub(super) outdated: Arc<OnceLock<Error>>,
    /// If it formed a second cluster, the comma-separated ids with which `--separate-from` lets it start again.
    pub(super) claimed_by: Option<String>,
    pub(super) foreign: ForeignClusters,
    /// The coordinator's disk, from its handshake. The promise to it is not persisted yet.
    pub(super) pending_promise: Option<Member>,
    /// A bootstrap config received from another store, not yet persisted here.
    pub(super) offered_bootstrap: Option<(BootstrapConfig, Option<Roster>)>,
    pub(super) fatal: Option<Error>,
    /// Stores without a cluster that agreed with this one when they were last dialled.
    pub(super) agreed: BTreeMap<u32, Member>,
}

/// The next action during startup.
#[derive(Debug)]
pub enum Step {
    /// Dial the other stores.
    Ask {
        /// Stores that have not agreed yet.
        missing: Vec<u32>,
        /// The coordinator: the smallest id in the peer list.
        coordinator: u32,
    },
    /// Persist a promise to this disk of the coordinator.
    Promise(Member),
    /// All stores agree: create the bootstrap config with these members.
    Bootstrap(Vec<Member>),
    /// Ask to be added to the cluster at the `--join` addresses. The text says why that has not succeeded yet.
    Join(String),
    /// Persist this bootstrap config and roster.
    Adopt(BootstrapConfig, Option<Roster>),
    /// This store belongs to a cluster.
    Run(BootstrapConfig),
}

impl State {
    pub(super) fn next_step(&self) -> Result<Step, Error> {
        if let Some(error) = self.outdated.get() {
            return Err(error.clone());
        }
        if let Some(bootstrap) = &self.own_handshake.bootstrap {
            return Ok(Step::Run(bootstrap.clone()));
        }
        if let Some((bootstrap, roster)) = &self.offered_bootstrap {
            return Ok(Step::Adopt(bootstrap.clone(), roster.clone()));
        }
        if let Some(error) = &self.fatal {
            return Err(error.clone());
        }
        if let Some(why) = &self.joining {
            return Ok(Step::Join(why.clone()));
        }
        if let (None, Some(pending_promise)) = (&self.own_handshake.promised, &self.pending_promise)
        {
            return Ok(Step::Promise(pending_promise.clone()));
        }
        let me = self.own_handshake.member.store_id;
        let coordinator = self.own_handshake.coordinator().unwrap_or(me);
        let missing: Vec<u32> = self
            .own_handshake
            .peers
            .iter()
            .copied()
            .filter(|id| *id != me && !self.agreed.contains_key(id))
            .collect();
        if coordinator == me && missing.is_empty() {
            let mut members = self.agreed.clone();
            members.insert(me, self.own_handshake.member.clone());
            return Ok(Step::Bootstrap(members.into_values().collect()));
        }
        Ok(Step::Ask { missing, coordinator })
    }

    pub(super) fn stop(&mut self, why: &Error, claimed_by: Option<String>) {
        if self.outdated.set(why.clone()).is_ok() {
            self.claimed_by = claimed_by;
        }
    }

    pub(super) fn set_roster(&mut self, roster: Roster) {
        // An unchanged entry may be older than the address from that store's last handshake.
        let moved =
            roster.members.iter().filter(|member| !self.own_handshake.members().contains(member));
        for member in moved.collect::<Vec<_>>() {
            self.addresses.record_advertised(member);
        }
        if let Some(error) = roster::removal(&roster, self.own_handshake.member.store_id) {
            self.outdated.get_or_init(|| error);
        }
        self.own_handshake.roster = Some(roster);
    }

    pub(super) fn set_bootstrap_config(
        &mut self,
        bootstrap: BootstrapConfig,
        roster: Option<Roster>,
    ) {
        self.addresses.record_bootstrap_config(&bootstrap);
        self.own_handshake.bootstrap = Some(bootstrap);
        if let Some(roster) = roster {
            self.set_roster(roster);
        }
    }

    /// The handshake data that this store sends to `other`.
    pub(super) fn handshake_for(&self, other: u32) -> HandshakeInfo {
        HandshakeInfo { seen: self.seen.get(&other).copied(), ..self.own_handshake.clone() }
    }

    /// Applies a handshake's verdict. Returns whether requests may be exchanged, and whether the next step may have
    /// changed.
    pub(super) fn apply_verdict(
        &mut self,
        them: &Member,
        verdict: Verdict,
        end: End,
    ) -> (Result<bool, Error>, bool) {
        // Only the store that currently listens at a listed address counts.
        let counted = match end {
            End::Caller => self.agreed.remove(&them.store_id),
            End::Called => None,
        };
        match verdict {
            Verdict::Member => {
                self.admitted = true;
                self.addresses.record_handshake(them);
                (Ok(true), false)
            }
            Verdict::Wait => (Ok(false), false),
            Verdict::Agree => {
                let step_changed = counted.as_ref() != Some(them);
                self.agreed.insert(them.store_id, them.clone());
                (Ok(false), step_changed)
            }
            Verdict::Promise(coordinator) => {
                let step_changed = self.pending_promise.is_none();
                self.pending_promise.get_or_insert(coordinator);
                (Ok(false), step_changed)
            }
            Verdict::Adopt(bootstrap, roster) => {
                let step_changed = self.offered_bootstrap.is_none();
                self.offered_bootstrap.get_or_insert((*bootstrap, roster));
                (Ok(false), step_changed)
            }
            Verdict::NotMember(error) if end == End::Called => {
                tracing::warn!(store = them.store_id, %error, "rejected a store that is not a member");
                (Ok(false), false)
            }
            Verdict::Foreign(_) if end == End::Called => (Ok(false), false),
            Verdict::NotMember(error) | Verdict::Foreign(error) | Verdict::Refuse(error) => {
                (Err(error), false)
            }
            Verdict::SecondCluster(error, first) => {
                self.stop(&error, Some(first));
                (Err(error), true)
            }
            Verdict::Fatal(error) => {
                let step_changed = self.fatal.is_none();
                self.fatal.get_or_insert_with(|| error.clone());
                (Err(error), step_changed)
            }
            Verdict::Outdated(error) => {
                self.outdated.get_or_init(|| error.clone());
                (Err(error), true)
            }
        }
    }
}
