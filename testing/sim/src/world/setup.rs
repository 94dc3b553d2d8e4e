//! Configuration, namespaces and region layout of a simulated cluster.
//!
//! Stores use the default settings, except where those would make an event too rare to test.

use super::RunOptions;
use crate::client::CALL_TIMEOUT;
use crate::workload::collections::{SCRIPT_TIMEOUT, WORK};
use crate::workload::eventual::{RELAXED, SYNCED};
use crate::workload::merging::{self, MERGED};
use crate::workload::registers::{PUTS_NAMESPACE, REGISTER_NAMESPACE};
use crate::workload::switched::SWITCHED;
use rdb_server::config::{ByteSize, Config, NamespaceConfig, SplitKey};
use rdb_types::{Atomics, Durability, Mode, NamespaceId};

/// How namespaces are distributed across data regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// One data region, the default. A switch then shares its replicas with every other namespace.
    OneRegion,
    /// Like `OneRegion`, but half of the switched namespace is in a second region.
    TwoRegions,
    /// Three namespaces are split in two: an eventual one, the strong one that is scanned, and the switched one.
    FourRegions,
}

impl Layout {
    /// Returns the layout for a seed.
    pub fn of(seed: u64) -> Layout {
        [Layout::OneRegion, Layout::TwoRegions, Layout::FourRegions][(seed % 3) as usize]
    }

    /// Returns the layout of a run. Runs with collections favour one region, where the leader runs the jobs.
    pub fn of_run(options: &RunOptions) -> Layout {
        match Layout::of(options.seed) {
            Layout::TwoRegions if options.collections || options.merging => Layout::OneRegion,
            layout => layout,
        }
    }

    /// The number of data regions. A switch covers all of them, including those with no key of its namespace.
    pub fn regions(self) -> u64 {
        self.cut().len() as u64 + 1
    }

    /// The namespaces that a region boundary splits.
    fn cut(self) -> &'static [&'static str] {
        match self {
            Layout::OneRegion => &[],
            Layout::TwoRegions => &[SWITCHED],
            Layout::FourRegions => &[SYNCED, PUTS_NAMESPACE, SWITCHED],
        }
    }
}

/// Configures a store for a run. With strong clients alone there are no other namespaces, and one data region.
pub(super) fn tune(config: &mut Config, options: &RunOptions) {
    // With the lower threshold, a store that is down for a second needs a snapshot. With the higher one it takes much
    // longer.
    config.raft.snapshot_after = if options.seed % 5 < 2 { 40 } else { 300 };
    config.consistency.request_timeout = CALL_TIMEOUT;
    // With small origin logs, a store that is briefly down needs an anti-entropy sync.
    if options.seed.is_multiple_of(4) {
        config.limits.origin_log = ByteSize::from_bytes(2 << 10);
    }
    config.resp.script_timeout = SCRIPT_TIMEOUT;
    let mut declare = |name: &str, mode, durability| {
        let mut namespace =
            NamespaceConfig { mode: Some(mode), durability, ..NamespaceConfig::default() };
        if options.merging && [MERGED, SWITCHED].contains(&name) {
            namespace.atomics = Atomics::Local;
        }
        config.namespaces.insert(name.to_owned(), namespace);
    };
    declare(PUTS_NAMESPACE, Mode::Strong, Durability::Sync);
    declare(REGISTER_NAMESPACE, Mode::Strong, Durability::Sync);
    if options.collections {
        declare(WORK, Mode::Strong, Durability::Sync);
    }
    if options.merging {
        declare(MERGED, Mode::Eventual, merging::durability(options.seed));
    }
    if options.eventual.0 + options.switched.0 == 0 {
        return;
    }
    declare(RELAXED, Mode::Eventual, Durability::Relaxed);
    declare(SYNCED, Mode::Eventual, Durability::Sync);
    declare(SWITCHED, Mode::Strong, Durability::Sync);
    let layout = Layout::of_run(options);
    // Ids are assigned in name order, after that of `default`. Keys begin with `b` or `y`.
    config.cluster.bootstrap_split = (NamespaceId::DEFAULT.0 + 1..)
        .zip(config.namespaces.keys())
        .filter(|(_, name)| layout.cut().contains(&name.as_str()))
        .map(|(namespace_id, _)| SplitKey { namespace_id, key: b"m".to_vec() })
        .collect();
}
