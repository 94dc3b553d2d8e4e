//! Under `max_unreplicated`, a replica accepts no write while it holds an older one that no other zone has synced.
//!
//! The check sees only the batches and syncs of the disks. A store decides on a write after its previous batch, and may be
//! frozen before the write reaches its disk. Ages are therefore measured at that previous batch, and need no tolerance.

use crate::features::{Counts, Feature};
use crate::invariants::Findings;
use crate::operator::Operator;
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::OriginEntry;
use rdb_region::eventual::EventualState;
use rdb_region::layout::eventual::{entry_of, state_of};
use rdb_region::meta::MetaState;
use rdb_storage::{Family, Op, WriteBatch};
use rdb_types::{Epoch, NamespaceId, RegionId, StoreId, VersionVector};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const NAME: &str = "unreplicated writes are bounded";
/// The policy of every namespace in a run with [`Feature::Unreplicated`].
pub(crate) const BOUND: Duration = Duration::from_secs(1);

/// A namespace with the home of its region.
type Scope = (RegionId, NamespaceId);

/// Where a write must be synced. The order is that of strictness.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    OtherStore,
    OtherZone,
}

#[derive(Default)]
struct Replica {
    last_seal: Epoch,
    /// The arrival time of each write that is not causally stable, by origin and sequence number.
    held: BTreeMap<(StoreId, u64), Instant>,
    /// The time of the last batch with a write, if the bound applied then.
    previous: Option<(Instant, Need)>,
    written: VersionVector,
    synced: VersionVector,
}

pub(crate) struct BoundedLoss {
    operator: Operator,
    findings: Findings,
    counts: Counts,
    replicas: BTreeMap<StoreId, BTreeMap<Scope, Replica>>,
}

impl BoundedLoss {
    pub(crate) fn new(operator: Operator, findings: Findings, counts: Counts) -> BoundedLoss {
        BoundedLoss { operator, findings, counts, replicas: BTreeMap::new() }
    }

    /// A crash may have kept any batch, or lost it. A filler names the store's own lost writes.
    pub(crate) fn started(&mut self, store: StoreId) {
        self.synced(store);
        for replica in self.replicas.entry(store).or_default().values_mut() {
            replica.held.retain(|(origin, _), _| *origin == store);
        }
    }

    pub(crate) fn synced(&mut self, store: StoreId) {
        for replica in self.replicas.entry(store).or_default().values_mut() {
            replica.synced.join(&replica.written);
        }
    }

    pub(crate) fn written(&mut self, store: StoreId, batch: &WriteBatch) {
        let mut entries: BTreeMap<Scope, Vec<(StoreId, OriginEntry)>> = BTreeMap::new();
        for op in batch.ops() {
            let Op::Put { family, key, value } = op else { continue };
            if family == Family::OriginLog
                && let (Some((home, id, dot)), Ok(entry)) =
                    (entry_of(key), OriginEntry::decode(value))
            {
                entries.entry((home, id)).or_default().push((dot.origin, entry));
            } else if family == Family::Region
                && let Some((home, id)) = state_of(key)
                && let Ok(state) = EventualState::decode(home, id, Bytes::copy_from_slice(value))
            {
                let replica = self.replica(store, (home, id));
                if std::mem::replace(&mut replica.last_seal, state.last_seal) != state.last_seal {
                    replica.held.clear();
                }
                replica.written.join(&state.vector);
                replica
                    .held
                    .retain(|(origin, number), _| *number > state.causally_stable.get(*origin));
            }
        }
        for (scope, entries) in entries {
            self.append(store, scope, &entries);
        }
    }

    fn replica(&mut self, store: StoreId, scope: Scope) -> &mut Replica {
        self.replicas.entry(store).or_default().entry(scope).or_default()
    }

    fn append(&mut self, store: StoreId, scope: Scope, entries: &[(StoreId, OriginEntry)]) {
        let (now, rule) = (Instant::now(), self.rule(store, scope));
        let replica = self.replica(store, scope);
        let previous =
            std::mem::replace(&mut replica.previous, rule.as_ref().map(|it| (now, it.1)));
        for (origin, entry) in entries {
            match entry.filler_from {
                0 => _ = replica.held.insert((*origin, entry.sequence), now),
                first => replica.held.retain(|(of, number), _| of != origin || *number < first),
            }
        }
        // Expiry and the later steps of a command are exempt, and their entries look like those of any collection.
        let is_clients = |(origin, entry): &(StoreId, OriginEntry)| {
            let is_plain = entry.merge_state.is_empty() && entry.elements.is_empty();
            *origin == store && entry.filler_from == 0 && !entry.is_eviction && is_plain
        };
        if let (Some((tables, need)), Some((at, earlier))) = (rule, previous)
            && entries.iter().any(is_clients)
        {
            self.counts.exercise(Feature::Unreplicated);
            let verdict = self.check(store, scope, &tables, need.min(earlier), at);
            self.findings.check(NAME, verdict);
        }
    }

    /// What the store knows of the cluster, and what that demands of its writes.
    fn rule(&self, store: StoreId, (home, id): Scope) -> Option<(Arc<MetaState>, Need)> {
        let core = self.operator.process(store)?.core;
        let tables = core.namespaces().tables();
        tables.row(id)?.bounds().max_unreplicated?;
        let mut peers = core.manager().data_peers().into_iter();
        let peer = peers
            .find(|it| it.home() == home && it.cell().with(|it| it.namespaces.contains_key(&id)))?;
        let others = peer.quorum().voters().into_iter().filter(|other| *other != store);
        let is_far = others.map(|other| tables.zone(other) != tables.zone(store)).max()?;
        Some((tables, if is_far { Need::OtherZone } else { Need::OtherStore }))
    }

    fn check(
        &self,
        store: StoreId,
        scope: Scope,
        tables: &MetaState,
        need: Need,
        at: Instant,
    ) -> Result<(), String> {
        let mut safe = VersionVector::new();
        for (other, replicas) in self.replicas.iter().filter(|(other, _)| **other != store) {
            if need == Need::OtherStore || tables.zone(*other) != tables.zone(store) {
                replicas.get(&scope).into_iter().for_each(|it| safe.join(&it.synced));
            }
        }
        let held = self.replicas[&store][&scope].held.iter();
        let mut lacking = held.filter(|((origin, number), _)| *number > safe.get(*origin));
        match lacking.find(|(_, arrived)| at - **arrived > BOUND) {
            None => Ok(()),
            Some(((origin, number), arrived)) => Err(format!(
                "store {store} accepted a write in namespace {}, but has held write {number} of store {origin} for {:?} without the sync that it needs ({need:?})",
                scope.1,
                arrived.elapsed()
            )),
        }
    }
}
