//! A lock: a key with a time to live that its holder renews.
//!
//! # Invariants
//!
//! - Fencing tokens increase with every acquisition, because they are versions.
//! - Every request needs a strong namespace. Under local atomics, a lock would exclude nobody on another store.
//! - The holder counts its lease from before it sent a request, and gives up at two thirds of it. It therefore reports a
//!   loss before anybody else can acquire the lock, unless it is paused or the stores' clocks jump.

use crate::call::{LONGEST_TIMEOUT, random_fraction};
use crate::client::Client;
use crate::error::{ClientError, Stage};
use crate::options::{ReadOptions, WriteOptions, builders};
use bytes::Bytes;
use futures::future::select_ok;
use rdb_proto::kv::{Compare, TxnOp, TxnRequest};
use rdb_types::Reason;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use uuid::Uuid;

const MIN_TTL: Duration = Duration::from_secs(1);
/// The longest pause between polls of a held lock, and between renewal retries.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A rate limit refills within this time.
const RATE_PAUSE: Duration = Duration::from_secs(1);

/// Options for [`Client::lock`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LockOptions {
    /// How long the lock outlives its last renewal: at least 1 s, and 15 s by default.
    pub ttl: Duration,
    /// How long to wait for another holder, or for the cluster. `None`, the default, waits without limit.
    pub wait: Option<Duration>,
    on_wait: Option<OnWait>,
}

builders!(LockOptions {
    with_ttl(ttl: [Duration]),
    with_wait(wait: into [Option<Duration>]),
});

impl LockOptions {
    /// Calls `report` before each retry: with the error, or with `None` if the lock is held.
    #[must_use]
    pub fn with_progress(
        self,
        report: impl Fn(Option<&ClientError>) + Send + Sync + 'static,
    ) -> LockOptions {
        LockOptions { on_wait: Some(OnWait(Arc::new(report))), ..self }
    }
}

type Report = dyn Fn(Option<&ClientError>) + Send + Sync;

#[derive(Clone)]
struct OnWait(Arc<Report>);

impl fmt::Debug for OnWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnWait")
    }
}

impl Default for LockOptions {
    fn default() -> LockOptions {
        LockOptions { ttl: Duration::from_secs(15), wait: None, on_wait: None }
    }
}

/// A held lock, renewed in the background. Dropping it only stops the renewal; [`Lock::release`] frees it at once.
#[derive(Debug)]
pub struct Lock {
    lease: Lease,
    fencing_token: u64,
    renewal: JoinHandle<()>,
    /// The send time of the last successful request. The channel closes when the renewal ends.
    renewed: watch::Receiver<Instant>,
}

#[derive(Clone, Debug)]
struct Lease {
    client: Client,
    namespace: String,
    key: Bytes,
    owner: Bytes,
    ttl: Duration,
}

impl Client {
    /// Acquires the lock whose key is `name`, in a strong namespace. Returns `None` if it stays held for longer than
    /// [`LockOptions::wait`]. Waiters are not served in order.
    ///
    /// Transient errors are retried for as long as `wait` allows. Without a limit, the first attempt must be able to
    /// connect, so that a wrong endpoint is reported.
    pub async fn lock(
        &self,
        namespace: &str,
        name: impl Into<Bytes>,
        options: LockOptions,
    ) -> Result<Option<Lock>, ClientError> {
        if !(MIN_TTL..=LONGEST_TIMEOUT).contains(&options.ttl) {
            return Err(ClientError::usage(
                "lock",
                "the time to live must be between 1 s and a year",
            ));
        }
        let lease = Lease {
            client: self.clone(),
            namespace: namespace.to_owned(),
            key: name.into(),
            owner: Uuid::new_v4().to_string().into(),
            ttl: options.ttl,
        };
        let (started, mut was_held) = (Instant::now(), false);
        let mut attempt = match lease.acquire(lease.is_free()).await {
            Err(error) if error.reason == Some(Reason::TlsFailed) => return Err(error),
            Err(error) if error.stage == Stage::Connect && options.wait.is_none() => {
                return Err(error);
            }
            attempt => attempt,
        };
        loop {
            let error = match attempt {
                Ok(None) => None,
                Err(error) if is_transient(&error) => Some(error),
                done => return done,
            };
            was_held |= error.is_none();
            if options.wait.is_some_and(|wait| started.elapsed() >= wait) {
                return error.filter(|_| !was_held).map_or(Ok(None), Err);
            }
            if let Some(OnWait(report)) = &options.on_wait {
                report(error.as_ref());
            }
            sleep(POLL_INTERVAL.mul_f64(random_fraction())).await;
            attempt = match error {
                Some(error) if error.is_rate_limited() => {
                    // Waiting leaves the rate quota to the holder's renewals. The retry skips the read, which would use
                    // more of it.
                    sleep(RATE_PAUSE).await;
                    lease.acquire(lease.is_free()).await
                }
                _ => lease.acquire_if_free().await,
            };
        }
    }
}

/// Whether the error can clear without a change to the request, the credentials or the namespace.
fn is_transient(error: &ClientError) -> bool {
    error.is_unavailable()
        || error.is_rate_limited()
        || error.stage == Stage::Broken
        || matches!(
            error.reason,
            Some(Reason::NoSpace | Reason::ClockSkew | Reason::RequestIdExpired)
        )
}

impl Lease {
    fn is_free(&self) -> Compare {
        Compare::exists(self.key.clone(), false)
    }

    fn is_ours(&self) -> Compare {
        Compare::value(self.key.clone(), self.owner.clone())
    }

    /// The time at which a holder must stop, if it sent its last successful request at `renewed`.
    fn held_until(&self, renewed: Instant) -> Instant {
        renewed + self.ttl * 2 / 3
    }

    /// Reads first, so that waiters add nothing to the log.
    async fn acquire_if_free(&self) -> Result<Option<Lock>, ClientError> {
        let holder = self.client.get(&self.namespace, self.key.clone(), ReadOptions::default());
        match holder.await? {
            holder if !holder.found => self.acquire(self.is_free()).await,
            // An earlier attempt was applied, and its response was lost.
            holder if holder.value == self.owner => self.acquire(self.is_ours()).await,
            _ => Ok(None),
        }
    }

    async fn acquire(&self, condition: Compare) -> Result<Option<Lock>, ClientError> {
        let put = TxnOp::put(self.key.clone(), self.owner.clone(), Some(self.ttl));
        let request =
            TxnRequest { only_strong: true, is_lock: true, ..TxnRequest::when([condition], [put]) };
        let mut sent = Instant::now();
        let response = self.client.txn(&self.namespace, request, WriteOptions::default()).await?;
        let mut is_held = response.succeeded;
        // After a slow response, such as during a failover, too little of the lease may be left.
        while is_held && sent.elapsed() > self.ttl / 3 {
            sent = Instant::now();
            is_held = self.renew().await?;
        }
        Ok(is_held.then(|| {
            let (renewals, renewed) = watch::channel(sent);
            let lease = self.clone();
            Lock {
                lease: self.clone(),
                fencing_token: response.version,
                renewal: tokio::spawn(async move { lease.keep_renewed(renewals).await }),
                renewed,
            }
        }))
    }

    /// Runs an operation if the lock is still ours, and returns whether it was.
    async fn if_held(
        &self,
        client: &Client,
        op: TxnOp,
        options: WriteOptions,
    ) -> Result<bool, ClientError> {
        let request = TxnRequest { only_strong: true, ..TxnRequest::when([self.is_ours()], [op]) };
        let response = client.txn(&self.namespace, request, options).await?;
        Ok(response.succeeded)
    }

    /// Renews the lease. A frozen or partitioned store can take longer to fail than the lease lasts, so a slow renewal
    /// is hedged through every endpoint, and the first success counts.
    async fn renew(&self) -> Result<bool, ClientError> {
        let renew_through = async |client: Client| {
            let op = TxnOp::set_expiry(self.key.clone(), Some(self.ttl));
            self.if_held(&client, op, WriteOptions::default()).await
        };
        let mut first = pin!(renew_through(self.client.clone()));
        if let Ok(renewed) = timeout(self.ttl / 6, &mut first).await {
            return renewed;
        }
        if self.client.has_single_endpoint() {
            return first.await;
        }
        let endpoints = 0..self.client.endpoints().len();
        let hedged =
            select_ok(endpoints.map(|at| Box::pin(renew_through(self.client.on_endpoint(at)))));
        tokio::select! {
            renewed = first => renewed,
            Ok((renewed, _)) = hedged => Ok(renewed),
        }
    }

    /// Renews the lease until it is lost.
    async fn keep_renewed(&self, renewed: watch::Sender<Instant>) {
        let mut next = *renewed.borrow() + self.ttl / 6;
        loop {
            let give_up = self.held_until(*renewed.borrow());
            sleep_until(next.min(give_up)).await;
            let sent = Instant::now();
            if sent >= give_up {
                return;
            }
            match timeout_at(give_up, self.renew()).await {
                Ok(Ok(true)) => {
                    renewed.send_replace(sent);
                    next = sent + self.ttl / 6;
                }
                Ok(Err(_)) => {
                    next = Instant::now()
                        + POLL_INTERVAL.min(self.ttl / 20).mul_f64(random_fraction());
                }
                _ => return,
            }
        }
    }
}

impl Lock {
    /// A number that is larger than that of every earlier holder. Send it to the resources that the lock protects, and
    /// have them reject a smaller number than they have seen.
    pub fn fencing_token(&self) -> u64 {
        self.fencing_token
    }

    /// The time at which the lock counts as lost unless it is renewed. A third of the time to live is left then.
    pub fn held_until(&self) -> Instant {
        self.lease.held_until(*self.renewed.borrow())
    }

    /// Waits until [`Lock::held_until`] is later than `time`, and returns it. Returns `None` if the lock is lost first.
    pub async fn renewed_beyond(&self, time: Instant) -> Option<Instant> {
        let mut renewed = self.renewed.clone();
        let is_later = |renewed: &Instant| self.lease.held_until(*renewed) > time;
        renewed.wait_for(is_later).await.ok()?;
        Some(self.held_until())
    }

    /// Resolves when the lock was taken away or could not be renewed. In the second case, a third of the time to live
    /// is left to stop working.
    pub async fn lost(&self) {
        let mut renewed = self.renewed.clone();
        while renewed.changed().await.is_ok() {}
    }

    /// Frees the lock. Returns false if it had been lost. Retries transient errors until the request timeout.
    pub async fn release(self) -> Result<bool, ClientError> {
        self.renewal.abort();
        let (lease, started) = (&self.lease, Instant::now());
        let limit = lease.client.options().request_timeout;
        let mut options = WriteOptions::default();
        loop {
            let delete = TxnOp::delete(lease.key.clone());
            let released = lease.if_held(&lease.client, delete, options.clone()).await;
            let pause = POLL_INTERVAL.mul_f64(random_fraction());
            let time_left = limit.saturating_sub(started.elapsed() + pause);
            match released {
                Err(error) if is_transient(&error) && !time_left.is_zero() => {
                    // With a new id, a delete whose response was lost would look like a lost lock.
                    (options.request_id, options.timeout) = (error.request_id, Some(time_left));
                    sleep(pause).await;
                }
                released => return released,
            }
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}
