//! Read-only reports of a replica's local state, for status, metrics and other stores.

use super::Peer;
use rdb_proto::{convert, raft};
use rdb_raft::Position;
use rdb_region::checkpoint::Checkpoint;
use rdb_region::members::stores_to_wire;
use rdb_region::state::{Fence, Summary};
use rdb_types::{Mode, NamespaceId, StoreId};
use std::time::Duration;
use tokio::time::Instant;

impl Peer {
    /// This replica's position in its region's log.
    pub fn position(&self) -> Position {
        self.raft.status().position()
    }

    /// Builds this replica's status report.
    pub fn report(&self) -> raft::RegionReport {
        let position = self.position();
        // A shard is alone in its region. This precedes reading its size, because a sweep may end in between.
        let shard = self.cell.with(|it| {
            let (id, state) = it.namespaces.first_key_value()?;
            state.shard.as_ref().map(|_| *id)
        });
        let may_shrink = shard.is_some_and(|id| self.may_shrink(id));
        let strong = convert::mode_to_wire(Mode::Strong);
        let mut namespaces: Vec<raft::NamespaceReport> = self.cell.with(|summary| {
            summary
                .namespaces
                .iter()
                .filter(|(_, state)| state.mode == Mode::Strong)
                .map(|(id, state)| raft::NamespaceReport {
                    namespace_id: id.0,
                    mode: convert::mode_to_wire(state.mode),
                    epoch: state.epoch.0,
                    digest: state.digest.to_bytes().to_vec().into(),
                    keys: state.keys,
                    bytes: state.visible_bytes(),
                    collections: state.collections.unwrap_or(0),
                    checkpoint: summary
                        .checkpoints
                        .get(&(*id, state.epoch))
                        .map(Checkpoint::to_wire),
                    ..Default::default()
                })
                .collect()
        });
        let lags = self.lags();
        for report in &mut namespaces {
            report.lags.clone_from(&lags);
        }
        namespaces.extend(self.eventual.reports());
        self.cell.with(|summary| {
            for report in &mut namespaces {
                let id = NamespaceId(report.namespace_id);
                if let Some(state) = summary.namespaces.get(&id) {
                    // An attempt from a later epoch does not describe the state that was read above.
                    if state.epoch.0 == report.epoch {
                        report.attempt = state.attempt;
                    }
                    report.fences = state.fences.iter().map(Fence::to_wire).collect();
                    report.complete_since = state.complete_since.map(|it| it.0);
                    report.restoring = state.is_restoring();
                    report.is_restored = state.is_restored();
                    report.conflicts += state.quarantined.rows;
                    report.conflicts_dropped += state.quarantined.dropped;
                }
                let pause = summary.pauses.get(&id).copied().unwrap_or_default();
                report.write_pause_us = pause.last.as_micros() as u64;
                report.progress = self.progress.of(id);
                report.fresh_copy_needed = summary.resync_reason.is_some();
            }
        });
        for report in namespaces.iter_mut().filter(|report| report.mode == strong) {
            let id = NamespaceId(report.namespace_id);
            if self.cell.with(|summary| {
                summary.namespaces.get(&id).is_some_and(|state| !state.fences.is_empty())
            }) {
                let eventual_state = self.eventual.state(id);
                report.conflicts += eventual_state.conflicts;
                report.conflicts_dropped += eventual_state.conflicts_dropped;
            }
        }
        for report in &mut namespaces {
            let id = NamespaceId(report.namespace_id);
            report.shard = self.cell.with(|summary| summary.namespaces.get(&id)?.shard.clone());
            // To the readers of a report, a shard is one of its namespace's regions.
            if let Some(shard) = &report.shard {
                (report.namespace_id, report.shard_id) = (shard.root_id, id.0);
                report.closed =
                    self.cell.with(|it| it.namespaces.get(&id)?.closed.as_deref().cloned());
                report.is_ready_to_split = self.cell.staging().is_ready();
                report.may_shrink = may_shrink;
            }
        }
        let members = self.cell.with(Summary::members);
        let waits = self.member_waits.lock().clone().into_iter();
        raft::RegionReport {
            voters: stores_to_wire(&members.voters),
            replicas: stores_to_wire(&members.all),
            member_waits: waits.map(|(store, why)| (u32::from(store.get()), why)).collect(),
            resyncing: self.is_resyncing(),
            unreported_writes: self.has_unreported_writes(),
            region_id: self.id().0,
            home_id: self.descriptor().home_id,
            requests: self.requests.load(std::sync::atomic::Ordering::Relaxed),
            is_asleep: self.is_asleep(),
            is_new: false,
            unmet_preference: self.unmet_preference().unwrap_or_default(),
            leader: position.leader.map_or(0, |leader| u32::from(leader.get())),
            term: position.term,
            applied_index: self.cell.applied_index(),
            commit_index: position.commit_index,
            last_index: position.last_index,
            quorum: self.quorum.available(),
            quorum_age_ms: self.quorum.age().as_millis() as u64,
            behind: match (self.quorum.available(), self.quorum.confirmed()) {
                (_, true) => self.behind().unwrap_or_default(),
                (true, false) => "it has heard of no leader since it started".to_owned(),
                // There is no leader to lag behind.
                (false, false) => String::new(),
            },
            namespaces,
            damage: self.corruption.first().unwrap_or_default(),
            waiting_writes: self.waiting() as u64,
        }
    }

    /// On the leader, the match index of each follower that has reported one.
    pub fn followers(&self) -> Vec<(StoreId, u64)> {
        let followers = self.raft.status().followers().into_iter();
        followers.filter_map(|(store, matched)| Some((store, matched?))).collect()
    }

    /// Samples the commit index.
    pub(super) fn sample_commit_index(&self) {
        let committed = self.position().commit_index;
        let is_leader = self.quorum.is_leader();
        self.commits.lock().record(committed, is_leader, Instant::now());
    }

    /// On the leader, each follower's lag behind the commit index.
    fn lags(&self) -> Vec<raft::ReplicaLag> {
        if !self.quorum.is_leader() {
            return Vec::new();
        }
        self.sample_commit_index();
        let followers = self.raft.status().followers().into_iter();
        let commits = self.commits.lock();
        followers
            .map(|(store, matched)| {
                let (writes, since) = commits.missing(matched);
                let ms = |age: Duration| age.as_millis() as u64;
                raft::ReplicaLag {
                    store_id: u32::from(store.get()),
                    writes,
                    oldest_ms: since.map_or(0, |since| ms(since.elapsed())),
                    contact_age_ms: self.contacts.age(store).map_or(u64::MAX, ms),
                }
            })
            .collect()
    }

    /// Whether removed or replaced elements may still count in a namespace's size.
    pub(crate) fn may_shrink(&self, namespace: NamespaceId) -> bool {
        match self.namespace(namespace) {
            Some((Mode::Strong, _)) => self.has_due_work(namespace),
            _ => self.eventual.state(namespace).unswept_rows > 0,
        }
    }

    /// A namespace's mode and epoch on this replica.
    pub fn namespace(&self, namespace: NamespaceId) -> Option<(rdb_types::Mode, rdb_types::Epoch)> {
        self.cell.with(|summary| {
            summary.namespaces.get(&namespace).map(|state| (state.mode, state.epoch))
        })
    }
}
