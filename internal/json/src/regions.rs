//! JSON types for regions and numbers of replicas.

use super::Digits;
use crate::text_or_base64;
use rdb_proto::placement::{ListRegionsResponse, RegionInfo};
use rdb_proto::raft::Shard;
use rdb_status::json::replicas_json;
use rdb_status::regions::state_name;
use rdb_types::StoreId;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Type};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

/// A number of replicas, or `"all"` for one on every store. That is 0 on the wire.
#[derive(Clone, Copy, Debug)]
pub struct Replicas(pub u32);

impl Serialize for Replicas {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        replicas_json(self.0).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Replicas {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Replicas, D::Error> {
        let (value, most) =
            (serde_json::Value::deserialize(deserializer)?, f64::from(StoreId::MAX));
        match value.as_f64() {
            Some(count) if count.fract() == 0.0 && (1.0..=most).contains(&count) => {
                Ok(Replicas(count as u32))
            }
            None if value == "all" => Ok(Replicas(0)),
            _ => Err(D::Error::custom(format_args!("replicas must be \"all\", or 1 to {most}"))),
        }
    }
}

impl PartialSchema for Replicas {
    fn schema() -> RefOr<Schema> {
        let count = ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1));
        OneOfBuilder::new()
            .description(Some("A number of replicas, or `all` for one on every store."))
            .item(count.maximum(Some(StoreId::MAX)))
            .item(ObjectBuilder::new().schema_type(Type::String).enum_values(Some(["all"])))
            .into()
    }
}

impl ToSchema for Replicas {}

/// The regions, by id.
#[derive(Debug, Serialize, ToSchema)]
pub struct RegionList {
    placement: PlacementSettings,
    regions: Vec<RegionPlacement>,
}

/// The settings of placement.
#[derive(Debug, Serialize, ToSchema)]
pub struct PlacementSettings {
    /// Whether automatic moves are paused.
    paused: bool,
    default_replicas: Replicas,
}

/// A region, its stores and its moves.
#[derive(Debug, Serialize, ToSchema)]
pub struct RegionPlacement {
    id: Digits,
    keys: Digits,
    bytes: Digits,
    /// The reads and writes that its replicas have answered. It falls when one restarts or moves.
    requests: Digits,
    /// A store id; 0 if the region has no leader with a quorum.
    leader: u32,
    /// The stores that hold a replica.
    stores: Vec<u32>,
    voters: Vec<u32>,
    replicas: Replicas,
    namespaces: Vec<String>,
    /// `ok`, `moving`, `splitting`, `under-replicated` or `no quorum`.
    state: &'static str,
    /// Those of `stores` that do not respond, or whose replica is missing or corrupt.
    unavailable: Vec<u32>,
    /// The stores that are to get a replica or a vote.
    adding: Vec<u32>,
    /// The stores that are to give one up.
    removing: Vec<u32>,
    /// What its move or split is waiting for.
    pending: Vec<String>,
    /// The stores that an operator chose, and that balancing leaves alone.
    pinned: Vec<u32>,
    /// Absent unless its namespace is sharded by key range.
    #[serde(skip_serializing_if = "Option::is_none")]
    range: Option<KeyRange>,
    /// Absent unless its namespace is sharded by slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    slots: Option<SlotRange>,
}

/// Redis Cluster's slots from `first` through `last`.
#[derive(Debug, Serialize, ToSchema)]
pub struct SlotRange {
    first: u16,
    last: u16,
}

/// The keys from `start` up to, but not including, `end`. An empty `end` means none. Bytes that are not valid UTF-8 are in
/// `start_base64` and `end_base64` instead.
#[derive(Debug, Serialize, ToSchema)]
pub struct KeyRange {
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_base64: Option<String>,
    /// True in place of a start that the caller may not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    start_hidden: Option<bool>,
    /// The same for the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    end_hidden: Option<bool>,
    /// Its place among the ranges of its namespace in key order, from 0.
    position: u32,
}

impl KeyRange {
    fn new(shard: &Shard, position: u32) -> KeyRange {
        let bound = |key, is_hidden| match is_hidden {
            true => ((None, None), Some(true)),
            false => (text_or_base64(key), None),
        };
        let ((start, start_base64), start_hidden) = bound(&shard.start, shard.is_start_hidden);
        let ((end, end_base64), end_hidden) = bound(&shard.end, shard.is_end_hidden);
        KeyRange { start, start_base64, end, end_base64, start_hidden, end_hidden, position }
    }
}

impl From<ListRegionsResponse> for RegionList {
    fn from(it: ListRegionsResponse) -> RegionList {
        let settings = it.placement.unwrap_or_default();
        RegionList {
            placement: PlacementSettings {
                paused: settings.is_paused,
                default_replicas: Replicas(settings.default_replicas),
            },
            regions: it.regions.into_iter().map(RegionPlacement::from).collect(),
        }
    }
}

impl From<RegionInfo> for RegionPlacement {
    fn from(it: RegionInfo) -> RegionPlacement {
        let slots = it
            .shard
            .as_ref()
            .and_then(Shard::slots)
            .map(|it| SlotRange { first: *it.start(), last: *it.end() });
        RegionPlacement {
            state: state_name(it.state()),
            id: it.id.into(),
            keys: it.keys.into(),
            bytes: it.bytes.into(),
            requests: it.requests.into(),
            leader: it.leader,
            stores: it.stores,
            voters: it.voters,
            replicas: Replicas(it.replicas),
            namespaces: it.namespaces,
            unavailable: it.unavailable,
            adding: it.adding,
            removing: it.removing,
            pending: it.pending,
            pinned: it.pinned,
            range: it
                .shard
                .filter(|_| slots.is_none())
                .map(|shard| KeyRange::new(&shard, it.shard_position)),
            slots,
        }
    }
}
