//! The types of a history: calls, operations and their possible outcomes.

use std::fmt;

/// A register value. The recorder of a history maps the bytes that it writes to numbers. Checking is most effective
/// when every write has a unique number.
pub type Value = u64;

/// An operation on a register. An absent key is a register that holds `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Op {
    /// Returns the register's value.
    Read,
    /// Sets the register.
    Write(Value),
    /// Sets the register to `to` if it holds `from`.
    Cas {
        /// The expected value. `None` requires the key to be absent.
        from: Option<Value>,
        /// The new value.
        to: Value,
    },
    /// Clears the register.
    Delete,
}

/// A call's outcome, as its client observed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The read returned this.
    Read(Option<Value>),
    /// The write, the delete or the compare-and-swap was applied.
    Done,
    /// The compare-and-swap was not applied, *and* the register did not hold `from` at that point.
    CasLost,
    /// Definitely not applied, for example because it was rejected. The checker ignores the call.
    NotApplied,
    /// May take effect at any time after its invocation, also after the call returned, or never:
    /// timed out, connection lost, or still running when the recording ended.
    Unknown,
}

/// One call of one client, from invocation to return.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The client that made the call. Used only in explanations; the checker uses real-time order.
    pub process: u64,
    /// The register. Two keys must never share a number, or their histories would be mixed.
    pub key: u64,
    /// The requested operation.
    pub op: Op,
    /// The invocation time, in nanoseconds on a monotonic clock that all calls share.
    pub invoked_ns: u64,
    /// The return time on the same clock, or `None` if the recording ended first. Ignored when the outcome is
    /// [`Outcome::Unknown`]. A call that returns at the instant when another is invoked is concurrent with it.
    pub returned_ns: Option<u64>,
    /// The observed outcome.
    pub outcome: Outcome,
}

impl Call {
    /// Rejects an impossible call: an outcome that its operation cannot have, or a return before the invocation.
    pub(crate) fn validate(&self) -> Result<(), String> {
        let possible = match (self.op, self.outcome) {
            (_, Outcome::NotApplied | Outcome::Unknown) => true,
            (Op::Read, outcome) => matches!(outcome, Outcome::Read(_)),
            (Op::Write(_) | Op::Delete, outcome) => outcome == Outcome::Done,
            (Op::Cas { .. }, outcome) => matches!(outcome, Outcome::Done | Outcome::CasLost),
        };
        if !possible {
            return Err(format!("{:?} cannot end as {:?}", self.op, self.outcome));
        }
        match self.returned_ns {
            Some(returned_ns) if returned_ns < self.invoked_ns => Err(format!(
                "returned at {returned_ns} ns, before it was invoked at {} ns",
                self.invoked_ns
            )),
            _ => Ok(()),
        }
    }
}

/// Displays a register's value: the number, or `nil`.
pub(crate) struct Held(pub(crate) Option<Value>);

impl fmt::Display for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(value) => write!(f, "{value}"),
            None => f.write_str("nil"),
        }
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Read => f.write_str("read"),
            Op::Write(value) => write!(f, "write {value}"),
            Op::Cas { from, to } => write!(f, "cas {} -> {to}", Held(*from)),
            Op::Delete => f.write_str("delete"),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Read(held) => write!(f, "returned {}", Held(*held)),
            Outcome::Done => f.write_str("applied"),
            Outcome::CasLost => f.write_str("lost (the register held something else)"),
            Outcome::NotApplied => f.write_str("not applied"),
            Outcome::Unknown => f.write_str("outcome unknown"),
        }
    }
}

/// Counts the calls of a history by outcome, as one line of text.
pub fn summarize(calls: &[Call]) -> String {
    let count = |of: fn(&Call) -> bool| calls.iter().filter(|call| of(call)).count();
    format!(
        "{} reads, {} writes, {} failed swaps, {} writes of unknown outcome",
        count(|call| matches!(call.outcome, Outcome::Read(_))),
        count(|call| call.outcome == Outcome::Done),
        count(|call| call.outcome == Outcome::CasLost),
        count(|call| call.outcome == Outcome::Unknown && call.op != Op::Read)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(op: Op, outcome: Outcome) -> Call {
        Call { process: 0, key: 0, op, invoked_ns: 5, returned_ns: Some(9), outcome }
    }

    #[test]
    fn an_operation_has_only_its_own_outcomes() {
        let cas = Op::Cas { from: None, to: 1 };
        let ops = [Op::Read, Op::Write(1), cas, Op::Delete];
        let outcomes = [
            Outcome::Read(None),
            Outcome::Done,
            Outcome::CasLost,
            Outcome::NotApplied,
            Outcome::Unknown,
        ];
        let possible = [
            [true, false, false, true, true],
            [false, true, false, true, true],
            [false, true, true, true, true],
            [false, true, false, true, true],
        ];
        for (op, row) in ops.into_iter().zip(possible) {
            for (outcome, possible) in outcomes.into_iter().zip(row) {
                assert_eq!(call(op, outcome).validate().is_ok(), possible, "{op:?} {outcome:?}");
            }
        }
    }

    #[test]
    fn return_before_invocation_is_invalid() {
        let mut early = call(Op::Read, Outcome::Read(None));
        early.returned_ns = Some(4);
        let why = early.validate().expect_err("it returned at 4 and was invoked at 5");
        assert!(why.contains("4 ns") && why.contains("5 ns"), "{why}");
        early.returned_ns = Some(5);
        assert_eq!(early.validate(), Ok(()));
    }
}
