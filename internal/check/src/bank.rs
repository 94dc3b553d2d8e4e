//! Checks that transfers between accounts preserve the total balance.
//!
//! A write that is lost, applied twice or based on a stale read changes the total.

/// The observations of the transferring clients.
#[derive(Debug, Clone, Default)]
pub struct Ledger {
    /// Completed transfers.
    pub transfers: u64,
    /// Compare-and-swaps that lost to another client and were retried.
    pub lost_swaps: u64,
    /// The amount in transfers whose outcome is unknown.
    pub in_doubt: u64,
    /// Reads that found an account missing or not a number.
    pub corrupt: Vec<String>,
}

impl Ledger {
    /// Checks the final `balances` of `accounts` accounts that each started with `opening`. `None`
    /// is a balance that is not a number. Also fails if no transfer completed.
    pub fn verify(
        &self,
        accounts: u64,
        opening: u64,
        balances: &[Option<u64>],
    ) -> Result<(), String> {
        let (expected, total) = (accounts * opening, balances.iter().flatten().sum::<u64>());
        if let Some(corrupt) = self.corrupt.first() {
            Err(corrupt.clone())
        } else if balances.len() as u64 != accounts || balances.contains(&None) {
            Err(format!("expected {accounts} accounts, found {balances:?}"))
        } else if self.in_doubt > 0 {
            Err(format!("{} is in doubt despite retries", self.in_doubt))
        } else if total != expected {
            Err(format!("the total is {total}, expected {expected}"))
        } else if self.transfers == 0 {
            Err("no money was moved: this proves nothing".to_owned())
        } else {
            Ok(())
        }
    }
}
