//! Checks a database's guarantees against histories recorded by its clients.
//!
//! | Guarantee | Checker |
//! |---|---|
//! | Reads and writes of a key are linearizable | [`check_linearizable`] |
//! | No acknowledged key is lost and no other key appears | [`set`] |
//! | Transfers preserve the total balance | [`bank`] |
//! | Replicas converge | [`convergence`] |
//! | The newest write wins and the others are listed as conflicts | [`lww`] |
//!
//! [`Recorder`] records histories. The tests are in `testing/check`. This crate depends on
//! no other FlareDB crate, so it shares no bugs with them and can check other databases.
//!
//! Invariants:
//! - A verdict depends only on the history, never on time, randomness or scheduling.
//! - An exhausted search, a malformed history and an incomplete comparison all count as failures.

pub mod bank;
pub mod convergence;
mod history;
mod linearizable;
pub mod lww;
mod recorder;
pub mod set;

pub use history::{Call, Op, Outcome, Value, summarize};
pub use linearizable::{
    Budget, Explanation, Verdict, check_linearizable, check_linearizable_within,
    verify_linearizable,
};
pub use recorder::{Recorder, Token};
