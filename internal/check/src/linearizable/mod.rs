//! Decides whether a register history is linearizable: whether each call can be assigned an instant
//! between its invocation and return so that sequential execution gives the observed results.
//!
//! Each key is checked separately. [`model`] simplifies its calls, [`search`] looks for an order
//! using [`memo`], and [`explain`] describes a violation.
//!
//! Invariant: `Linearizable` and `NotLinearizable` are proofs. An exhausted budget or a malformed
//! history gives `Undecided`.

mod explain;
mod memo;
mod model;
mod search;

use std::collections::BTreeMap;
use std::fmt;

pub use explain::Explanation;
pub use search::Budget;

use crate::history::{Call, Outcome};
use model::Model;
use search::Found;

/// The result of a check. Only `Linearizable` is a pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// An order exists for every key.
    Linearizable,
    /// No order exists for the key that the explanation names.
    NotLinearizable(Box<Explanation>),
    /// The checker could not decide. Callers treat this as a failure.
    Undecided {
        /// The reason and the remedy.
        why: String,
    },
}

impl Verdict {
    /// Whether the history is known to be linearizable.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Verdict::Linearizable)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Linearizable => f.write_str("linearizable"),
            Verdict::NotLinearizable(explanation) => write!(f, "not linearizable: {explanation}"),
            Verdict::Undecided { why } => write!(f, "undecided: {why}"),
        }
    }
}

/// Checks a history key by key, with the default [`Budget`] for each. Every register starts empty. The order of `calls`
/// does not matter.
pub fn check_linearizable(calls: &[Call]) -> Verdict {
    check_linearizable_within(calls, Budget::default())
}

/// [`check_linearizable`] with another budget for each key.
///
/// A violation in any key is reported even where another key could not be decided.
pub fn check_linearizable_within(calls: &[Call], budget: Budget) -> Verdict {
    let mut by_key: BTreeMap<u64, Vec<&Call>> = BTreeMap::new();
    for (number, call) in calls.iter().enumerate() {
        if let Err(what) = call.validate() {
            let process = call.process;
            let why = format!(
                "call {number} of the history (process {process}) makes no sense: {what}; \
                 whoever recorded it has a defect"
            );
            return Verdict::Undecided { why };
        }
        by_key.entry(call.key).or_default().push(call);
    }
    let mut undecided = None;
    for (key, calls) in by_key {
        let model = Model::of(&calls);
        match search::search(&model, budget) {
            Found::Order => {}
            Found::NoOrder => {
                let explanation = explain::explain(key, &calls, budget);
                return Verdict::NotLinearizable(Box::new(explanation));
            }
            Found::BudgetExhausted { states } => {
                undecided.get_or_insert_with(|| Verdict::Undecided {
                    why: format!(
                        "key {key}: gave up on its {} calls after {states} states; record shorter \
                         histories, over more keys or with fewer unknown outcomes, or give a \
                         larger budget",
                        calls.len()
                    ),
                });
            }
        }
    }
    undecided.unwrap_or(Verdict::Linearizable)
}

/// Runs [`check_linearizable`] as a pass-or-fail test. Also fails if no read returned a value.
pub fn verify_linearizable(calls: &[Call]) -> Result<(), String> {
    let read_a_value = |call: &Call| matches!(call.outcome, Outcome::Read(Some(_)));
    match check_linearizable(calls) {
        Verdict::Linearizable if calls.iter().any(read_a_value) => Ok(()),
        Verdict::Linearizable => Err("no read returned a value: this proves nothing".to_owned()),
        verdict => Err(format!("the history of {} calls is {verdict}", calls.len())),
    }
}
