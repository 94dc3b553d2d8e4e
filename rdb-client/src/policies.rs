//! The settings of a new namespace, and changes to the policies of an existing one.

use crate::options::builders;
use rdb_proto::{convert, kv, raft};
use rdb_types::{Atomics, Durability, Mode, Reads, Sharding};
use std::time::Duration;

/// Options for [`Client::create_namespace`](crate::Client::create_namespace). What is `None` gets the cluster's default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NamespaceOptions {
    /// The consistency mode.
    pub mode: Option<Mode>,
    /// The policies that differ from their defaults.
    pub policies: Option<PolicyChange>,
    /// The number of replicas, or 0 for one on every store.
    pub replicas: Option<u32>,
    /// How the keys are divided among regions. By default, they are not.
    pub sharding: Option<Sharding>,
}

builders!(NamespaceOptions {
    with_mode(mode: into [Option<Mode>]),
    with_policies(policies: into [Option<PolicyChange>]),
    with_replicas(replicas: into [Option<u32>]),
    with_sharding(sharding: into [Option<Sharding>]),
});

impl NamespaceOptions {
    /// The default options with this mode.
    pub fn new(mode: Mode) -> NamespaceOptions {
        NamespaceOptions::default().with_mode(mode)
    }

    pub(crate) fn to_wire(&self, name: &str) -> raft::CreateNamespaceRequest {
        raft::CreateNamespaceRequest {
            name: name.to_owned(),
            mode: self.mode.map_or(kv::Mode::Unspecified as i32, convert::mode_to_wire),
            policies: self.policies.as_ref().map(PolicyChange::to_wire),
            replicas: self.replicas,
            sharded: self.sharding == Some(Sharding::RANGES),
            slot_shards: self.sharding.map_or(0, Sharding::slot_shards),
        }
    }
}

/// Changes to some of a namespace's policies. The default changes nothing. A duration of zero turns its policy off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyChange {
    /// When an eventual write is acknowledged.
    pub durability: Option<Durability>,
    /// The replication lag objective.
    pub max_lag: Option<Duration>,
    /// The time to live of writes that specify none.
    pub ttl: Option<Duration>,
    /// The size limit of the conflict log; 0 for the default.
    pub conflict_log_bytes: Option<u64>,
    /// Whether an eventual namespace runs conditions, increments and transactions.
    pub atomics: Option<Atomics>,
    /// How linearizable reads are confirmed.
    pub reads: Option<Reads>,
    /// How far a Redis read of a strong namespace may be behind after `READONLY`.
    pub max_staleness: Option<Duration>,
    /// A replica of an eventual namespace rejects writes while it holds an older one that no other zone has synced.
    pub max_unreplicated: Option<Duration>,
    /// Whether the namespace refuses a flush, a delete of the whole key range, and its deletion. Protecting an eventual
    /// namespace fails while a store does not respond, although the other stores apply the change.
    pub protect: Option<bool>,
    /// The keyspace notifications, in the letters of Redis's `notify-keyspace-events`.
    pub keyspace_events: Option<String>,
}

builders!(PolicyChange {
    with_durability(durability: into [Option<Durability>]),
    with_max_lag(max_lag: into [Option<Duration>]),
    with_ttl(ttl: into [Option<Duration>]),
    with_conflict_log_bytes(conflict_log_bytes: into [Option<u64>]),
    with_atomics(atomics: into [Option<Atomics>]),
    with_reads(reads: into [Option<Reads>]),
    with_max_staleness(max_staleness: into [Option<Duration>]),
    with_max_unreplicated(max_unreplicated: into [Option<Duration>]),
    with_protect(protect: into [Option<bool>]),
    with_keyspace_events(keyspace_events: into [Option<String>]),
});

impl PolicyChange {
    /// All policies but `keyspace_events`, with the defaults of those that are not set.
    pub(crate) fn to_wire(&self) -> raft::Policies {
        // Rounds up, so that a tiny duration does not turn its policy off.
        let ms =
            |it: Duration| i64::try_from(it.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
        raft::Policies {
            durability: self.durability.unwrap_or_default().as_str().to_owned(),
            max_lag_ms: self.max_lag.map_or(0, ms),
            ttl_ms: self.ttl.map_or(0, ms),
            conflict_log_bytes: self.conflict_log_bytes.unwrap_or(0),
            atomics: self.atomics.map(|it| it.to_string()).unwrap_or_default(),
            reads: self.reads.map(|it| it.to_string()).unwrap_or_default(),
            max_staleness_ms: self.max_staleness.map(ms),
            max_unreplicated_ms: self.max_unreplicated.map(ms),
            protect: self.protect,
        }
    }

    /// The fields of [`PolicyChange::to_wire`] that are set.
    pub(crate) fn names(&self) -> Vec<String> {
        let given = [
            self.durability.and(Some("durability")),
            self.max_lag.and(Some("max_lag_ms")),
            self.ttl.and(Some("ttl_ms")),
            self.conflict_log_bytes.and(Some("conflict_log_bytes")),
            self.atomics.and(Some("atomics")),
            self.reads.and(Some("reads")),
            self.max_staleness.and(Some("max_staleness_ms")),
            self.max_unreplicated.and(Some("max_unreplicated_ms")),
            self.protect.and(Some("protect")),
        ];
        given.into_iter().flatten().map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_can_name_every_policy_and_never_rounds_one_off() {
        let tiny = Duration::from_nanos(1);
        let all = PolicyChange::default()
            .with_durability(Durability::Relaxed)
            .with_max_lag(tiny)
            .with_ttl(tiny)
            .with_conflict_log_bytes(1)
            .with_atomics(Atomics::Local)
            .with_reads(Reads::Lease)
            .with_max_staleness(tiny)
            .with_max_unreplicated(tiny)
            .with_protect(true);
        assert_eq!(all.names(), rdb_proto::policies::selectable());
        assert_eq!(
            rdb_proto::policies::audit_text(Some(&all.to_wire())),
            "durability=relaxed max_lag_ms=1 ttl_ms=1 conflict_log_bytes=1 atomics=local reads=lease max_staleness_ms=1 max_unreplicated_ms=1 protect=on"
        );
        assert_eq!(PolicyChange::default().names(), [""; 0]);
    }
}
