//! Simulated network between clients and stores.
//!
//! It tracks which stores are running, and fails a call if its store crashes or its response is lost. Calls go to
//! the same service that gRPC calls in production. Retries are left to the caller.

use crate::process::Process;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use rdb_runtime::error::Outcome;
use rdb_server::api::{Api, ApiError, ApiResult};
use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// A client operation, invoked with the store's service when the call arrives.
pub type Operation<T> = Box<dyn FnOnce(Arc<Api>) -> BoxFuture<'static, ApiResult<T>> + Send>;

/// The reason that a client call failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallError {
    /// The `ErrorInfo` reason, or a description of the network failure.
    pub reason: String,
    /// The store's error message, or empty if there was no response.
    pub message: String,
    /// A write may have been applied.
    pub maybe_applied: bool,
    /// Whether the store was down or crashed, or its response was lost. The store's deadline does not apply then.
    pub disconnected: bool,
}

/// Delivers client calls to stores. Clones share state.
#[derive(Clone)]
pub struct ClientNetwork(Arc<Shared>);

struct Shared {
    stores: Mutex<Vec<StoreId>>,
    running: Mutex<BTreeMap<StoreId, Process>>,
    rng: Mutex<Xoshiro256PlusPlus>,
}

impl ClientNetwork {
    /// Creates a network with no running stores.
    pub fn new(seed: u64) -> ClientNetwork {
        ClientNetwork(Arc::new(Shared {
            stores: Mutex::default(),
            running: Mutex::default(),
            rng: Mutex::new(Xoshiro256PlusPlus::seed_from_u64(seed)),
        }))
    }

    /// Sets the stores that clients choose from, running or not.
    pub fn set_stores(&self, stores: Vec<StoreId>) {
        *self.0.stores.lock() = stores;
    }

    /// The stores that clients choose from.
    pub fn stores(&self) -> Vec<StoreId> {
        self.0.stores.lock().clone()
    }

    /// Makes a store reachable.
    pub fn open(&self, store: StoreId, process: Process) {
        self.0.running.lock().insert(store, process);
    }

    /// Makes a store unreachable.
    pub fn close(&self, store: StoreId) {
        self.0.running.lock().remove(&store);
    }

    /// The running stores.
    pub fn running(&self) -> Vec<(StoreId, Process)> {
        let running = self.0.running.lock();
        running.iter().map(|(id, p)| (*id, p.clone())).collect()
    }

    /// Calls a store, and waits at most `call_timeout`.
    ///
    /// # Errors
    /// The store is down, returned an error, or did not respond.
    pub async fn call<T: Send + 'static>(
        &self,
        store: StoreId,
        call_timeout: Duration,
        operation: Operation<T>,
    ) -> Result<T, CallError> {
        let deadline = Instant::now() + call_timeout;
        let (request_us, response_us, lost) = {
            let mut rng = self.0.rng.lock();
            (
                rng.random_range(100..2_000),
                rng.random_range(100..2_000),
                rng.random_range(0..1000) < 5,
            )
        };
        sleep(Duration::from_micros(request_us)).await;
        let process = self.0.running.lock().get(&store).cloned();
        let Some(process) = process else {
            return Err(CallError {
                reason: "nobody is there".to_owned(),
                message: String::new(),
                maybe_applied: false,
                disconnected: true,
            });
        };
        let call = process.tasks.spawn(operation(process.api));
        let no_response = |why: &str| CallError {
            reason: why.to_owned(),
            message: String::new(),
            maybe_applied: true,
            disconnected: true,
        };
        match timeout_at(deadline, call).await {
            Err(_) => Err(CallError { disconnected: false, ..no_response("no answer in time") }),
            Ok(Err(_)) => Err(no_response("the store died")),
            Ok(Ok(answer)) => {
                sleep(Duration::from_micros(response_us)).await;
                if lost {
                    return Err(no_response("the answer was lost"));
                }
                answer.map_err(call_error)
            }
        }
    }
}

fn call_error(ApiError { error, .. }: ApiError) -> CallError {
    CallError {
        reason: error.reason.as_str().to_owned(),
        message: error.message,
        maybe_applied: error.outcome != Some(Outcome::NotApplied),
        disconnected: false,
    }
}
