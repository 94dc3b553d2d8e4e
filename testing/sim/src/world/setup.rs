//! Configuration and namespaces of a simulated cluster.
//!
//! Stores use the default settings, except where those would make an event too rare to test.

use super::RunOptions;
use crate::client::CALL_TIMEOUT;
use crate::clock::MachineClock;
use crate::features::Feature;
use crate::invariants::bounded_loss;
use crate::network::sockets::address;
use crate::operator::{Done, Operator, eventually};
use crate::store::SimStore;
use crate::workload::bank::BANK;
use crate::workload::bounded;
use crate::workload::caches::CACHE;
use crate::workload::chain::CHAIN;
use crate::workload::commands::namespace::{self as commands, NARROW_SECRET, WORK};
use crate::workload::eventual::{RELAXED, SYNCED};
use crate::workload::feeds::{NOTIFYING, TRACKED};
use crate::workload::fields::FIELDS;
use crate::workload::jobs::SCRIPT_TIMEOUT;
use crate::workload::keys::{CART, FEED, FLAGS, LEASES, MIXED, QUIET};
use crate::workload::listings::LISTED;
use crate::workload::merging::{self, MERGED};
use crate::workload::registers::{PUTS_NAMESPACE, REGISTER_NAMESPACE};
use crate::workload::restores::RESTORED;
use crate::workload::sketches::VISITS;
use crate::workload::switched::SWITCHED;
use crate::workload::waiters::QUEUES;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_proto::raft::Policies;
use rdb_proto::raft::change_placement::{Change, SetReplicas};
use rdb_region::placement::ALL;
use rdb_server::config::{ByteSize, Config, NamespaceConfig};
use rdb_types::Mode::{Eventual, Strong};
use rdb_types::{Atomics, Durability, Mode, StoreId};
use std::time::Duration;
use tokio::time::Instant;

/// A store that is silent for this long loses its votes.
pub(crate) const DEAD_AFTER_MS: u64 = 3_000;
/// Database 0 in a run with slots. A drill creates it.
pub(crate) const DATABASE_0: &str = "owned";
/// Log entries between snapshots, in most runs.
pub(crate) const SNAPSHOT_AFTER: u64 = 40;

/// Each namespace with its first mode, and the features that use it.
const NAMESPACES: [(&str, Mode, &[Feature]); 25] = [
    (REGISTER_NAMESPACE, Strong, &[Feature::Registers]),
    (PUTS_NAMESPACE, Strong, &[Feature::Registers]),
    (BANK, Strong, &[Feature::Bank]),
    (RELAXED, Eventual, &[Feature::Sessions]),
    (SYNCED, Eventual, &[Feature::Sessions]),
    (SWITCHED, Strong, &[Feature::Switched, Feature::Switches]),
    (CART, Eventual, &[Feature::Keys]),
    (FEED, Eventual, &[Feature::Keys]),
    (MIXED, Eventual, &[Feature::Keys]),
    (FLAGS, Strong, &[Feature::Keys]),
    (LEASES, Strong, &[Feature::Keys]),
    (QUIET, Strong, &[Feature::Keys]),
    (WORK[0], Strong, &[Feature::Commands]),
    (WORK[1], Eventual, &[Feature::Commands]),
    (LISTED, Strong, &[Feature::Commands]),
    (MERGED, Eventual, &[Feature::Merging]),
    (QUEUES, Strong, &[Feature::Waiters]),
    (CHAIN[0], Strong, &[Feature::Backups]),
    (CHAIN[1], Strong, &[Feature::Backups]),
    (RESTORED, Strong, &[Feature::Restores]),
    (CACHE, Strong, &[Feature::Caches]),
    (VISITS, Eventual, &[Feature::Sketches]),
    (NOTIFYING, Strong, &[Feature::Feeds]),
    (TRACKED, Eventual, &[Feature::Feeds]),
    (FIELDS, Eventual, &[Feature::Fields]),
];

/// A namespace of a run.
pub(crate) struct Namespace {
    pub(crate) name: &'static str,
    config: NamespaceConfig,
    /// Whether the config files create it. Otherwise the operator does.
    is_declared: bool,
    replicas: u32,
    is_sharded: bool,
    /// Applies unless it is declared.
    slot_shards: u32,
}

pub(crate) fn namespaces(options: &RunOptions) -> Vec<Namespace> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(options.seed ^ 0x5e70);
    let mut slots_rng = Xoshiro256PlusPlus::seed_from_u64(options.seed ^ 0x5107);
    let used = NAMESPACES.into_iter().filter(|(.., users)| users.iter().any(|it| options.has(*it)));
    Vec::from_iter(used.map(|(name, mode, _)| {
        let durability = match name {
            RELAXED => Durability::Relaxed,
            MERGED => merging::durability(options.seed),
            _ => Durability::Sync,
        };
        let mut config =
            NamespaceConfig { mode: Some(mode), durability, ..NamespaceConfig::default() };
        if name == FIELDS || (options.has(Feature::Merging) && [MERGED, SWITCHED].contains(&name)) {
            config.atomics = Atomics::Local;
        }
        config.max_staleness = bounded::max_staleness(options, name);
        if WORK.contains(&name) {
            let drawn = commands::Policies::draw(options.seed, name);
            (config.atomics, config.durability, config.ttl) =
                (drawn.atomics, drawn.durability, drawn.ttl);
        }
        Namespace {
            name,
            config,
            is_declared: !is_placed_at_first(options)
                || (name == SWITCHED && options.has(Feature::Votes)),
            replicas: if [FEED, QUIET, CHAIN[1]].contains(&name) || rng.random_bool(0.6) {
                3
            } else {
                ALL
            },
            is_sharded: rng.random_bool(0.5) && options.has(Feature::Shards),
            slot_shards: [0, 2, 2, 3, 5][slots_rng.random_range(0..5)]
                * u32::from(options.has(Feature::Slots)),
        }
    }))
}

fn is_placed_at_first(options: &RunOptions) -> bool {
    options.has(Feature::Placement) && !options.has(Feature::LatePlacement)
}

/// Creates a store on the host with the same number.
pub(super) fn store(options: &RunOptions, id: u16, began: Instant) -> Option<SimStore> {
    let peers = (1..=options.stores as u16).map(|id| (id, address(id))).collect();
    let seed = options.mixed_seed() ^ u64::from(id).wrapping_mul(0x5702);
    Some(SimStore::new(StoreId::new(id.into())?, seed, MachineClock::new(began), &peers, |it| {
        tune(it, options)
    }))
}

fn tune(config: &mut Config, options: &RunOptions) {
    let seed = options.seed;
    // With the lower threshold, a store that is down for a second needs a snapshot.
    config.raft.snapshot_after =
        if seed % 5 < 2 || options.has(Feature::Placement) { SNAPSHOT_AFTER } else { 300 };
    config.consistency.request_timeout = CALL_TIMEOUT;
    config.consistency.auto_create = false;
    // With small origin logs, a store that is briefly down needs an anti-entropy sync.
    if seed.is_multiple_of(4) {
        config.limits.origin_log = ByteSize::from_bytes(2 << 10);
    }
    config.resp.script_timeout = SCRIPT_TIMEOUT;
    if options.has(Feature::Slots) {
        config.resp.databases.insert(0, DATABASE_0.to_owned());
    }
    config.store.zone =
        options.has(Feature::Zones).then(|| format!("zone-{}", config.store.id % 3));
    config.placement.dead_after = Duration::from_millis(DEAD_AFTER_MS);
    if options.has(Feature::Preferences) {
        config.placement.return_after = Duration::from_secs(2);
    }
    config.placement.region_size = ByteSize::from_bytes(2_048 << (seed % 3));
    let declared = namespaces(options).into_iter().filter(|it| it.is_declared);
    config.namespaces.extend(declared.map(|it| (it.name.to_owned(), it.config)));
}

/// Does the operator's work that precedes the clients.
pub(super) async fn create(operator: &Operator, options: &RunOptions) -> Done {
    // Without `replace_lost`, a store whose volume was lost stays a member.
    let remove_lost = async || {
        let tables = operator.tables();
        tables.cluster.as_ref().ok_or("no store has its metadata")?;
        let Some(lost) = tables.stores.keys().find(|it| operator.process(**it).is_none()) else {
            return Ok(());
        };
        operator.remove(*lost, true).await?;
        Err(format!("store {lost} is still a member"))
    };
    if options.has(Feature::AutoIds) {
        eventually(Duration::from_secs(60), remove_lost).await?;
    }
    if is_placed_at_first(options) {
        enable_placement(operator, options).await?;
    }
    let limit = Duration::from_secs(30);
    for name in WORK.into_iter().filter(|_| options.has(Feature::Commands)) {
        eventually(limit, || commands::Policies::draw(options.seed, name).set(operator, name))
            .await?;
    }
    for namespace in namespaces(options).iter().filter(|_| options.has(Feature::Leases)) {
        eventually(limit, || operator.use_leases(namespace.name)).await?;
    }
    for namespace in namespaces(options).iter().filter(|_| options.has(Feature::Unreplicated)) {
        eventually(limit, || operator.bound_unreplicated(namespace.name, bounded_loss::BOUND))
            .await?;
    }
    if options.has(Feature::Tokens) {
        let grants = WORK.map(|it| [format!("write:{it}/b"), format!("read:{it}")]).concat();
        eventually(limit, || operator.enable_auth(NARROW_SECRET, &grants)).await?;
    }
    Ok(())
}

/// Sets the default number of replicas, and gives each namespace its own.
pub(crate) async fn enable_placement(operator: &Operator, options: &RunOptions) -> Done {
    let limit = Duration::from_secs(30);
    let change = |change: Change| eventually(limit, move || operator.change(change.clone()));
    change(Change::SetDefaultReplicas(3)).await?;
    for name in (0..options.idle).map(|number| format!("idle-{number}")) {
        eventually(limit, || operator.create(&name, Strong, Some(3), None)).await?;
    }
    for Namespace { name, config, is_declared, replicas, is_sharded, slot_shards } in
        namespaces(options)
    {
        if !is_declared {
            let (durability, atomics) = (config.durability.to_string(), config.atomics.to_string());
            let policies = Policies {
                durability,
                atomics,
                max_staleness_ms: config.max_staleness.map(|it| it.as_millis() as i64),
                ttl_ms: config.ttl.map_or(0, |it| it.as_millis() as i64),
                ..rdb_proto::convert::policies_to_wire(&Default::default())
            };
            let mode = config.mode.unwrap_or_default();
            eventually(limit, || {
                operator.create_with_slots(
                    (name, slot_shards),
                    mode,
                    Some(replicas),
                    Some(policies.clone()),
                )
            })
            .await?;
        } else if replicas != ALL {
            change(Change::SetReplicas(SetReplicas { namespace: name.to_owned(), replicas }))
                .await?;
        }
        if is_sharded && (is_declared || slot_shards == 0) {
            change(Change::MakeSharded(name.to_owned())).await?;
        }
    }
    Ok(())
}
