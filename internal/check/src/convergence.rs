//! Checks that replicas have equal digests and equal scans.
//!
//! Invariant: the check passes only if there are at least two replicas and each supplied both.

use std::fmt::{self, Debug};

/// One replica's digest and contents.
#[derive(Debug, Clone)]
pub struct Replica<D, K, V> {
    /// The name in the report.
    pub name: String,
    /// The digest, or the error from fetching it. Digests are comparable only at the same index or version vector.
    /// Include that in `D`, as in `(applied_index, digest)`, so that a mismatch there also fails.
    pub digest: Result<D, String>,
    /// All records in key order, or the error from the scan.
    pub scan: Result<Vec<(K, V)>, String>,
}

/// A reason why the replicas do not count as equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Problem {
    /// Fewer than two replicas: nothing was compared.
    NothingToCompare {
        /// The number of replicas.
        replicas: usize,
    },
    /// A replica could not be read.
    Unreadable {
        /// The replica's name.
        replica: String,
        /// The missing part: `digest` or `scan`.
        what: &'static str,
        /// The error.
        why: String,
    },
    /// A scan's keys are not strictly ascending, so the store or the scan is corrupt.
    Unordered {
        /// The replica's name.
        replica: String,
        /// The first key that is out of order.
        key: String,
    },
    /// Two digests differ.
    Digests {
        /// The reference replica: the first with a digest.
        first: String,
        /// The replica that differs.
        second: String,
        /// The digests of `first` and `second`.
        digests: [String; 2],
    },
    /// Two scans differ.
    Scans {
        /// The reference replica: the first with a valid scan.
        first: String,
        /// The replica that differs.
        second: String,
        /// The number of keys that differ.
        keys: usize,
        /// The smallest of these keys.
        key: String,
        /// Each replica's value for `key`, or `None` if it is absent.
        values: [Option<String>; 2],
    },
}

/// Compares every replica with the first readable one.
///
/// # Errors
/// All the problems found. The list is never empty.
pub fn check<D, K, V>(replicas: &[Replica<D, K, V>]) -> Result<(), Vec<Problem>>
where
    D: PartialEq + Debug,
    K: Ord + Debug,
    V: PartialEq + Debug,
{
    let mut problems = Vec::new();
    if replicas.len() < 2 {
        problems.push(Problem::NothingToCompare { replicas: replicas.len() });
    }
    let mut first_digest: Option<(&str, &D)> = None;
    let mut first_scan: Option<(&str, &[(K, V)])> = None;
    for Replica { name, digest, scan } in replicas {
        let unreadable = |what, why: &String| Problem::Unreadable {
            replica: name.clone(),
            what,
            why: why.clone(),
        };
        match (digest, first_digest) {
            (Err(why), _) => problems.push(unreadable("digest", why)),
            (Ok(digest), None) => first_digest = Some((name, digest)),
            (Ok(digest), Some((first, expected))) if digest != expected => {
                problems.push(Problem::Digests {
                    first: first.to_owned(),
                    second: name.clone(),
                    digests: [format!("{expected:?}"), format!("{digest:?}")],
                });
            }
            (Ok(_), Some(_)) => {}
        }
        let scan = match scan {
            Ok(scan) => scan,
            Err(why) => {
                problems.push(unreadable("scan", why));
                continue;
            }
        };
        if let Some(pair) = scan.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
            let key = format!("{:?}", pair[1].0);
            problems.push(Problem::Unordered { replica: name.clone(), key });
            continue;
        }
        match first_scan {
            None => first_scan = Some((name, scan)),
            Some((first, expected)) => problems.extend(compare(first, expected, name, scan)),
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

/// Like [`check`], with all problems joined into one message.
pub fn verify(
    replicas: &[Replica<impl PartialEq + Debug, impl Ord + Debug, impl PartialEq + Debug>],
) -> Result<(), String> {
    check(replicas).map_err(|all| Vec::from_iter(all.iter().map(Problem::to_string)).join("; "))
}

/// Walks two ascending scans side by side.
fn compare<K, V>(
    first: &str,
    expected: &[(K, V)],
    second: &str,
    found: &[(K, V)],
) -> Option<Problem>
where
    K: Ord + Debug,
    V: PartialEq + Debug,
{
    let (mut a, mut b) = (expected.iter().peekable(), found.iter().peekable());
    let mut keys = 0;
    let mut smallest = None;
    loop {
        // Advance the scan with the smaller key, or both if the keys are equal.
        let (left, right) = match (a.peek(), b.peek()) {
            (None, None) => break,
            (Some(left), Some(right)) if left.0 == right.0 => (a.next(), b.next()),
            (Some(left), Some(right)) if left.0 > right.0 => (None, b.next()),
            (Some(_), _) => (a.next(), None),
            (None, Some(_)) => (None, b.next()),
        };
        let same = matches!((left, right), (Some(left), Some(right)) if left.1 == right.1);
        if !same {
            keys += 1;
            smallest.get_or_insert((left, right));
        }
    }
    let (left, right) = smallest?;
    let key = left.or(right).map(|(key, _)| format!("{key:?}"))?;
    let value = |entry: Option<&(K, V)>| entry.map(|(_, value)| format!("{value:?}"));
    let values = [value(left), value(right)];
    Some(Problem::Scans { first: first.to_owned(), second: second.to_owned(), keys, key, values })
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Problem::NothingToCompare { replicas } => {
                write!(f, "{replicas} replicas: at least two are needed for a comparison")
            }
            Problem::Unreadable { replica, what, why } => {
                write!(f, "the {what} of {replica} could not be had: {why}")
            }
            Problem::Unordered { replica, key } => {
                write!(f, "the scan of {replica} is out of order at key {key}")
            }
            Problem::Digests { first, second, digests: [a, b] } => {
                write!(f, "digests differ: {first} has {a}, {second} has {b}")
            }
            Problem::Scans { first, second, keys, key, values: [a, b] } => {
                let [a, b] = [a, b].map(|value| value.as_deref().unwrap_or("nothing"));
                write!(
                    f,
                    "{first} and {second} differ in {keys} keys; at the first, {key}, {first} has \
                     {a} and {second} has {b}"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Tested = Replica<u64, &'static str, u64>;

    fn replica(name: &str, digest: u64, scan: &[(&'static str, u64)]) -> Tested {
        Replica { name: name.to_owned(), digest: Ok(digest), scan: Ok(scan.to_vec()) }
    }

    fn problems(replicas: &[Tested]) -> Vec<Problem> {
        check(replicas).expect_err("these are not equal")
    }

    #[test]
    fn equal_replicas_pass() {
        let scan = [("a", 1), ("b", 2)];
        let all = ["one", "two", "three"].map(|name| replica(name, 9, &scan));
        assert_eq!(check(&all), Ok(()));
        assert_eq!(check(&[replica("one", 0, &[]), replica("two", 0, &[])]), Ok(()));
    }

    #[test]
    fn incomplete_comparison_fails() {
        assert_eq!(problems(&[]), [Problem::NothingToCompare { replicas: 0 }]);
        let one = replica("one", 9, &[]);
        assert_eq!(
            problems(std::slice::from_ref(&one)),
            [Problem::NothingToCompare { replicas: 1 }]
        );

        let mut mute = replica("two", 9, &[]);
        mute.digest = Err("not reachable".to_owned());
        let found = problems(&[mute.clone(), one.clone(), one.clone()]);
        assert!(matches!(&found[..], [Problem::Unreadable { what: "digest", .. }]), "{found:?}");

        let mut unread = replica("two", 9, &[]);
        unread.scan = Err("NO_QUORUM".to_owned());
        let found = problems(&[one, unread]);
        assert!(matches!(&found[..], [Problem::Unreadable { what: "scan", .. }]), "{found:?}");
        assert!(found[0].to_string().contains("NO_QUORUM"));
    }

    #[test]
    fn digests_that_differ_are_named() {
        let scan = [("a", 1)];
        let all = [replica("one", 9, &scan), replica("two", 9, &scan), replica("three", 8, &scan)];
        let digests = ["9".to_owned(), "8".to_owned()];
        let (first, second) = ("one".to_owned(), "three".to_owned());
        assert_eq!(problems(&all), [Problem::Digests { first, second, digests }]);
    }

    #[test]
    fn scans_that_differ_under_equal_digests_are_found() {
        // Each case: the two scans, then the number of differing keys, the smallest one, and its two values.
        type Case = (&'static [(&'static str, u64)], &'static [(&'static str, u64)]);
        type Expected = (usize, &'static str, [Option<&'static str>; 2]);
        let table: [(Case, Expected); 6] = [
            ((&[("a", 1)], &[]), (1, "\"a\"", [Some("1"), None])),
            ((&[], &[("a", 1)]), (1, "\"a\"", [None, Some("1")])),
            ((&[("a", 1)], &[("a", 2)]), (1, "\"a\"", [Some("1"), Some("2")])),
            ((&[("a", 1), ("b", 1)], &[("b", 1)]), (1, "\"a\"", [Some("1"), None])),
            ((&[("a", 1), ("c", 1)], &[("a", 1), ("b", 1)]), (2, "\"b\"", [None, Some("1")])),
            ((&[("b", 1)], &[("a", 1)]), (2, "\"a\"", [None, Some("1")])),
        ];
        for ((left, right), (keys, key, values)) in table {
            let found = problems(&[replica("one", 9, left), replica("two", 9, right)]);
            let expected = Problem::Scans {
                first: "one".to_owned(),
                second: "two".to_owned(),
                keys,
                key: key.to_owned(),
                values: values.map(|value| value.map(str::to_owned)),
            };
            assert_eq!(found, [expected], "{left:?} {right:?}");
        }
    }

    #[test]
    fn unordered_or_duplicate_keys_are_rejected() {
        for scan in [[("b", 1), ("a", 1)], [("a", 1), ("a", 1)]] {
            let found = problems(&[replica("one", 9, &scan), replica("two", 9, &scan)]);
            let unordered =
                |p: &Problem| matches!(p, Problem::Unordered { key, .. } if key == "\"a\"");
            assert!(found.len() == 2 && found.iter().all(unordered), "{found:?}");
        }
    }
}
