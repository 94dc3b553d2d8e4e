//! One client's view of the registers and write-once keys. It records the client's calls in the [`Ledger`].
//!
//! Every written value is a unique number. A version therefore identifies one value, and a version mismatch means
//! that the register held a different value.

use super::ledger::Ledger;
use super::requests::value_of;
use bytes::Bytes;
use rdb_check::{Op, Outcome, Token};
use rdb_proto::kv;
use std::collections::BTreeMap;

/// The namespace of registers.
pub(crate) const REGISTER_NAMESPACE: &str = "registers";
/// The namespace of write-once keys.
pub(crate) const PUTS_NAMESPACE: &str = "puts";

/// The response to a write, or else its outcome: unknown or not applied.
pub(crate) type WriteResult<T> = Result<T, Outcome>;

/// The state of one client.
pub(crate) struct Registers {
    pub(crate) ledger: Ledger,
    /// The session token of the latest response.
    pub(crate) session: Bytes,
    /// The last known version and value of each register.
    known: BTreeMap<u64, (u64, Option<u64>)>,
}

/// A call on a register that is in flight. Dropping it leaves the outcome unknown.
pub(crate) struct Pending {
    token: Token,
    register: u64,
    began_ms: u64,
}

impl Registers {
    pub(crate) fn new(ledger: Ledger) -> Registers {
        Registers { ledger, session: Bytes::new(), known: BTreeMap::new() }
    }

    /// The version and value that a compare-and-swap should expect.
    pub(crate) fn expected(&self, register: u64) -> (u64, Option<u64>) {
        self.known.get(&register).copied().unwrap_or((0, None))
    }

    /// Records the start of a call.
    pub(crate) fn begin(&self, client: u64, register: u64, op: Op) -> Pending {
        let token = self.ledger.recorder.invoke(client, register, op);
        Pending { token, register, began_ms: self.ledger.trace.now_ms() }
    }

    /// Records the response to a linearizable read, or the reason that it failed.
    pub(crate) fn end_read(&mut self, call: Pending, result: Result<kv::GetResponse, String>) {
        match result {
            Ok(response) => {
                let value = value_of(&response);
                self.ledger.recorder.complete(call.token, Outcome::Read(value));
                self.known.insert(call.register, (response.version, value));
                self.check_freshness(call.began_ms, response);
            }
            // A namespace that does not exist yet reads as empty.
            Err(reason) if reason == "NAMESPACE_NOT_FOUND" => {
                self.ledger.recorder.complete(call.token, Outcome::Read(None));
            }
            Err(_) => {}
        }
    }

    /// Checks the response to any read against its staleness bound and the session.
    pub(crate) fn check_freshness(&mut self, began_ms: u64, response: kv::GetResponse) {
        self.ledger.answered(response.receipt.as_ref(), began_ms, &self.session);
        self.update_session(response.receipt.as_ref());
    }

    pub(crate) fn end_write(
        &mut self,
        call: Pending,
        value: u64,
        result: &WriteResult<kv::PutResponse>,
    ) {
        self.ledger.recorder.complete(call.token, outcome(result));
        if let Ok(response) = result {
            self.known.insert(call.register, (response.version, Some(value)));
            self.acknowledged(response.receipt.as_ref());
        }
    }

    pub(crate) fn end_swap(
        &mut self,
        call: Pending,
        value: u64,
        result: &WriteResult<kv::CompareAndSwapResponse>,
    ) {
        let lost = result.as_ref().is_ok_and(|response| !response.success);
        self.ledger
            .recorder
            .complete(call.token, if lost { Outcome::CasLost } else { outcome(result) });
        let Ok(response) = result else { return };
        if lost {
            self.known.remove(&call.register);
            self.update_session(response.receipt.as_ref());
        } else {
            self.known.insert(call.register, (response.new_version, Some(value)));
            self.acknowledged(response.receipt.as_ref());
        }
    }

    pub(crate) fn end_delete(&mut self, call: Pending, result: &WriteResult<kv::DeleteResponse>) {
        self.ledger.recorder.complete(call.token, outcome(result));
        if let Ok(response) = result {
            self.known.insert(call.register, (0, None));
            self.acknowledged(response.receipt.as_ref());
        }
    }

    /// Records the result of a put to a write-once key.
    pub(crate) fn end_put_once(&mut self, key: u64, result: &WriteResult<kv::PutResponse>) {
        self.ledger.put_once(key, &outcome(result));
        if let Ok(response) = result {
            self.acknowledged(response.receipt.as_ref());
        }
    }

    fn acknowledged(&mut self, receipt: Option<&kv::Receipt>) {
        self.ledger.acknowledged(receipt);
        self.update_session(receipt);
    }

    fn update_session(&mut self, receipt: Option<&kv::Receipt>) {
        if let Some(receipt) = receipt {
            self.session = receipt.session.clone();
        }
    }
}

fn outcome<T>(result: &WriteResult<T>) -> Outcome {
    result.as_ref().map_or_else(Clone::clone, |_| Outcome::Done)
}

/// The part of a put's response that a repeat must reproduce.
pub(crate) fn put_summary(response: &kv::PutResponse) -> String {
    format!("version {}", response.version)
}

/// The part of a compare-and-swap's response that a repeat must reproduce.
pub(crate) fn swap_summary(response: &kv::CompareAndSwapResponse) -> String {
    format!("{} {}", response.success, response.new_version)
}
