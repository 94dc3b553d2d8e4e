//! The reads and writes of the final checks, after all faults have healed.

use super::ledger::Ledger;
use super::registers::{PUTS_NAMESPACE, REGISTER_NAMESPACE};
use super::requests::{delete, get, key, number_of, scan, scan_of, value_of};
use crate::client::CALL_TIMEOUT;
use crate::client_network::{CallError, ClientNetwork, Operation};
use rdb_check::{Op, Outcome};
use rdb_proto::kv;
use rdb_types::StoreId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Reads every register that was used, and all write-once keys, from `store`.
///
/// # Errors
/// A read still fails at `give_up`.
pub(crate) async fn read_all(
    client_net: &ClientNetwork,
    ledger: &Ledger,
    store: StoreId,
    give_up: Instant,
) -> Result<(), CallError> {
    let registers: BTreeSet<u64> = ledger.calls().iter().map(|call| call.key).collect();
    for register in registers {
        let message = kv::GetRequest {
            namespace: REGISTER_NAMESPACE.to_owned(),
            key: key(register),
            read: None,
        };
        let process = 1_000 + u64::from(store.get());
        let token = ledger.recorder.invoke(process, register, Op::Read);
        let answer = call_with_retries(client_net, store, give_up, || get(message.clone())).await?;
        let read = Outcome::Read(value_of(&answer));
        ledger.recorder.complete(token, read);
    }
    let pages =
        call_with_retries(client_net, store, give_up, || scan(scan_of(PUTS_NAMESPACE))).await?;
    let entries = pages.iter().flat_map(|page| &page.entries);
    let found = entries.map(|entry| number_of(&entry.value)).collect();
    ledger.check_puts(&found);
    Ok(())
}

/// Retries a call until it succeeds or `give_up` has passed.
pub(crate) async fn call_with_retries<T: Send + 'static>(
    client_net: &ClientNetwork,
    store: StoreId,
    give_up: Instant,
    operation: impl Fn() -> Operation<T>,
) -> Result<T, CallError> {
    loop {
        match client_net.call(store, CALL_TIMEOUT, operation()).await {
            Err(_) if Instant::now() < give_up => sleep(Duration::from_millis(20)).await,
            answer => return answer,
        }
    }
}

pub(crate) fn failed_at(store: StoreId, what: &str) -> impl Fn(CallError) -> String {
    move |error| format!("{what} failed at store {store}: {}: {}", error.reason, error.message)
}

/// Deletes an unused key at each end of a namespace, to see whether `store` accepts writes in all its regions.
///
/// # Errors
/// A delete still fails at `give_up`.
pub(crate) async fn accepts_writes(
    client_net: &ClientNetwork,
    store: StoreId,
    namespace: &str,
    give_up: Instant,
) -> Result<(), CallError> {
    for key in ["a", "z"] {
        let message = kv::DeleteRequest {
            namespace: namespace.to_owned(),
            key: key.into(),
            ..Default::default()
        };
        call_with_retries(client_net, store, give_up, || delete(message.clone())).await?;
    }
    Ok(())
}
