//! A namespace is linearizable from a seal until it becomes eventual again.
//!
//! Each strong period and key is checked separately, starting from the sealed value.

use bytes::Bytes;
use rdb_check::{Call, Op, Outcome, Verdict, check_linearizable};
use rdb_types::RegionId;
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "linearizable from the seal on";

/// A call, and where it was served.
#[derive(Clone, Debug)]
pub struct Served {
    /// The user's key.
    pub key: Bytes,
    /// The call.
    pub call: Call,
    /// The region and epoch from the receipt of a strong call. If `None`, the call may have taken effect in any period
    /// after it began.
    pub scope: Option<(RegionId, u64)>,
}

/// Checks one strong period, and returns the number of calls checked. `initial` gives the sealed value of a key.
///
/// # Errors
/// No linearization exists, or the search for one gave up.
pub fn check(
    (region, epoch): (RegionId, u64),
    calls: &[Served],
    initial: impl Fn(&Bytes) -> Option<u64>,
) -> Result<usize, String> {
    let mut keys: BTreeMap<&Bytes, (u64, Vec<Call>)> = BTreeMap::new();
    for served in calls.iter().filter(|served| served.scope == Some((region, epoch))) {
        let number = keys.len() as u64;
        let (number, key_calls) = keys.entry(&served.key).or_insert((number, Vec::new()));
        key_calls.push(Call { key: *number, ..served.call.clone() });
    }
    let checked = keys.values().map(|(_, calls)| calls.len()).sum();
    for (key, (number, key_calls)) in &mut keys {
        let until = key_calls.iter().filter_map(|call| call.returned_ns).max();
        let possibly_applied = calls.iter().filter(|served| {
            served.scope.is_none() && served.key == **key && Some(served.call.invoked_ns) < until
        });
        key_calls.extend(possibly_applied.map(|served| Call {
            key: *number,
            outcome: Outcome::Unknown,
            ..served.call.clone()
        }));
        if let Some(value) = initial(key) {
            key_calls.push(Call {
                process: u64::MAX,
                key: *number,
                op: Op::Write(value),
                invoked_ns: 0,
                returned_ns: Some(1),
                outcome: Outcome::Done,
            });
        }
        match check_linearizable(key_calls) {
            Verdict::Linearizable => {}
            verdict => {
                return Err(format!(
                    "key {} of region {region} in epoch {epoch}: {verdict}",
                    key.escape_ascii()
                ));
            }
        }
    }
    Ok(checked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_starts_from_the_sealed_value() {
        let key = Bytes::from_static(b"k");
        let scope = (RegionId(2), 3);
        let read = |value, at| Served {
            key: key.clone(),
            scope: Some(scope),
            call: Call {
                process: 1,
                key: 0,
                op: Op::Read,
                invoked_ns: at,
                returned_ns: Some(at + 1),
                outcome: Outcome::Read(value),
            },
        };
        let unknown = Served {
            scope: None,
            call: Call {
                op: Op::Write(9),
                returned_ns: None,
                outcome: Outcome::Unknown,
                ..read(None, 5).call
            },
            ..read(None, 5)
        };
        let verdict = |calls: &[Served]| check(scope, calls, |_| Some(7));
        assert_eq!(verdict(&[read(Some(7), 10)]), Ok(1));
        assert!(verdict(&[read(None, 10)]).is_err());
        assert!(verdict(&[read(Some(9), 10)]).is_err());
        assert!(verdict(&[read(Some(7), 10), unknown.clone(), read(Some(9), 20)]).is_ok());
        assert!(verdict(&[read(Some(9), 10), unknown, read(Some(7), 20)]).is_err());
    }
}
