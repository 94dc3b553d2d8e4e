//! The strong workload over gRPC. It exercises the retries, shared streams and discovery of `rdb-client`.
//!
//! Several callers share one client. Results go into a [`Ledger`].
//!
//! Invariant: this module generates request ids and backoff delays, because the client would use the system RNG.

use crate::bugs::Bug;
use crate::client::{self, Profile, Workload};
use crate::network::sockets::Sockets;
use crate::workload::ledger::Ledger;
use crate::workload::registers::{
    PUTS_NAMESPACE, REGISTER_NAMESPACE, Registers, WriteResult, put_summary, swap_summary,
};
use crate::workload::requests::{key, number};
use crate::workload::strong;
use bytes::Bytes;
use rand::RngExt;
use rdb_check::Op;
use rdb_client::{
    Change, Client, ClientError, ClientOptions, PutOptions, ReadOptions, RetryPolicy, ScanOptions,
    WriteOptions,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time limit for one call, including all its attempts.
const TIMEOUT: Duration = Duration::from_secs(5);
const LATER_PAGE: &str = "later page of a scan";

pub(crate) const PROFILE: Profile = Profile {
    name: "caller",
    id_prefix: "caller",
    salt: 0xca11,
    sends_id: |rng| rng.random_bool(0.8),
    ..strong::PROFILE
};

/// A simulated client that calls through a shared `rdb-client`, which chooses the store and retries.
type Caller = client::Client<Client>;

/// Creates a client of these addresses, the preferred one first.
pub(crate) fn connect(addresses: Vec<String>, batch: bool, sockets: Sockets) -> Client {
    let options = ClientOptions::new(addresses)
        .with_request_timeout(TIMEOUT)
        // Jitter uses the system RNG, which would make runs nondeterministic.
        .with_retry(RetryPolicy::default().with_jitter(false))
        .with_batch(batch);
    Client::with_dial(options, Arc::new(sockets), Some(crate::resp::ROOT_SECRET))
        .unwrap_or_else(|error| unreachable!("simulated addresses are valid: {error}"))
}

/// The operations of [`strong::Strong`], made with `rdb-client`.
pub(crate) struct Library {
    registers: Registers,
    bug: Option<Bug>,
}

impl Workload<Client> for Library {
    async fn step(&mut self, caller: &mut Caller) {
        match caller.rng.random_range(0..100) {
            0..30 => self.read(caller).await,
            30..50 => self.write(caller).await,
            50..66 => self.swap(caller).await,
            66..72 => self.delete(caller).await,
            72..84 => self.put_once(caller).await,
            84..97 => self.read_stale(caller).await,
            _ => self.scan(caller).await,
        }
    }
}

impl Library {
    pub(crate) fn new(ledger: Ledger, bug: Option<Bug>) -> Library {
        Library { registers: Registers::new(ledger), bug }
    }

    fn ledger(&self) -> &Ledger {
        &self.registers.ledger
    }

    /// Usually returns a request id. Without one, `rdb-client` must not retry by itself.
    fn request_id(&self, caller: &mut Caller) -> Option<Bytes> {
        let id = caller.new_request_id();
        (self.bug != Some(Bug::RepeatedWithoutId) && (PROFILE.sends_id)(&mut caller.rng))
            .then_some(id)
    }

    /// Awaits a call, checks that it met its deadline, and counts an error in the ledger.
    async fn call<T>(
        &self,
        caller: &Caller,
        what: &str,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let began = Instant::now();
        let result = call.await;
        // A scan whose stream fails gets a new timeout to resume.
        caller.check_deadline(what, began, if what == LATER_PAGE { TIMEOUT * 2 } else { TIMEOUT });
        caller.trace_call(what, result.as_ref().err().map(reason_of).as_deref());
        result.inspect_err(|error| self.ledger().refused(&reason_of(error)))
    }

    /// Sends a write, and retries it once after an unknown outcome if it has a request id. The planted bug retries
    /// without one.
    async fn send_write<T>(
        &self,
        caller: &Caller,
        what: &str,
        id: Option<&Bytes>,
        write: impl AsyncFn(&Client) -> Result<T, ClientError>,
    ) -> WriteResult<T> {
        let may_retry = id.is_some() || self.bug == Some(Bug::RepeatedWithoutId);
        let mut maybe_applied = false;
        for _ in 0..2 {
            match self.call(caller, what, write(&caller.env.net)).await {
                Ok(response) => return Ok(response),
                Err(error) => maybe_applied |= error.outcome != rdb_client::Outcome::NotApplied,
            }
            if !(maybe_applied && may_retry) {
                break;
            }
        }
        Err(self.ledger().failed_write(maybe_applied))
    }

    /// Occasionally repeats an acknowledged write, and checks that the response is the same.
    async fn repeat<T>(
        &self,
        caller: &mut Caller,
        what: &str,
        id: Option<&Bytes>,
        result: WriteResult<T>,
        write: impl AsyncFn(&Client) -> Result<T, ClientError>,
        summary: fn(&T) -> String,
    ) {
        if let (Some(id), Ok(first)) = (id, result)
            && caller.should_repeat(id)
            && let Ok(again) = self.call(caller, what, write(&caller.env.net)).await
        {
            self.ledger().answered_once(id, [summary(&first), summary(&again)]);
        }
    }

    async fn read(&mut self, caller: &mut Caller) {
        let register = caller.pick_key();
        let options = ReadOptions::linearizable().with_session(self.registers.session.clone());
        let pending = self.registers.begin(caller.number, register, Op::Read);
        let get = caller.env.net.get(REGISTER_NAMESPACE, key(register), options);
        let result = self.call(caller, "read", get).await;
        self.registers.end_read(pending, result.map_err(|error| reason_of(&error)));
    }

    async fn read_stale(&mut self, caller: &mut Caller) {
        let (register, began_ms) = (caller.pick_key(), caller.now_ms());
        let options = ReadOptions::stale().with_session(self.registers.session.clone());
        let get = caller.env.net.get(REGISTER_NAMESPACE, key(register), options);
        if let Ok(response) = self.call(caller, "stale read", get).await {
            self.registers.check_freshness(began_ms, response);
        }
    }

    async fn write(&mut self, caller: &mut Caller) {
        let (register, value, id) =
            (caller.pick_key(), self.ledger().value(), self.request_id(caller));
        let put = async |client: &Client| {
            let options = put_options(id.as_ref());
            client.put(REGISTER_NAMESPACE, key(register), number(value), options).await
        };
        let pending = self.registers.begin(caller.number, register, Op::Write(value));
        let result = self.send_write(caller, "write", id.as_ref(), put).await;
        self.registers.end_write(pending, value, &result);
        self.repeat(caller, "write again", id.as_ref(), result, put, put_summary).await;
    }

    async fn swap(&mut self, caller: &mut Caller) {
        let (register, value, id) =
            (caller.pick_key(), self.ledger().value(), self.request_id(caller));
        let (expected, from) = self.registers.expected(register);
        let swap = async |client: &Client| {
            let (change, options) = (Change::Put(number(value)), put_options(id.as_ref()));
            client
                .compare_and_swap(REGISTER_NAMESPACE, key(register), expected, change, options)
                .await
        };
        let pending = self.registers.begin(caller.number, register, Op::Cas { from, to: value });
        let result = self.send_write(caller, "swap", id.as_ref(), swap).await;
        self.registers.end_swap(pending, value, &result);
        self.repeat(caller, "swap again", id.as_ref(), result, swap, swap_summary).await;
    }

    async fn delete(&mut self, caller: &mut Caller) {
        let (register, id) = (caller.pick_key(), self.request_id(caller));
        let delete = async |client: &Client| {
            let options = WriteOptions::default()
                .with_no_request_id(id.is_none())
                .with_request_id(id.clone())
                .with_request_id_is_new(true)
                .with_timeout(None);
            client.delete(REGISTER_NAMESPACE, key(register), options).await
        };
        let pending = self.registers.begin(caller.number, register, Op::Delete);
        let result = self.send_write(caller, "delete", id.as_ref(), delete).await;
        self.registers.end_delete(pending, &result);
    }

    async fn put_once(&mut self, caller: &mut Caller) {
        let (value, id) = (self.ledger().value(), self.request_id(caller));
        let put = async |client: &Client| {
            client.put(PUTS_NAMESPACE, key(value), number(value), put_options(id.as_ref())).await
        };
        let result = self.send_write(caller, "put", id.as_ref(), put).await;
        self.registers.end_put_once(value, &result);
    }

    async fn scan(&self, caller: &mut Caller) {
        let options = ScanOptions::default()
            .with_start(key(caller.rng.random_range(0..10_000)))
            .with_limit(50)
            .with_reverse(caller.rng.random_bool(0.3));
        // Only each page's deadline is checked. The final reads check the contents.
        let mut pages = caller.env.net.scanner(PUTS_NAMESPACE, options);
        let mut what = "scan";
        while let Ok(Some(_)) =
            self.call(caller, what, async { pages.next().await.transpose() }).await
        {
            what = LATER_PAGE;
        }
    }
}

fn put_options(id: Option<&Bytes>) -> PutOptions {
    PutOptions::default()
        .with_no_request_id(id.is_none())
        .with_request_id(id.cloned())
        // This module tracks the outcomes of earlier calls with the same id.
        .with_request_id_is_new(true)
}

/// Returns the error's reason, or its code if it has none.
fn reason_of(error: &ClientError) -> String {
    match error.reason {
        Some(reason) => reason.to_string(),
        None => format!("{:?}", error.code),
    }
}
