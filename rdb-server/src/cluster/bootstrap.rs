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
    let databases = rdb_proto::raft::RedisDatabases {
        mapped: config.resp.databases.clone(),
        undeclared_stores: members.iter().map(|it| it.store_id).collect(),
        ..Default::default()
    };
    BootstrapConfig {
        cluster_id: cluster_id.to_string(),
        members,
        numbered_databases: config.resp.numbered_databases.unwrap_or(true),
        databases: Some(databases),
        wire_version: rdb_proto::WIRE_VERSION,
        regions: first_regions(),
        namespaces: declared_namespaces(config),
        default_mode: convert::mode_to_wire(config.consistency.default_mode),
        ..BootstrapConfig::default()
    }
}

/// The namespaces that a configuration declares.
pub(crate) fn declared_namespaces(config: &Config) -> Vec<raft::DeclaredNamespace> {
    let ms = |bound: Option<Duration>| bound.map(|it| it.as_millis() as i64);
    let with_mode = config
        .namespaces
        .iter()
        .filter_map(|(name, namespace)| Some((name, namespace, namespace.mode?)));
    with_mode
        .map(|(name, namespace, mode)| raft::DeclaredNamespace {
            name: name.clone(),
            keyspace_events: namespace.keyspace_events.0,
            mode: convert::mode_to_wire(mode),
            policies: Some(raft::Policies {
                atomics: convert::atomics_to_row(namespace.atomics),
                max_staleness_ms: ms(namespace.max_staleness),
                max_unreplicated_ms: ms(namespace.max_unreplicated),
                ..convert::policies_to_wire(&Policies {
                    durability: namespace.durability,
                    max_lag_ms: namespace.max_lag.map_or(0, |lag| lag.as_millis() as u64),
                    ttl_ms: namespace.ttl.map_or(0, |ttl| ttl.as_millis() as u64),
                    conflict_log_bytes: namespace.conflict_log.map_or(0, |size| size.as_bytes()),
                })
            }),
        })
        .collect()
}

/// The initial regions: the meta region, and one for all data.
fn first_regions() -> Vec<RegionDescriptor> {
    let [meta, data] = [NamespaceId::META, NamespaceId::DEFAULT].map(GlobalKey::namespace_start);
    let region = |id: RegionId, start, end| RegionDescriptor {
        id: id.0,
        start,
        end,
        generation: 1,
        ..Default::default()
    };
    vec![
        region(RegionId::META, meta, data.clone()),
        region(RegionId::FIRST_DATA, data, Bytes::new()),
    ]
}
