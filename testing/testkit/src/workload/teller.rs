//! One client of the transactional bank, without I/O, so that the simulator and the fault harness share it.
//!
//! A teller alternates between an audit, which reads all accounts, and a transfer. Each transfer also increments the
//! teller's own counter.
//!
//! # What an audit checks
//!
//! - The total never changes: transactions are atomic and isolated.
//! - acknowledged <= counter <= acknowledged + unknown: each is applied once, and before it is acknowledged.

use crate::rng::Rng;
use rdb_client::{Compare, KeyValue, TxnOp, TxnRequest, TxnResponse};

const ACCOUNTS: u64 = 4;
const OPENING: i64 = 1000;
const ACCOUNT_PREFIX: &str = "{bank}/account/";

/// The state of one bank client.
pub struct Teller {
    counter: String,
    rng: Rng,
    /// Transfers that were applied.
    pub acknowledged: i64,
    /// Transfers with an unknown outcome.
    pub unknown: i64,
}

fn number(entry: &KeyValue) -> Result<i64, String> {
    let number = String::from_utf8_lossy(&entry.value).parse();
    number.map_err(|_| format!("{:?} holds {:?}", entry.key, entry.value))
}

impl Teller {
    /// The teller with this number.
    pub fn new(number: u64, seed: u64) -> Teller {
        Teller {
            counter: format!("{{bank}}/transfers/{number}"),
            rng: Rng::new(seed ^ (number << 32)),
            acknowledged: 0,
            unknown: 0,
        }
    }

    /// Reads the accounts, and opens them if there are none. Every second audit is read-only.
    pub fn audit(&mut self) -> TxnRequest {
        let reads = [TxnOp::get_prefix(ACCOUNT_PREFIX, 0), TxnOp::get(self.counter.clone())];
        if self.acknowledged > 0 && self.rng.below(2) == 0 {
            return TxnRequest::of(reads);
        }
        let open = (0..ACCOUNTS)
            .map(|at| TxnOp::put(format!("{ACCOUNT_PREFIX}{at}"), OPENING.to_string(), None));
        TxnRequest::when([Compare::count(ACCOUNT_PREFIX, 0)], open.chain(reads.clone()))
            .or_else(reads)
    }

    /// Checks the response to an audit, and returns the next transfer.
    ///
    /// # Errors
    /// The audit found a violation.
    pub fn transfer(&mut self, audit: &TxnResponse) -> Result<TxnRequest, String> {
        let [.., accounts, counter] = &audit.results[..] else {
            return Err(format!("an audit returned {audit:?}"));
        };
        let balances = accounts.entries.iter().map(number).collect::<Result<Vec<_>, _>>()?;
        if balances.len() as u64 != ACCOUNTS
            || balances.iter().sum::<i64>() != ACCOUNTS as i64 * OPENING
        {
            return Err(format!(
                "the balances {balances:?} do not add up to {ACCOUNTS} times {OPENING}"
            ));
        }
        let (counted, Teller { acknowledged, unknown, .. }) =
            (counter.entries.first().map_or(Ok(0), number)?, &*self);
        if !(*acknowledged..=acknowledged + unknown).contains(&counted) {
            return Err(format!(
                "{counted} transfers were applied, with {acknowledged} acknowledged and {unknown} unknown"
            ));
        }
        let (from, amount) = (self.rng.below(ACCOUNTS), self.rng.between(1, 50) as i64);
        let to = (from + self.rng.between(1, ACCOUNTS - 1)) % ACCOUNTS;
        let sides = [(from, -amount), (to, amount)]
            .map(|(at, amount)| (&accounts.entries[at as usize], balances[at as usize], amount));
        let mut transfer = match self.rng.below(2) {
            0 => TxnRequest::of(
                sides.map(|(account, _, amount)| TxnOp::increment(account.key.clone(), amount)),
            ),
            _ => TxnRequest::when(
                sides.map(|(account, ..)| Compare::version(account.key.clone(), account.version)),
                sides.map(|(account, balance, amount)| {
                    TxnOp::put(account.key.clone(), (balance + amount).to_string(), None)
                }),
            ),
        };
        transfer.success.insert(0, TxnOp::increment(self.counter.clone(), 1));
        Ok(transfer)
    }
}
