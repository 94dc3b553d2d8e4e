//! A switch starts without a request only if all stores' config files declare its target mode.

use rdb_types::{Mode, StoreId};
use std::collections::BTreeMap;

/// The invariant's name in reports.
pub const NAME: &str = "a switch by votes has all of them";

/// Checks a switch attempt that began without a request. `files` lists the modes that each store's file declared, with
/// their start times.
///
/// # Errors
/// Some file has not declared the target at any time since `from_ms`.
pub fn check(
    attempt: u64,
    target: Mode,
    files: &BTreeMap<StoreId, Vec<(u64, Mode)>>,
    from_ms: u64,
) -> Result<(), String> {
    for (store, declared) in files {
        let ends = declared.iter().skip(1).map(|(at_ms, _)| *at_ms);
        let ends = ends.chain([u64::MAX]);
        let mut times = declared.iter().zip(ends);
        if !times.any(|((_, mode), ends_ms)| *mode == target && ends_ms > from_ms) {
            return Err(format!(
                "attempt {attempt} to switch to {target} began without a request, but the config file of store {store} has not declared that mode since {from_ms} ms: {declared:?}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_a_missing_vote() {
        let files = |last: &[(u64, Mode)]| {
            let one = StoreId::new(1).unwrap();
            let two = StoreId::new(2).unwrap();
            let voted = vec![(0, Mode::Strong), (900, Mode::Eventual)];
            [(one, voted), (two, last.to_vec())].into()
        };
        let check = |last: &[(u64, Mode)]| check(7, Mode::Eventual, &files(last), 500);
        check(&[(0, Mode::Strong), (800, Mode::Eventual)]).unwrap();
        assert!(check(&[(0, Mode::Strong)]).is_err());
        // A vote withdrawn after `from_ms` may have been counted. One withdrawn earlier may not.
        let withdrawn = |at_ms| [(0, Mode::Eventual), (at_ms, Mode::Strong)];
        check(&withdrawn(600)).unwrap();
        assert!(check(&withdrawn(400)).is_err());
    }
}
