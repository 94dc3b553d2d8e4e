//! JSON types for the slow log.

use super::{Digits, StoreError, text_or_base64};
use rdb_proto::slowlog::{self, SlowLogs, StoreSlowLog};
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The slow requests of all stores.
#[derive(Debug, Serialize, ToSchema)]
pub struct SlowRequests {
    /// Newest first.
    requests: Vec<SlowRequest>,
    missing: Vec<StoreError>,
}

/// A request that took at least `slowlog.threshold`.
#[derive(Debug, Serialize, ToSchema)]
pub struct SlowRequest {
    store_id: u32,
    /// Grows by one, from 0 at the store's start.
    id: Digits,
    started_at_ms: Digits,
    duration_us: Digits,
    /// By phase. They add up to the duration.
    phases_us: BTreeMap<String, Digits>,
    /// `grpc`, `http`, `resp` or `local`.
    protocol: String,
    operation: String,
    /// Above 1 for a batch or pipeline, which the other fields describe by its first.
    operations: u32,
    namespace: String,
    /// `OK`, `CANCELLED`, an error reason, or the code of a Redis error.
    result: String,
    client_address: String,
    client_name: String,
    /// The token's name; empty without auth.
    token: String,
    /// Absent if there is none, or the caller may not read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// In place of a key that is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    /// Whether only the first 128 bytes are given.
    #[serde(skip_serializing_if = "Option::is_none")]
    is_key_truncated: Option<bool>,
}

impl From<SlowLogs> for SlowRequests {
    fn from(logs: SlowLogs) -> SlowRequests {
        let (mut all, mut missing) = (Vec::new(), Vec::new());
        for StoreSlowLog { store_id, requests, error } in logs.stores {
            all.extend(requests.into_iter().map(|request| (store_id, request)));
            if !error.is_empty() {
                missing.push(StoreError { store_id, error });
            }
        }
        all.sort_by_key(|(_, request)| Reverse(request.started_at_ms));
        let requests = all.into_iter().map(|(store, request)| SlowRequest::new(store, request));
        SlowRequests { requests: requests.collect(), missing }
    }
}

impl SlowRequest {
    pub fn new(store_id: u32, it: slowlog::SlowRequest) -> SlowRequest {
        let has_key = !it.key.is_empty();
        let (key, key_base64) = if has_key { text_or_base64(&it.key) } else { (None, None) };
        let phases = it.phases.into_iter().map(|phase| (phase.name, phase.duration_us.into()));
        SlowRequest {
            store_id,
            id: it.id.into(),
            started_at_ms: it.started_at_ms.into(),
            duration_us: it.duration_us.into(),
            phases_us: phases.collect(),
            protocol: it.protocol,
            operation: it.operation,
            operations: it.operations,
            namespace: it.namespace,
            result: it.result,
            client_address: it.client_address,
            client_name: it.client_name,
            token: it.token,
            key,
            key_base64,
            is_key_truncated: has_key.then_some(it.is_key_truncated),
        }
    }
}
