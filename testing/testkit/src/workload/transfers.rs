//! Runs [`Teller`]s against real stores.

use super::ERROR_BACKOFF;
use super::teller::Teller;
use crate::wait::eventually;
use crate::{Error, security};
use rdb_client::{Client, ClientOptions, Outcome, TxnRequest, WriteOptions};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;

const TELLERS: u64 = 3;
const PACE: Duration = Duration::from_millis(25);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(40);

/// Changes a transfer into the transactions that are sent. The last one's outcome counts.
pub type Rewrite = fn(TxnRequest) -> Vec<TxnRequest>;

#[derive(Default)]
struct Shared {
    transfers: AtomicUsize,
    is_stopping: AtomicBool,
}

/// Running tellers. Dropping this aborts them.
pub struct Transfers {
    shared: Arc<Shared>,
    tellers: JoinSet<Result<Teller, String>>,
}

impl Transfers {
    /// Starts tellers that each prefer a different store.
    pub fn start(
        endpoints: &[String],
        namespace: &'static str,
        seed: u64,
    ) -> Result<Transfers, Error> {
        Transfers::with_bug(endpoints, namespace, seed, |transfer| vec![transfer])
    }

    /// Like [`Transfers::start`], with a planted bug.
    pub fn with_bug(
        endpoints: &[String],
        namespace: &'static str,
        seed: u64,
        rewrite: Rewrite,
    ) -> Result<Transfers, Error> {
        let (shared, mut tellers) = (Arc::new(Shared::default()), JoinSet::new());
        for number in 0..TELLERS {
            let mut options = ClientOptions::new(endpoints).with_discover(number == 0);
            options.endpoints.rotate_left(number as usize % endpoints.len());
            tellers.spawn(run(
                Teller::new(number, seed),
                security::client(options)?,
                namespace,
                rewrite,
                shared.clone(),
            ));
        }
        Ok(Transfers { shared, tellers })
    }

    /// Waits for `count` more transfers, or for a violation.
    pub async fn more(&self, count: usize) -> Result<(), Error> {
        let done = || self.shared.transfers.load(Ordering::Relaxed);
        let goal = done() + count;
        eventually(PROGRESS_TIMEOUT, "more bank transfers", async || {
            crate::wait::ensure(
                done() >= goal || self.shared.is_stopping.load(Ordering::Relaxed),
                format!("{} of {goal}", done()),
            )
        })
        .await
    }

    /// Stops the tellers after a last audit each, and returns a summary.
    ///
    /// # Errors
    /// An audit found a violation, or no transfer was acknowledged.
    pub async fn stop(self) -> Result<String, Error> {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        let tellers = tokio::time::timeout(PROGRESS_TIMEOUT, self.tellers.join_all()).await;
        let tellers =
            tellers.map_err(|_| Error::Broken("bank: the last audit did not finish".to_owned()))?;
        let tellers = tellers
            .into_iter()
            .collect::<Result<Vec<_>, _>>()
            .map_err(|what| Error::Broken(format!("bank: {what}")))?;
        let (acknowledged, unknown) =
            tellers.iter().fold((0, 0), |sum, it| (sum.0 + it.acknowledged, sum.1 + it.unknown));
        match acknowledged {
            0 => Err(Error::Broken("bank: no transfer was acknowledged".to_owned())),
            _ => Ok(format!(
                "bank: {acknowledged} transfers and {unknown} unknown; every audit balanced"
            )),
        }
    }
}

async fn run(
    mut teller: Teller,
    client: Client,
    namespace: &str,
    rewrite: Rewrite,
    shared: Arc<Shared>,
) -> Result<Teller, String> {
    let txn = |request| client.txn(namespace, request, WriteOptions::default());
    loop {
        let is_last = shared.is_stopping.load(Ordering::Relaxed);
        let Ok(audit) = txn(teller.audit()).await else {
            sleep(ERROR_BACKOFF).await;
            continue;
        };
        let transfer = teller
            .transfer(&audit)
            .inspect_err(|_| shared.is_stopping.store(true, Ordering::Relaxed))?;
        if is_last {
            return Ok(teller);
        }
        let mut outcome = Ok(false);
        for request in rewrite(transfer) {
            outcome = txn(request).await.map(|response| response.succeeded);
        }
        match outcome {
            Ok(succeeded) => {
                teller.acknowledged += i64::from(succeeded);
                shared.transfers.fetch_add(usize::from(succeeded), Ordering::Relaxed);
            }
            Err(error) => teller.unknown += i64::from(error.outcome == Outcome::Unknown),
        }
        sleep(PACE).await;
    }
}
