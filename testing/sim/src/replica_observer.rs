//! Read-only observer of each store's replicas and votes. It also counts the moves and splits.

use crate::features::{Counts, Feature};
use crate::invariants::Findings;
use crate::network::{Answer, Envelope, Tap};
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::raft::{Vote, append_reply, peer_request, peer_response};
use rdb_region::meta::MetaState;
use rdb_region::meta::shards::parent_region;
use rdb_region::placement::{Role, members};
use rdb_server::store::StoreCore;
use rdb_storage::{Family, View};
use rdb_types::{RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

const OVERLAP: &str = "a store's replicas never overlap";
const VOTES: &str = "votes outlast replicas";

pub(crate) const MOVES: &str = "moves";
pub(crate) const SPLITS: &str = "splits";
pub(crate) const KEY_SPLITS: &str = "splits by key";
pub(crate) const MERGES: &str = "merges of shards";
pub(crate) const RETURNS: &str = "returns";

#[derive(Default)]
struct Observations {
    /// The highest term in which each store has granted a vote or accepted entries.
    terms: BTreeMap<(StoreId, RegionId), u64>,
    /// Each replica that was ever open, and whether the map has dropped it since.
    opened: BTreeMap<(StoreId, RegionId), bool>,
    leaving: BTreeSet<(StoreId, RegionId)>,
    children: BTreeSet<RegionId>,
}

pub(crate) struct Replicas {
    findings: Findings,
    counts: Counts,
    observations: Mutex<Observations>,
}

pub(crate) fn vote_key(region: RegionId) -> Vec<u8> {
    [&region.0.to_be_bytes()[..], b"vote"].concat()
}

impl Replicas {
    pub(crate) fn new(findings: Findings, counts: Counts) -> Replicas {
        Replicas { findings, counts, observations: Mutex::default() }
    }

    pub(crate) fn observe(&self, core: &StoreCore, disk: &dyn View) {
        let (store, tables) = (core.me(), core.namespaces().tables());
        let (mut observations, mut owners) = (self.observations.lock(), BTreeMap::new());
        for peer in core.manager().peers() {
            let region = peer.id();
            for namespace in peer.cell().with(|it| Vec::from_iter(it.namespaces.keys().copied())) {
                if let Some(other) = owners.insert(namespace, region) {
                    let why = format!(
                        "store {store} holds namespace {namespace} in regions {other} and {region}"
                    );
                    self.findings.report(OVERLAP, why);
                }
            }
            if tables.role(region, store).is_some_and(|role| role < Role::Leaving)
                && observations.opened.insert((store, region), false) == Some(true)
            {
                self.counts.add(RETURNS);
            }
        }
        let own = (store, RegionId(0))..=(store, RegionId(u64::MAX));
        for ((_, region), is_gone) in observations.opened.range_mut(own.clone()) {
            *is_gone |= tables.plans.contains_key(region) && tables.role(*region, store).is_none();
        }
        let terms = observations.terms.range(own);
        for ((_, region), term) in
            terms.filter(|((_, region), _)| tables.plans.contains_key(region))
        {
            let row = disk.get(Family::RaftState, &vote_key(*region)).ok().flatten();
            let stored = row.and_then(|row| Vote::decode(row).ok()).map_or(0, |vote| vote.term);
            if stored < *term {
                let why = format!(
                    "store {store} took part in term {term} of region {region}, but has stored term {stored}"
                );
                self.findings.report(VOTES, why);
            }
        }
    }

    pub(crate) fn observe_map(&self, tables: &MetaState) {
        let Observations { leaving, children, .. } = &mut *self.observations.lock();
        if tables.placement().default_replicas != 0 {
            self.counts.exercise(Feature::Placement);
        }
        for (region, plan) in &tables.plans {
            let replicas = members(plan).filter(|(_, it)| it.role() >= Role::Leaving);
            leaving.extend(replicas.map(|(store, _)| (store, *region)));
            if !plan.merged.is_empty() && children.insert(*region) {
                self.counts.add(MERGES);
            }
            if parent_region(plan).is_some() && !plan.is_splitting && children.insert(*region) {
                self.counts.add(if plan.parent_id == 0 { SPLITS } else { KEY_SPLITS });
            }
        }
        let is_over = |(store, region): &(StoreId, RegionId)| {
            tables.plans.contains_key(region)
                && tables.role(*region, *store).is_none_or(|role| role < Role::Leaving)
        };
        leaving.extract_if(.., is_over).for_each(|_| self.counts.add(MOVES));
    }
}

impl Tap for Replicas {
    fn request(&self, envelope: &mut Envelope) -> Option<Answer> {
        if matches!(&envelope.body, peer_request::Body::Append(it) if it.wants_lease) {
            self.counts.exercise(Feature::Leases);
        }
        None
    }

    fn answer(&self, envelope: &Envelope, answer: &mut Answer) {
        let vote = match (&envelope.body, answer) {
            (peer_request::Body::Vote(request), Ok(peer_response::Body::Vote(reply))) => {
                request.vote.filter(|_| reply.granted)
            }
            (peer_request::Body::Append(request), Ok(peer_response::Body::Append(reply))) => {
                let is_stored = reply.result() == append_reply::Result::Success;
                request.vote.filter(|_| is_stored && !request.entries.is_empty())
            }
            _ => None,
        };
        if let Some(vote) = vote {
            let mut observations = self.observations.lock();
            let term = observations.terms.entry((envelope.to, envelope.region)).or_default();
            *term = vote.term.max(*term);
        }
    }
}
