//! How replicas count toward readiness and the health of namespaces. One region's outage must not take its stores out of service.
//!
//! A store is unready if it is cut off or behind in all data, if its metadata lags, or if a replica is corrupt or held back by a full disk.
//! After a start it also waits for its replicas to catch up and to vote, so that an operator does not stop the next voter too early.

use super::{Check, Health, Note};
use crate::stores::SILENCE;
use rdb_proto::convert;
use rdb_proto::raft::{MemberState, NamespaceRow};
use rdb_region::meta::MetaState;
use rdb_region::placement::{self, ALL, Role};
use rdb_types::{Mode, RegionId, StoreId};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The number of replicas whose problems are listed. The rest are counted.
const MAX_LISTED: usize = 3;
/// How long a store that has started waits for its replicas to open. One that takes longer is fetching a snapshot.
const OPENING_TIMEOUT: Duration = Duration::from_secs(30);

fn summarize(problems: &[String]) -> Option<String> {
    let listed = problems.iter().take(MAX_LISTED).cloned();
    let further =
        problems.len().checked_sub(MAX_LISTED + 1).map(|it| format!("and {} more", it + 1));
    (!problems.is_empty()).then(|| Vec::from_iter(listed.chain(further)).join("; "))
}

impl Health {
    pub(super) fn replica_checks(&self, tables: &MetaState) -> [Check; 3] {
        let (me, has_caught_up) =
            (self.store.context().me, self.has_caught_up.load(Ordering::Relaxed));
        let (mut corrupt, mut behind, mut cut_off) = (Vec::new(), Vec::new(), Vec::new());
        let mut lagging = Vec::new();
        let (mut has_healthy, is_disk_full) = (false, self.store.context().disk_levels.is_paused());
        let can_forward = tables.plans.keys().any(|id| tables.role(*id, me).is_none());
        for region in self.regions.all() {
            let id = region.id();
            let Some(problem) = region.problem() else {
                // The meta region's quorum shows that the store could forward requests.
                has_healthy =
                    has_healthy || can_forward || tables.namespaces_in(id).any(|row| !row.deleted);
                continue;
            };
            let text = format!("region {id}: {}", problem.text);
            let stays = || tables.role(id, me).is_some_and(|role| role < Role::Leaving);
            if problem.affects_eventual {
                corrupt.push(text);
            } else if !region.has_quorum() {
                cut_off.push(text);
            } else if id == RegionId::META || ((!has_caught_up || is_disk_full) && stays()) {
                behind.push(text);
            } else {
                lagging.push(text);
            }
        }
        if !has_healthy {
            behind.append(&mut lagging);
        }
        if !has_caught_up && self.started.elapsed() < OPENING_TIMEOUT {
            let voting =
                tables.plans.keys().filter(|id| tables.role(**id, me) == Some(Role::Voter));
            let unopened = voting.filter(|id| self.regions.get(**id).is_none());
            behind.extend(unopened.map(|id| format!("region {id}: it is not open yet")));
        }
        if !has_caught_up && tables.voters().contains(&me) {
            let lacks_vote = |id: &RegionId| {
                self.regions.get(*id).zip(tables.plans.get(id)).is_some_and(|(region, plan)| {
                    let voters = region.voters();
                    !voters.contains(&me) && voters.len() < tables.wanted_voters(plan)
                })
            };
            let on_all = tables.plans.iter().filter(|(_, plan)| plan.replicas == ALL);
            let due = on_all.map(|(id, _)| *id).filter(lacks_vote);
            behind.extend(due.map(|id| format!("region {id}: this store does not vote yet")));
        }
        let has_joined =
            tables.stores.get(&me).is_some_and(|it| it.state() != MemberState::Joining);
        if has_healthy
            && has_joined
            && behind.is_empty()
            && self.regions.get(RegionId::META).is_some()
        {
            self.has_caught_up.store(true, Ordering::Relaxed);
        }
        let strong = |name, problem| Check { eventual: false, ..Check::new(name, problem) };
        [
            Check::new("data", summarize(&corrupt)),
            strong("caught up", summarize(&behind)),
            strong("quorum", summarize(&cut_off).filter(|_| !has_healthy)),
        ]
    }

    /// Warns about the replicas with problems, whether or not they make the store unready.
    pub(super) fn replica_note(&self) -> Note {
        let regions = self.regions.all();
        let problems = regions
            .iter()
            .filter_map(|it| Some(format!("region {}: {}", it.id(), it.problem()?.text)));
        let text = summarize(&Vec::from_iter(problems));
        Note { name: "replicas", text: text.map_or(Ok(format!("{} open", regions.len())), Err) }
    }

    /// Whether this store has or reaches enough replicas to serve a namespace. Other stores are checked by their last contact.
    pub(in crate::api) fn reaches_region(&self, tables: &MetaState, row: &NamespaceRow) -> bool {
        let is_eventual = convert::mode(row.mode) == Some(Mode::Eventual);
        let context = self.store.context();
        let responds =
            |store: &StoreId| context.contacts.age(*store).is_some_and(|age| age < SILENCE);
        tables.regions_of(row).into_iter().all(|id| {
            let stays = tables.role(id, context.me).is_some_and(|role| role < Role::Leaving);
            match self.regions.get(id).filter(|_| stays) {
                Some(region) => is_eventual || region.has_quorum(),
                None if is_eventual => tables.holders(id).iter().any(responds),
                None => {
                    let voters = tables.plans.get(&id).map(placement::voters).unwrap_or_default();
                    voters.iter().filter(|store| responds(store)).count() * 2 > voters.len()
                }
            }
        })
    }
}
