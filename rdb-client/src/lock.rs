//! A lock: a key with a time to live that its holder renews.
//!
//! # Invariants
//!
//! - Fencing tokens increase with every acquisition, because they are versions.
//! - The holder counts its lease from before it sent a request, and gives up at two thirds of it. It therefore reports a
//!   loss before anybody else can acquire the lock, unless it is paused or the stores' clocks jump.

use crate::call::{LONGEST_TIMEOUT, draw};
use crate::client::Client;
use crate::error::ClientError;
use crate::options::{ReadOptions, WriteOptions};
use bytes::Bytes;
use rdb_proto::kv::{Compare, TxnOp, TxnRequest};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use uuid::Uuid;

const MIN_TTL: Duration = Duration::from_secs(1);
/// The longest pause between looks at a held lock, and between attempts to renew.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Options for [`Client::lock`].
#[derive(Clone, Debug)]
pub struct LockOptions {
    /// How long the lock outlives its last renewal: at least 1 s, and 15 s by default.
    pub ttl: Duration,
    /// How long to wait for another holder. `None`, the default, waits without limit.
    pub wait: Option<Duration>,
}

impl Default for LockOptions {
    fn default() -> LockOptions {
        LockOptions {
            ttl: Duration::from_secs(15),
            wait: None,
        }
    }
}

/// A held lock, renewed in the background. Dropping it only stops the renewal; [`Lock::release`] frees it at once.
#[derive(Debug)]
pub struct Lock {
    lease: Lease,
    fencing_token: u64,
    renewal: JoinHandle<()>,
    /// Closed when the renewal ends.
    held: watch::Receiver<()>,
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
        let started = Instant::now();
        let mut lock = lease.acquire().await?;
        while lock.is_none() && options.wait.is_none_or(|wait| started.elapsed() < wait) {
            sleep(POLL_INTERVAL.mul_f64(draw())).await;
            lock = match lease.acquire_if_free().await {
                Err(error) if error.is_unavailable() => None,
                acquired => acquired?,
            };
        }
        Ok(lock)
    }
}

impl Lease {
    /// Reads first, so that waiters add nothing to the log.
    async fn acquire_if_free(&self) -> Result<Option<Lock>, ClientError> {
        let holder = self
            .client
            .get(&self.namespace, self.key.clone(), ReadOptions::default());
        match holder.await?.found {
            true => Ok(None),
            false => self.acquire().await,
        }
    }

    async fn acquire(&self) -> Result<Option<Lock>, ClientError> {
        let put = TxnOp::put(self.key.clone(), self.owner.clone(), Some(self.ttl));
        let request = TxnRequest::when([Compare::exists(self.key.clone(), false)], [put]);
        let mut sent = Instant::now();
        let response = self
            .client
            .txn(&self.namespace, request, WriteOptions::default())
            .await?;
        let mut is_held = response.succeeded;
        // After a slow response, such as during a failover, too little of the lease may be left.
        while is_held && sent.elapsed() > self.ttl / 3 {
            sent = Instant::now();
            is_held = self.renew().await?;
        }
        Ok(is_held.then(|| {
            let (is_renewing, held) = watch::channel(());
            let lease = self.clone();
            let renewal = tokio::spawn(async move {
                lease.keep(sent).await;
                drop(is_renewing);
            });
            Lock {
                lease: self.clone(),
                fencing_token: response.version,
                renewal,
                held,
            }
        }))
    }

    /// Runs an operation if the lock is still ours, and returns whether it was.
    async fn if_held(&self, op: TxnOp) -> Result<bool, ClientError> {
        let request =
            TxnRequest::when([Compare::value(self.key.clone(), self.owner.clone())], [op]);
        Ok(self
            .client
            .txn(&self.namespace, request, WriteOptions::default())
            .await?
            .succeeded)
    }

    async fn renew(&self) -> Result<bool, ClientError> {
        self.if_held(TxnOp::set_expiry(self.key.clone(), Some(self.ttl)))
            .await
    }

    /// Renews the lease until it is lost.
    async fn keep(&self, mut renewed: Instant) {
        let mut next = renewed + self.ttl / 6;
        loop {
            let give_up = renewed + self.ttl * 2 / 3;
            sleep_until(next.min(give_up)).await;
            let sent = Instant::now();
            match timeout_at(give_up, self.renew()).await {
                Ok(Ok(true)) => (renewed, next) = (sent, sent + self.ttl / 6),
                Ok(Err(_)) if sent < give_up => next = Instant::now() + POLL_INTERVAL,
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

    /// Resolves when the lock was taken away or could not be renewed. In the second case, a third of the time to live
    /// is left to stop working.
    pub async fn lost(&self) {
        // Nothing is ever sent, so this waits for the channel to close.
        let _ = self.held.clone().changed().await;
    }

    /// Frees the lock. Returns false if it had been lost.
    pub async fn release(self) -> Result<bool, ClientError> {
        self.renewal.abort();
        self.lease
            .if_held(TxnOp::delete(self.lease.key.clone()))
            .await
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}
