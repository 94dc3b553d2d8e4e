//! Configuration and namespaces of a simulated cluster with placement.

use super::Options;
use super::operator::Operator;
use crate::client::CALL_TIMEOUT;
use crate::workload::registers::{PUTS_NAMESPACE, REGISTER_NAMESPACE};
use rdb_proto::raft::change_placement::{Change, Enable};
use rdb_region::placement::ALL;
use rdb_server::config::{ByteSize, Config};
use rdb_types::{Mode, StoreId};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(super) const ZONES: u16 = 3;
/// A store that is silent for this long loses its votes.
pub(super) const DEAD_AFTER_MS: u64 = 3_000;
/// Log entries between snapshots.
pub(super) const SNAPSHOT_AFTER: u64 = 40;

/// Strong, and idle for long enough to sleep.
pub(super) const QUIET: &str = "quiet";
/// Eventual, and at first on three stores.
pub(super) const FEED: &str = "feed";
/// Strong, with keys that expire.
pub(super) const LEASES: &str = "leases";
/// The namespaces that switch modes.
pub(super) const SWITCHED: [&str; 2] = ["mixed", "flags"];
/// The namespaces of [`super::keys`], each with the operations of one client in ten seconds.
pub(super) const KEYED: [(&str, u32); 7] = [
    ("cart", 50),
    ("likes", 40),
    (FEED, 50),
    ("mixed", 40),
    ("flags", 40),
    (LEASES, 40),
    (QUIET, 2),
];
/// Those of them that are watched.
pub(super) const WATCHED: [&str; 2] = ["cart", "flags"];
/// Those of them that are sharded if the options say so. The last ones become sharded only while they are in use.
pub(super) const SHARDED: [&str; 5] = [FEED, "flags", LEASES, "mixed", "cart"];
const SHARDED_AT_FIRST: usize = 3;
/// The namespaces of [`super::chain`].
pub(super) const CHAIN: [&str; 2] = ["first", "second"];

pub(super) fn zone(store: StoreId) -> u16 {
    store.get() % ZONES
}

pub(super) fn tune(config: &mut Config, options: &Options) {
    config.store.zone = Some(format!("zone-{}", config.store.id % ZONES));
    config.placement.dead_after = Duration::from_millis(DEAD_AFTER_MS);
    config.placement.region_size = ByteSize::from_bytes(2_048 << (options.seed % 3));
    config.raft.snapshot_after = SNAPSHOT_AFTER;
    config.consistency.request_timeout = CALL_TIMEOUT;
    config.consistency.auto_create = false;
    // With small origin logs, a store that is briefly down needs an anti-entropy sync.
    if options.seed.is_multiple_of(7) {
        config.limits.origin_log = ByteSize::from_bytes(2 << 10);
    }
}

/// Enables placement and creates the namespaces. Those that all stores hold share the first data region.
pub(super) async fn create(operator: Operator, options: Options) -> Result<(), String> {
    let give_up = Instant::now() + Duration::from_secs(30 + options.idle / 10);
    let enable = Change::Enable(Enable { default_replicas: 3, voters: Vec::new() });
    while let Err(why) = operator.change(enable.clone()).await {
        retry(give_up, why).await?;
    }
    // The history of the strong workload assumes that its two namespaces have different home regions.
    let (one, other) = if options.seed.is_multiple_of(2) { (ALL, 3) } else { (3, ALL) };
    let earlier = [
        (FEED, Mode::Eventual, 3),
        (CHAIN[1], Mode::Strong, 3),
        (QUIET, Mode::Strong, 3),
        (REGISTER_NAMESPACE, Mode::Strong, one),
        (PUTS_NAMESPACE, Mode::Strong, other),
        (CHAIN[0], Mode::Strong, one),
        (LEASES, Mode::Strong, ALL),
        ("cart", Mode::Eventual, ALL),
        (SWITCHED[0], Mode::Eventual, ALL),
    ];
    let idle = (0..options.idle).map(|number| (format!("idle-{number}"), Mode::Strong, 3));
    // If the idle ones have used up the shared regions, these join the first of the earlier ones.
    let later = [
        (SWITCHED[1], Mode::Strong, 3),
        ("likes", Mode::Eventual, if options.idle > 0 { 3 } else { ALL }),
    ];
    let owned = |(name, mode, replicas): (&str, Mode, u32)| (name.to_owned(), mode, replicas);
    for (name, mode, replicas) in earlier.map(owned).into_iter().chain(idle).chain(later.map(owned))
    {
        while let Err(why) = operator.create(&name, mode, replicas).await {
            retry(give_up, why).await?;
        }
    }
    for name in SHARDED[..SHARDED_AT_FIRST].iter().filter(|_| options.sharded) {
        while let Err(why) = operator.change(Change::MakeSharded((*name).to_owned())).await {
            retry(give_up, why).await?;
        }
    }
    Ok(())
}

async fn retry(give_up: Instant, why: String) -> Result<(), String> {
    sleep(Duration::from_millis(100)).await;
    if Instant::now() < give_up { Ok(()) } else { Err(format!("the setup failed: {why}")) }
}
