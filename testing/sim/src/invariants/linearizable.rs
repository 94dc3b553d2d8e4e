//! The client history of each key in a strong namespace is linearizable (Herlihy and Wing).

use rdb_check::{Call, Outcome, Verdict, check_linearizable};

/// The invariant's name in reports.
pub const NAME: &str = "linearizable";

/// Checks the calls of all clients.
///
/// # Errors
/// No linearization exists, the search for one gave up, or no read ever returned a value.
pub fn check(calls: &[Call]) -> Result<(), String> {
    let read_something = calls.iter().any(|call| matches!(call.outcome, Outcome::Read(Some(_))));
    match check_linearizable(calls) {
        Verdict::Linearizable if read_something => Ok(()),
        Verdict::Linearizable => {
            Err("no read ever returned a value: the history proves nothing".to_owned())
        }
        verdict => Err(verdict.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_check::Op;

    fn call(op: Op, outcome: Outcome, from_ns: u64) -> Call {
        Call {
            process: 1,
            key: 1,
            op,
            invoked_ns: from_ns,
            returned_ns: Some(from_ns + 1),
            outcome,
        }
    }

    #[test]
    fn detects_a_stale_read() {
        let mut calls = vec![
            call(Op::Write(1), Outcome::Done, 0),
            call(Op::Read, Outcome::Read(Some(1)), 10),
            call(Op::Write(2), Outcome::Done, 20),
        ];
        check(&calls).unwrap();
        calls.push(call(Op::Read, Outcome::Read(Some(1)), 30));
        assert!(check(&calls).is_err());
        assert!(check(&calls[..1]).is_err(), "nothing was read");
    }
}
