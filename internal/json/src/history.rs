//! JSON types for the stores' recent activity.

use super::{Digits, StoreError};
use rdb_proto::diagnostics::{Sample, StoreReport};
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The last hour of each store.
#[derive(Debug, Serialize, ToSchema)]
pub struct History {
    /// The Unix time on the store that answered.
    now_ms: Digits,
    stores: Vec<StoreHistory>,
    missing: Vec<StoreError>,
}

/// A store's last hour, or the time since it started.
#[derive(Debug, Serialize, ToSchema)]
pub struct StoreHistory {
    store_id: u32,
    /// Oldest first. The last one ends now.
    samples: Vec<HistorySample>,
}

/// A store's activity during one interval, normally of 10 s.
#[derive(Debug, Serialize, ToSchema)]
pub struct HistorySample {
    /// The Unix time of the interval's end.
    time_ms: Digits,
    duration_ms: Digits,
    reads: Digits,
    writes: Digits,
    errors: Digits,
    /// Requests by the upper bound of their latency. The bounds double from 50. Empty buckets are left out.
    #[schema(value_type = BTreeMap<String, Digits>)]
    latency_us: BTreeMap<u64, Digits>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cpu_time_ms: Option<Digits>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resident_bytes: Option<Digits>,
}

impl History {
    pub fn new(now_ms: u64, reports: Vec<StoreReport>) -> History {
        let (mut stores, mut missing) = (Vec::new(), Vec::new());
        for StoreReport { store_id, error, history, .. } in reports {
            let samples = history.into_iter().map(HistorySample::from).collect();
            match error.is_empty() {
                true => stores.push(StoreHistory { store_id, samples }),
                false => missing.push(StoreError { store_id, error }),
            }
        }
        History { now_ms: now_ms.into(), stores, missing }
    }
}

impl From<Sample> for HistorySample {
    fn from(it: Sample) -> HistorySample {
        let latency = it.latency_us.into_iter().map(|(bound, count)| (bound, count.into()));
        HistorySample {
            time_ms: it.time_ms.into(),
            duration_ms: it.duration_ms.into(),
            reads: it.reads.into(),
            writes: it.writes.into(),
            errors: it.errors.into(),
            latency_us: latency.collect(),
            cpu_time_ms: it.cpu_time_ms.map(Digits::from),
            resident_bytes: it.resident_bytes.map(Digits::from),
        }
    }
}
