//! Bank transfers in transactions. [`Teller`] makes them and checks its audits.

use super::{Client, Ended, RETRY_TIMEOUT, context};
use crate::client_network::Operation;
use crate::invariants::liveness;
use futures::FutureExt;
use rand::RngExt;
use rdb_proto::kv::{TxnRequest, TxnResponse};
use rdb_testkit::workload::teller::Teller;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The invariant's name.
const NAME: &str = "bank balances";

fn txn(request: &TxnRequest) -> Operation<TxnResponse> {
    let request = request.clone();
    Box::new(move |api| async move { api.txn(&context(), request).await }.boxed())
}

impl Client {
    /// Makes transfers until `until`, when the faults end, and then one more audit.
    pub async fn transfer(mut self, until: Instant) {
        let mut teller = Teller::new(self.number, self.rng.random());
        loop {
            sleep(Duration::from_millis(self.rng.random_range(0..40))).await;
            let (is_last, audit) = (Instant::now() >= until + RETRY_TIMEOUT, teller.audit());
            let Ok(audit) = self.attempt("audit", txn(&audit)).await else {
                if Instant::now() > until + 10 * Duration::from_millis(liveness::WITHIN_MS) {
                    return self
                        .ledger
                        .findings
                        .report(liveness::NAME, "no audit succeeds".to_owned());
                }
                continue;
            };
            let mut transfer = match teller.transfer(&audit) {
                Ok(_) if is_last => return,
                Ok(transfer) => transfer,
                Err(what) => return self.ledger.findings.report(NAME, what),
            };
            transfer.request_id = self.sometimes_id();
            match self.persist("transfer", !transfer.request_id.is_empty(), || txn(&transfer)).await
            {
                Ended::Answered(response) => {
                    teller.acknowledged += i64::from(response.succeeded);
                    self.ledger.shared.lock().tally.transfers += u64::from(response.succeeded);
                }
                Ended::Unknown => teller.unknown += 1,
                Ended::NotApplied => {}
            }
        }
    }
}
