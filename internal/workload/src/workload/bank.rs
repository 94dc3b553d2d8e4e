//! Clients that move money between accounts, for [`rdb_check::bank`].
//!
//! A transfer is two compare-and-swaps without a transaction. It still completes, because each swap
//! is retried with the same request id until its outcome is known, and because stopping the workload
//! waits for transfers in flight.

use super::registers::number;
use super::worker::ERROR_BACKOFF;
use super::{History, Workload};
use crate::Error;
use crate::rng::Rng;
use futures::TryStreamExt;
use rdb_client::{Change, Client, ClientError, PutOptions, ReadOptions, ScanOptions};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The number of accounts.
pub const ACCOUNTS: u64 = 12;
/// The initial balance of each account.
pub const OPENING: u64 = 1_000;
/// How long a balance change is retried before its outcome counts as unknown.
const TIMEOUT: Duration = Duration::from_secs(30);

impl Workload {
    /// Creates the accounts and adds `count` transferring clients. Call it at most once.
    pub async fn add_transfers(&mut self, client: &Client, count: usize) -> Result<(), Error> {
        for account in 0..ACCOUNTS {
            let (key, value) =
                (format!("{}{account:02}", self.account_prefix()), OPENING.to_string());
            let put = client.put(&self.options.namespace, key, value, PutOptions::default());
            put.await?;
        }
        let mut seeds = Rng::new(self.options.seed);
        for _ in 0..count {
            let task = transfer(self.history.clone(), client.clone(), seeds.draw());
            self.clients.spawn(task);
        }
        Ok(())
    }
}

impl History {
    /// Reads all balances. `None` is a value that is not a number.
    pub async fn balances(&self, client: &Client) -> Result<Vec<Option<u64>>, ClientError> {
        let options = ScanOptions::default()
            .with_prefix(self.account_prefix())
            .with_read(ReadOptions::linearizable());
        let scan = client.scan(&self.options.namespace, options);
        scan.map_ok(|it| number(&it.value).ok()).try_collect().await
    }

    fn account_prefix(&self) -> String {
        format!("{}account/", self.options.prefix)
    }
}

async fn transfer(history: Arc<History>, client: Client, seed: u64) {
    let mut rng = Rng::new(seed);
    let add = |account, amount| timeout(TIMEOUT, add(&history, &client, account, amount));
    while !history.stopping.load(Ordering::Relaxed) {
        let (from, amount) = (rng.below(ACCOUNTS), rng.between(1, 50));
        let to = (from + rng.between(1, ACCOUNTS - 1)) % ACCOUNTS;
        let debited = add(from, -(amount as i64)).await;
        if debited == Ok(Some(true)) && add(to, amount as i64).await == Ok(Some(true)) {
            history.observed().ledger.transfers += 1;
        } else if debited != Ok(Some(false)) {
            history.observed().ledger.in_doubt += amount;
        }
        sleep(history.options.pace).await;
    }
}

/// Adds `amount` to a balance. Returns `false` if funds are insufficient, and `None` if the account
/// is corrupt or the outcome is unknown.
async fn add(history: &History, client: &Client, account: u64, amount: i64) -> Option<bool> {
    let namespace = &history.options.namespace;
    let key = format!("{}{account:02}", history.account_prefix());
    let back_off = |error: ClientError| {
        history.count_error(error.into());
        sleep(ERROR_BACKOFF)
    };
    loop {
        let read = client.get(namespace, key.clone(), ReadOptions::linearizable());
        let read = match read.await {
            Ok(read) => read,
            Err(error) => {
                back_off(error).await;
                continue;
            }
        };
        let Ok(balance) = number(&read.value) else {
            let what = format!("account {account} holds {:?}", read.value);
            history.observed().ledger.corrupt.push(what);
            return None;
        };
        let Some(balance) = balance.checked_add_signed(amount) else {
            return Some(false);
        };
        let (invoked, mut options) = (Instant::now(), PutOptions::default());
        let swapped = loop {
            let (key, change) = (key.clone(), Change::Put(balance.to_string().into()));
            let swap =
                client.compare_and_swap(namespace, key, read.version, change, options.clone());
            match swap.await {
                Ok(response) => break response.success,
                Err(error) => {
                    options.request_id = Some(error.request_id.clone()?);
                    back_off(error).await;
                }
            }
        };
        if swapped {
            history.observed().acks.add(invoked, Instant::now(), true);
            return Some(true);
        }
        history.observed().ledger.lost_swaps += 1;
    }
}
