//! Checks last-writer-wins resolution of writes made on different sides of a partition.

use std::collections::BTreeMap;
use std::fmt::Debug;

/// Checks that each key in `found` has its newest value and that `conflicts` lists exactly the other
/// values. `writes` holds each side's last write to each key, as key, version and value.
///
/// Also fails if no key was written on more than one side.
pub fn verify<K: Ord + Debug, V: Ord + Debug>(
    mut writes: Vec<(K, u64, V)>,
    found: &BTreeMap<K, V>,
    conflicts: &[(K, V)],
) -> Result<(), String> {
    writes.sort();
    let mut losers = 0;
    for (at, (key, _, value)) in writes.iter().enumerate() {
        if writes.get(at + 1).is_some_and(|newer| newer.0 == *key) {
            losers += 1;
            if !conflicts.iter().any(|(k, v)| (k, v) == (key, value)) {
                return Err(format!("{key:?}: {value:?} lost but is not listed"));
            }
        } else if found.get(key) != Some(value) {
            return Err(format!("{key:?} does not have its newest value {value:?}"));
        }
    }
    match conflicts.len() {
        _ if losers == 0 => Err("no writes conflicted: this proves nothing".to_owned()),
        listed if listed != losers => Err(format!("{losers} writes lost, {listed} are listed")),
        _ => Ok(()),
    }
}
