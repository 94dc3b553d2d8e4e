//! JSON types for namespaces and their policies.

use super::regions::Replicas;
use super::{Digits, Mode, Number, Object, mode_name, state_name};
use rdb_proto::{convert, raft};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa::openapi::Schema;
use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Type};

/// When an eventual write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Durability {
    /// After the disk sync.
    Sync,
    /// After the write, before the disk sync.
    Relaxed,
}

/// What an eventual namespace does with conditions, increments and transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Atomics {
    /// They fail with `WRONG_MODE`.
    Reject,
    /// They are atomic on the store that receives them.
    Local,
}

/// How the leader of a strong namespace confirms a linearizable read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Reads {
    /// With a round trip to a quorum.
    Quorum,
    /// From a lease. The stores' clocks must run at the same rate, within 10%.
    Lease,
}

/// Policies to set. An omitted or null policy keeps its value (PATCH) or gets its default (POST,
/// PUT). PUT keeps `atomics`, `reads`, `max_staleness_ms`, `max_unreplicated_ms` and `protect` too.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoliciesChange {
    durability: Option<Durability>,
    /// The replication lag objective in milliseconds; 0 for none.
    #[schema(value_type = Option<u64>, maximum = 2_592_000_000u64)]
    max_lag_ms: Option<Number>,
    /// The TTL of keys written without `ttl_ms`; 0 for no expiry.
    #[schema(value_type = Option<u64>, maximum = 3_162_240_000_000u64)]
    ttl_ms: Option<Number>,
    /// The size limit of the conflict log; 0 for the default.
    #[schema(value_type = Option<u64>, maximum = 1_099_511_627_776u64)]
    conflict_log_bytes: Option<Number>,
    atomics: Option<Atomics>,
    reads: Option<Reads>,
    #[schema(schema_with = max_staleness_schema)]
    max_staleness_ms: Option<Number>,
    #[schema(schema_with = max_unreplicated_schema)]
    max_unreplicated_ms: Option<Number>,
    /// Refuses a flush, a delete of the whole key range, and the deletion of the namespace.
    protect: Option<bool>,
}

fn max_staleness_schema() -> Schema {
    bound_schema(100, "How far a Redis read of a strong namespace may be behind after READONLY")
}

fn max_unreplicated_schema() -> Schema {
    bound_schema(
        1000,
        "The age of an eventual write that no other zone has synced, at which its store rejects writes",
    )
}

fn bound_schema(least_ms: u64, meaning: &str) -> Schema {
    let integer = || ObjectBuilder::new().schema_type(Type::Integer);
    OneOfBuilder::new()
        .description(Some(format!("{meaning}: at least {least_ms}, or 0 for off.")))
        .item(integer().minimum(Some(least_ms)).maximum(Some(2_592_000_000u64)))
        .item(integer().enum_values(Some([0])))
        .item(ObjectBuilder::new().schema_type(Type::Null))
        .into()
}

impl PoliciesChange {
    /// The given policies, with defaults for the others.
    pub fn to_wire(&self) -> raft::Policies {
        let signed = |number: Option<Number>| {
            number.map_or(0, |number| i64::try_from(number.0).unwrap_or(i64::MAX))
        };
        raft::Policies {
            durability: match self.durability {
                None | Some(Durability::Sync) => "sync".to_owned(),
                Some(Durability::Relaxed) => "relaxed".to_owned(),
            },
            max_lag_ms: signed(self.max_lag_ms),
            ttl_ms: signed(self.ttl_ms),
            conflict_log_bytes: self.conflict_log_bytes.map_or(0, |number| number.0),
            atomics: match self.atomics {
                None => String::new(),
                Some(Atomics::Reject) => "reject".to_owned(),
                Some(Atomics::Local) => "local".to_owned(),
            },
            reads: match self.reads {
                None => String::new(),
                Some(Reads::Quorum) => "quorum".to_owned(),
                Some(Reads::Lease) => "lease".to_owned(),
            },
            max_staleness_ms: self.max_staleness_ms.map(|it| signed(Some(it))),
            max_unreplicated_ms: self.max_unreplicated_ms.map(|it| signed(Some(it))),
            protect: self.protect,
        }
    }

    /// The names of the given policies.
    pub fn names(&self) -> Vec<String> {
        let given = [
            self.durability.map(|_| "durability"),
            self.max_lag_ms.map(|_| "max_lag_ms"),
            self.ttl_ms.map(|_| "ttl_ms"),
            self.conflict_log_bytes.map(|_| "conflict_log_bytes"),
            self.atomics.map(|_| "atomics"),
            self.reads.map(|_| "reads"),
            self.max_staleness_ms.map(|_| "max_staleness_ms"),
            self.max_unreplicated_ms.map(|_| "max_unreplicated_ms"),
            self.protect.map(|_| "protect"),
        ];
        given.into_iter().flatten().map(str::to_owned).collect()
    }
}

/// A namespace to create.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewNamespace {
    /// 1 to 64 of `a-z 0-9 _ . -`, starting with a letter.
    #[schema(pattern = "^[a-z][a-z0-9_.-]{0,63}$", max_length = 64)]
    pub name: String,
    /// Defaults to the cluster's default mode.
    pub mode: Option<Mode>,
    #[schema(value_type = Option<PoliciesChange>)]
    pub policies: Option<Object<PoliciesChange>>,
    /// Defaults to the cluster's default for the mode.
    pub replicas: Option<Replicas>,
    /// Lets it split by key range. A transaction must then stay in one key group.
    pub sharded: Option<bool>,
    /// Divides Redis Cluster's slots among this many shards instead, which cannot be changed. A transaction must then stay in one slot.
    #[schema(value_type = Option<u64>, minimum = 2, maximum = 256)]
    slot_shards: Option<Number>,
}

impl NewNamespace {
    /// The number of shards, or 0 if none is given. A given 0 becomes a number that stores reject.
    pub fn slot_shards(&self) -> u32 {
        self.slot_shards.map_or(0, |count| u32::try_from(count.0).unwrap_or(u32::MAX).max(1))
    }
}

/// Changes to a namespace.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NamespaceChange {
    #[schema(value_type = PoliciesChange)]
    pub policies: Object<PoliciesChange>,
}

/// The keyspace notifications that Redis clients can subscribe to.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Notifications {
    /// The letters of `notify-keyspace-events`; empty for none.
    #[schema(pattern = "^[Ag$lshzxeKEtdn]*$", example = "KEA")]
    pub keyspace_events: String,
}

/// Limits to set. 0 removes a limit.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct QuotaChange {
    /// The total size of keys and values.
    #[schema(value_type = Option<u64>)]
    max_bytes: Option<Number>,
    #[schema(value_type = Option<u64>)]
    max_keys: Option<Number>,
    /// Key-value operations per second on each store.
    #[schema(value_type = Option<u64>)]
    max_rate: Option<Number>,
    evict: Option<Eviction>,
}

/// The keys that a namespace removes to stay within `max_bytes` and `max_keys`.
#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Eviction {
    /// Writes are rejected instead.
    None = 0,
    /// The least recently used.
    AllkeysLru = 1,
    /// The least recently used of those with an expiry.
    VolatileLru = 2,
    /// Those that would expire first.
    VolatileTtl = 3,
    /// The least frequently read.
    AllkeysLfu = 4,
    /// The least frequently read of those with an expiry.
    VolatileLfu = 5,
    /// Any.
    AllkeysRandom = 6,
    /// Any that has an expiry.
    VolatileRandom = 7,
}

impl QuotaChange {
    pub fn to_wire(&self, namespace: String) -> raft::SetQuota {
        let policy = self.evict.map(|policy| rdb_proto::EVICTION_POLICIES[policy as usize]);
        raft::SetQuota {
            namespace,
            max_bytes: self.max_bytes.map(|number| number.0),
            max_keys: self.max_keys.map(|number| number.0),
            max_rate: self.max_rate.map(|number| number.0),
            ..policy
                .and_then(|name| raft::SetQuota::default().with_policy(name))
                .unwrap_or_default()
        }
    }
}

/// Limits in force; 0 for none.
#[derive(Debug, Serialize, ToSchema)]
pub struct Quota {
    max_bytes: Digits,
    max_keys: Digits,
    max_rate: Digits,
    #[schema(value_type = Eviction)]
    evict: &'static str,
}

/// Policies in force.
#[derive(Debug, Serialize, ToSchema)]
pub struct Policies {
    /// sync or relaxed
    #[schema(example = "sync")]
    durability: String,
    max_lag_ms: Digits,
    ttl_ms: Digits,
    conflict_log_bytes: Digits,
    /// reject or local
    #[schema(example = "reject")]
    atomics: &'static str,
    /// quorum or lease
    #[schema(example = "quorum")]
    reads: &'static str,
    max_staleness_ms: Digits,
    max_unreplicated_ms: Digits,
    protect: bool,
}

/// A namespace. The counts come from one replica, and `regions` is 0 if none responds.
#[derive(Debug, Serialize, ToSchema)]
pub struct Namespace {
    id: u32,
    name: String,
    #[schema(example = "strong")]
    mode: &'static str,
    /// stable, switching or sealing
    #[schema(example = "stable")]
    state: &'static str,
    policies: Policies,
    quota: Quota,
    keys: Digits,
    bytes: Digits,
    regions: u32,
    /// The regions that no replica reported. `keys`, `bytes` and `regions` leave them out.
    missing_regions: u32,
    replicas: Replicas,
    /// Whether it is sharded, by key range or by slot.
    sharded: bool,
    /// The number of its shards, if it is sharded by slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    slot_shards: Option<u32>,
    /// A restore from a backup began and has not finished, so reads and writes are rejected.
    restoring: bool,
    /// The Redis setting `notify-keyspace-events`, unless it is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    keyspace_events: Option<String>,
}

impl From<raft::Namespace> for Namespace {
    fn from(it: raft::Namespace) -> Namespace {
        let (policies, quota) = (it.policies.unwrap_or_default(), it.quota.unwrap_or_default());
        Namespace {
            id: it.id,
            name: it.name,
            mode: mode_name(it.mode),
            state: state_name(it.state),
            policies: Policies {
                atomics: convert::atomics(Some(&policies)).as_str(),
                reads: convert::reads(Some(&policies)).as_str(),
                max_staleness_ms: policies.max_staleness_ms().into(),
                max_unreplicated_ms: policies.max_unreplicated_ms().into(),
                protect: policies.protect(),
                durability: policies.durability,
                max_lag_ms: policies.max_lag_ms.into(),
                ttl_ms: policies.ttl_ms.into(),
                conflict_log_bytes: policies.conflict_log_bytes.into(),
            },
            quota: Quota {
                max_bytes: quota.max_bytes.into(),
                max_keys: quota.max_keys.into(),
                max_rate: quota.max_rate.into(),
                evict: quota.policy(),
            },
            keys: it.keys.into(),
            bytes: it.bytes.into(),
            regions: it.regions,
            missing_regions: it.missing_regions,
            replicas: Replicas(it.replicas),
            sharded: it.sharded,
            slot_shards: Some(it.slot_shards).filter(|count| *count != 0),
            keyspace_events: Some(it.keyspace_events).filter(|it| !it.is_empty()),
            restoring: it.restoring,
        }
    }
}

/// All namespaces.
#[derive(Debug, Serialize, ToSchema)]
pub struct NamespaceList {
    pub namespaces: Vec<Namespace>,
}
