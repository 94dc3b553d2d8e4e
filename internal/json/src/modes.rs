//! JSON types for modes and mode switches.

use super::{Digits, Mode, Number, mode_name, state_name};
use rdb_proto::raft;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The mode of a namespace and any mismatches between stores.
#[derive(Debug, Serialize, ToSchema)]
pub struct NamespaceMode {
    namespace: String,
    #[schema(example = "strong")]
    mode: &'static str,
    /// The target of the switch in progress, otherwise the current mode.
    #[schema(example = "strong")]
    target: &'static str,
    epoch: Digits,
    #[schema(example = "stable")]
    state: &'static str,
    from_default: bool,
    mismatched: bool,
    /// A description of the mismatch.
    mismatch: String,
    /// Why the last switch was aborted or cancelled; empty otherwise.
    given_up: String,
    stores: Vec<StoreMode>,
}

/// A namespace's mode at one store.
#[derive(Debug, Serialize, ToSchema)]
pub struct StoreMode {
    store_id: u32,
    /// `unspecified` if the store's configuration declares no mode.
    declared: &'static str,
    applied: &'static str,
    epoch: Digits,
    reachable: bool,
    /// Unix time; 0 if there is no mismatch.
    mismatched_since_ms: Digits,
}

impl From<raft::NamespaceMode> for NamespaceMode {
    fn from(it: raft::NamespaceMode) -> NamespaceMode {
        NamespaceMode {
            namespace: it.namespace,
            mode: mode_name(it.mode),
            target: mode_name(it.target),
            epoch: it.epoch.into(),
            state: state_name(it.state),
            from_default: it.from_default,
            mismatched: it.mismatched,
            mismatch: it.mismatch,
            given_up: it.given_up,
            stores: it.stores.into_iter().map(StoreMode::from).collect(),
        }
    }
}

impl From<raft::StoreMode> for StoreMode {
    fn from(it: raft::StoreMode) -> StoreMode {
        StoreMode {
            store_id: it.store_id,
            declared: mode_name(it.declared),
            applied: mode_name(it.applied),
            epoch: it.epoch.into(),
            reachable: it.reachable,
            mismatched_since_ms: it.mismatched_since_ms.into(),
        }
    }
}

/// The mode to switch to.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ModeTarget {
    pub mode: Mode,
    /// Stores that a switch to strong does not wait for. Writes that only they hold are
    /// quarantined.
    #[serde(default)]
    #[schema(required = false, value_type = Vec<u32>)]
    pub accept_missing: Vec<Number>,
}

/// The progress of a switch.
#[derive(Debug, Serialize, ToSchema)]
pub struct ModeChange {
    state: &'static str,
    /// The current mode.
    mode: &'static str,
    epoch: Digits,
    /// recorded, draining, sealing, installing, undoing, done, or "nothing to cancel"
    step: String,
    remaining_writes: Digits,
    regions_done: u32,
    regions_total: u32,
    write_pause_us: Digits,
    /// The stores that the switch is waiting for.
    waiting_for: Vec<u32>,
    why: String,
}

impl From<raft::ModeChange> for ModeChange {
    fn from(it: raft::ModeChange) -> ModeChange {
        ModeChange {
            state: state_name(it.state),
            mode: mode_name(it.mode),
            epoch: it.epoch.into(),
            step: match it.nothing_to_cancel {
                true => "nothing to cancel".to_owned(),
                false => it.step,
            },
            remaining_writes: it.remaining_writes.into(),
            regions_done: it.regions_done,
            regions_total: it.regions_total,
            write_pause_us: it.write_pause_us.into(),
            waiting_for: it.waiting_for,
            why: it.why,
        }
    }
}

/// What a switch would do.
#[derive(Debug, Serialize, ToSchema)]
pub struct Plan {
    would_succeed: bool,
    /// The reasons why the switch would fail.
    obstacles: Vec<String>,
    unreachable_stores: Vec<u32>,
    writes_to_exchange: Digits,
    estimated_write_pause_us: Digits,
    conflicts: Digits,
    clock_skew_us: Digits,
    stops_working: Vec<String>,
    starts_working: Vec<String>,
    usage: Option<Usage>,
}

impl From<raft::Plan> for Plan {
    fn from(it: raft::Plan) -> Plan {
        Plan {
            would_succeed: it.would_succeed,
            obstacles: it.obstacles,
            unreachable_stores: it.unreachable_stores,
            writes_to_exchange: it.writes_to_exchange.into(),
            estimated_write_pause_us: it.estimated_write_pause_us.into(),
            conflicts: it.conflicts.into(),
            clock_skew_us: it.clock_skew_us.into(),
            stops_working: it.stops_working,
            starts_working: it.starts_working,
            usage: it.usage.map(Usage::from),
        }
    }
}

/// The recent successful operations that a switch would affect, summed over the stores that answered.
#[derive(Debug, Serialize, ToSchema)]
pub struct Usage {
    /// The most severe first.
    impacts: Vec<Impact>,
    shortest_window_ms: Digits,
    longest_window_ms: Digits,
    /// Stores that served too many namespaces to count everything.
    incomplete_stores: Vec<u32>,
    /// The caller lacks the grant monitor, so only its own token is named.
    tokens_hidden: bool,
    /// The period that the counts cover and what they omit, as text.
    coverage: String,
}

impl From<raft::Usage> for Usage {
    fn from(it: raft::Usage) -> Usage {
        Usage {
            impacts: it.impacts.into_iter().map(Impact::from).collect(),
            shortest_window_ms: it.shortest_window_ms.into(),
            longest_window_ms: it.longest_window_ms.into(),
            incomplete_stores: it.incomplete_stores,
            tokens_hidden: it.tokens_hidden,
            coverage: it.coverage,
        }
    }
}

/// The effect of a switch on one kind of operation.
#[derive(Debug, Serialize, ToSchema)]
pub struct Impact {
    /// For example read, increment or script.
    kind: String,
    /// The kind as text.
    operations: String,
    /// `rejected`, `weakened` or `needs_quorum`.
    effect: String,
    /// The effect as text.
    consequence: String,
    count: Digits,
    /// The part of `count` that has a known and visible token, by name.
    tokens: BTreeMap<String, Digits>,
}

impl From<raft::Impact> for Impact {
    fn from(it: raft::Impact) -> Impact {
        Impact {
            kind: it.kind,
            operations: it.operations,
            effect: it.effect,
            consequence: it.consequence,
            count: it.count.into(),
            tokens: it.tokens.into_iter().map(|(name, count)| (name, count.into())).collect(),
        }
    }
}
