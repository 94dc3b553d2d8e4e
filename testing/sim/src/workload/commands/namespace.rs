//! A namespace that gets every command: its policies, its switches and its finished rounds.

use super::generator::LIBRARY;
use super::round::Round;
use crate::client::{Client, Workload};
use crate::features::{Counts, Feature};
use crate::operator::{Done, Operator};
use crate::world::RunOptions;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_proto::convert::mode_to_wire;
use rdb_proto::raft::{Eviction, SetQuota};
use rdb_region::meta::shards;
use rdb_types::{Atomics, Durability, Mode, NamespaceId, StoreId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// The namespaces that begin as strong and as eventual.
pub(crate) const WORK: [&str; 2] = ["work", "work-eventual"];
/// The secret of a token that can write a round's group, and only read its far key.
pub(crate) const NARROW_SECRET: &str = "narrow-secret";

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Policies {
    pub(crate) atomics: Atomics,
    pub(crate) durability: Durability,
    pub(crate) ttl: Option<Duration>,
    pub(super) evict: Eviction,
    /// An `EvictionOrder`.
    pub(super) evict_order: i32,
    max_keys: u64,
    max_bytes: u64,
    max_rate: u64,
    notifies: bool,
}

impl Policies {
    pub(crate) fn draw(seed: u64, name: &str) -> Policies {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed ^ ((name.len() as u64) << 40));
        let policies = [Eviction::AllkeysLru, Eviction::VolatileLru, Eviction::VolatileTtl];
        let evict = policies.get(rng.random_range(0..12)).copied().unwrap_or_default();
        let limits = if evict == Eviction::None { 0.1 } else { 0.7 };
        Policies {
            atomics: if rng.random_bool(0.75) { Atomics::Local } else { Atomics::default() },
            durability: if rng.random_bool(0.2) { Durability::Relaxed } else { Durability::Sync },
            ttl: rng.random_bool(0.25).then_some(Duration::from_secs(200_000)),
            evict,
            max_keys: if rng.random_bool(limits) { rng.random_range(20..40) } else { 0 },
            max_bytes: if rng.random_bool(limits) { 40 << 10 } else { 0 },
            max_rate: if rng.random_bool(0.1) { 100 } else { 0 },
            notifies: rng.random_bool(0.3),
            evict_order: if policies[..2].contains(&evict) { rng.random_range(0..3) } else { 0 },
        }
    }

    /// Sets those that a namespace does not get at its creation, and loads its functions.
    pub(crate) async fn set(self, operator: &Operator, name: &'static str) -> Done {
        let Policies { max_keys, max_bytes, max_rate, evict, evict_order, .. } = self;
        let [max_keys, max_bytes, max_rate] = [max_keys, max_bytes, max_rate].map(Some);
        operator
            .set_quota(SetQuota {
                namespace: name.to_owned(),
                max_keys,
                max_bytes,
                max_rate,
                evict: Some(evict.into()),
                evict_order,
            })
            .await?;
        operator.set_keyspace_events(name, if self.notifies { "KEA" } else { "" }).await?;
        operator.load_library(name, LIBRARY).await
    }
}

pub(crate) struct Namespace {
    pub(crate) name: &'static str,
    pub(super) policies: Policies,
    pub(super) options: RunOptions,
    pub(super) counts: Counts,
    operator: Operator,
    /// While every store knows that it is strong, the attempt of the switch that made it so.
    pub(super) strong_since: Cell<Option<u64>>,
    pub(super) started: Cell<usize>,
    pub(crate) rounds: RefCell<Vec<Round>>,
}

impl Namespace {
    pub(crate) fn new(
        name: &'static str,
        options: &RunOptions,
        operator: Operator,
        counts: Counts,
    ) -> Rc<Namespace> {
        Rc::new(Namespace {
            name,
            policies: Policies::draw(options.seed, name),
            options: options.clone(),
            counts,
            operator,
            strong_since: (name == WORK[0]).then_some(0).into(),
            started: Cell::new(0),
            rounds: RefCell::default(),
        })
    }

    pub(super) fn has_slots(&self) -> bool {
        self.operator.tables().namespace(self.name).is_some_and(|it| !it.sharding().can_split())
    }

    /// The stores with a replica of a key.
    pub(super) fn holders(&self, key: &str) -> BTreeSet<StoreId> {
        let tables = self.operator.tables();
        let rows = tables.namespace(self.name).into_iter().flat_map(|root| tables.shards_of(root));
        let regions = rows
            .filter(|it| shards::span(it).contains(&it.sharding().position(&key.to_owned().into())))
            .map(rdb_region::placement::own_region);
        regions.flat_map(|it| tables.holders(it)).collect()
    }

    /// Whether an acknowledged eventual write may be lost or quarantined before it has replicated.
    pub(super) fn may_lose_writes(&self) -> bool {
        self.policies.durability == Durability::Relaxed || self.options.has(Feature::AcceptMissing)
    }

    fn attempt_if_strong_everywhere(&self) -> Option<u64> {
        let attempt = self.operator.tables().namespace(self.name)?.attempt;
        for store in self.operator.net.stores() {
            let core = self.operator.process(store)?.core;
            let tables = core.namespaces().tables();
            let root = tables.namespace(self.name).filter(|it| it.attempt == attempt)?;
            for row in tables.shards_of(root) {
                let mut peers =
                    core.manager().peer(rdb_region::placement::own_region(row)).into_iter();
                let is_applied = peers.all(|it| {
                    it.cell().with(|it| {
                        it.namespaces
                            .get(&NamespaceId(row.id))
                            .is_some_and(|it| it.mode == Mode::Strong)
                    })
                });
                (is_applied
                    && row.mode == mode_to_wire(Mode::Strong)
                    && row.settled_attempt >= row.attempt)
                    .then_some(())?;
            }
        }
        Some(attempt)
    }
}

/// The only client that switches its namespace.
pub(crate) struct Switcher(pub(crate) Rc<Namespace>);

impl Workload for Switcher {
    async fn step(&mut self, client: &mut Client) {
        let Namespace { name, operator, options, strong_since, .. } = &*self.0;
        let missing = options.has(Feature::AcceptMissing).then(|| client.pick_store());
        if strong_since.take().is_some() {
            drop(operator.switch_to(name, Mode::Eventual, None).await);
        } else if operator.switch_to(name, Mode::Strong, missing).await.is_ok() {
            while strong_since.get().is_none() && client.now_ms() < client.env.until_ms {
                client.sleep_ms(50..150).await;
                strong_since.set(self.0.attempt_if_strong_everywhere());
            }
        }
    }
}
