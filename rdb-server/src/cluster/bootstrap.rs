//! Builds the bootstrap config of a new cluster from its coordinator's configuration. No I/O.

use crate::config::Config;
use bytes::Bytes;
use rdb_proto::convert;
use rdb_proto::raft::{self, BootstrapConfig, Member, RegionDescriptor};
use rdb_types::{GlobalKey, NamespaceId, Policies, RegionId};
use std::time::Duration;
use uuid::Uuid;

/// Creates a bootstrap config.
pub(crate) fn new_config(
    cluster_id: Uuid,
    members: Vec<Member>,
    config: &Config,
) -> BootstrapConfig {
    BootstrapConfig {
        cluster_id: cluster_id.to_string(),
        members,
        numbered_databases: true,
        regions: first_regions(config),
        namespaces: declared_namespaces(config, true),
        default_mode: convert::mode_to_wire(config.consistency.default_mode),
        ..BootstrapConfig::default()
    }
}

/// The namespaces that a configuration declares. A store of 0.4.0 would drop their notifications and bounds from its rows, so
/// those are left out unless `is_complete`.
pub(crate) fn declared_namespaces(
    config: &Config,
    is_complete: bool,
) -> Vec<raft::DeclaredNamespace> {
    let ms =
        |bound: Option<Duration>| bound.filter(|_| is_complete).map(|it| it.as_millis() as i64);
    let with_mode = config
        .namespaces
        .iter()
        .filter_map(|(name, namespace)| Some((name, namespace, namespace.mode?)));
    with_mode
        .map(|(name, namespace, mode)| raft::DeclaredNamespace {
            name: name.clone(),
            keyspace_events: if is_complete { namespace.keyspace_events.0 } else { 0 },
            mode: convert::mode_to_wire(mode),
            policies: Some(raft::Policies {
                atomics: convert::atomics_to_row(namespace.atomics),
                max_staleness_ms: ms(namespace.max_staleness),
                max_unreplicated_ms: ms(namespace.max_unreplicated),
                ..convert::policies_to_wire(&Policies {
                    durability: namespace.durability,
                    max_lag_ms: namespace.max_lag.map_or(0, |lag| lag.as_millis() as u64),
                    ttl_ms: namespace.ttl.map_or(0, |ttl| ttl.as_millis() as u64),
                    conflict_log_bytes: namespace.conflict_log.as_bytes(),
                })
            }),
        })
        .collect()
}

/// The initial regions: the meta region, and the data regions between the split keys.
fn first_regions(config: &Config) -> Vec<RegionDescriptor> {
    let data_start = GlobalKey::namespace_start(NamespaceId::DEFAULT);
    let mut bounds: Vec<Bytes> = config
        .cluster
        .bootstrap_split
        .iter()
        .map(|split| GlobalKey::new(NamespaceId(split.namespace_id), &split.key).as_bytes().clone())
        .filter(|bound| *bound > data_start)
        .collect();
    bounds.push(data_start.clone());
    bounds.sort();
    bounds.dedup();
    let meta = RegionDescriptor {
        id: RegionId::META.0,
        start: GlobalKey::namespace_start(NamespaceId::META),
        end: data_start,
        generation: 1,
        ..Default::default()
    };
    let ends = bounds.iter().skip(1).cloned().chain([Bytes::new()]);
    let data = bounds.iter().zip(ends).enumerate();
    let data = data.map(|(at, (start, end))| RegionDescriptor {
        id: RegionId::META.0 + 1 + at as u64,
        start: start.clone(),
        end,
        generation: 1,
        ..Default::default()
    });
    std::iter::once(meta).chain(data).collect()
}
