//! Bank transfers in transactions. [`Teller`] makes them and checks its audits.

use super::ledger::Ledger;
use super::requests::txn;
use super::strong::{PROFILE, call, write};
use crate::client::{Client, Workload};
use crate::invariants::liveness;
use rand::RngExt;
use rdb_check::Outcome;
use rdb_testkit::workload::teller::Teller;
use std::time::Duration;
use tokio::time::Instant;

pub(crate) const BANK: &str = "bank";
/// The invariant's name in reports.
const NAME: &str = "bank balances";

/// Alternates audits and transfers. It ends with an audit, once the faults and all retries are over.
pub(crate) struct Bank {
    teller: Teller,
    ledger: Ledger,
    done: bool,
}

impl Bank {
    pub(crate) fn new(client: &mut Client, ledger: Ledger) -> Bank {
        Bank { teller: Teller::new(client.number, client.rng.random()), ledger, done: false }
    }

    fn fail(&mut self, invariant: &'static str, what: String) {
        self.ledger.findings.report(invariant, what);
        self.done = true;
    }
}

impl Workload for Bank {
    async fn step(&mut self, client: &mut Client) {
        let healed = Duration::from_millis(client.env.until_ms);
        let is_last = client.env.trace.now() >= healed + PROFILE.retry_timeout;
        let mut audit = self.teller.audit();
        audit.namespace = BANK.to_owned();
        let Ok(audit) = call(client, &self.ledger, "audit", txn(audit)).await else {
            if client.env.trace.now() > healed + 10 * Duration::from_millis(liveness::WITHIN_MS) {
                self.fail(liveness::NAME, "no audit succeeds".to_owned());
            }
            return;
        };
        let mut transfer = match self.teller.transfer(&audit) {
            Ok(transfer) => transfer,
            Err(what) => return self.fail(NAME, what),
        };
        if is_last {
            self.done = true;
            return;
        }
        transfer.namespace = BANK.to_owned();
        transfer.request_id = client.pick_request_id();
        let id = &transfer.request_id;
        match write(client, &self.ledger, "transfer", id, || txn(transfer.clone())).await {
            Ok(response) if response.succeeded => {
                self.teller.acknowledged += 1;
                self.ledger.transferred();
            }
            Err(Outcome::Unknown) => self.teller.unknown += 1,
            Ok(_) | Err(_) => {}
        }
    }

    fn next_start(&mut self, client: &mut Client) -> Option<Instant> {
        (!self.done)
            .then(|| Instant::now() + client.pace.mul_f64(client.rng.random_range(0.0..2.0)))
    }
}
