//! Combines the states of a restore in a namespace's regions. An interrupted step has reached only some of them. No I/O.
//!
//! # Invariants
//!
//! - A restore that has opened a region can only be finished, because clients may have written there.
//! - Any other can be aborted.

use rdb_proto::backup::{Target, restore_request::Step};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::Reason;

/// The state of the whole namespace.
pub(super) fn combine(parts: &[Target]) -> Target {
    let closed = parts.iter().find(|part| part.restoring);
    let first = closed.or(parts.first()).copied().unwrap_or_default();
    let is_one_restore = parts.iter().all(|part| part.restore_id == first.restore_id);
    let has_source = first.restoring || parts.iter().all(|part| part.source == first.source);
    let restore_id = if is_one_restore { first.restore_id } else { 0 };
    Target {
        keys: parts.iter().map(|part| part.keys).sum(),
        source: if has_source { first.source } else { 0 },
        restore_id,
        finishing: restore_id != 0 && first.restoring && parts.iter().any(|part| !part.restoring),
        ..first
    }
}

/// For each region, whether the first or last step of restore `id` must leave it out.
///
/// # Errors
/// A region would reject the step, after others had taken it.
pub(super) fn left_out(id: u64, step: &Step, parts: &[Target]) -> Result<Vec<bool>, Error> {
    let Step::Begin(begin) = step else {
        let is_abort = parts.iter().any(|part| (part.restore_id, part.source) == (id, 0));
        return Ok(parts.iter().map(|part| is_abort && !part.restoring).collect());
    };
    let is_in_use = |part: &Target| part.keys > 0 && !part.restoring && part.restore_id != id;
    let (in_use, whole) = (Vec::from_iter(parts.iter().map(is_in_use)), combine(parts));
    let text = if !in_use.contains(&true) {
        return Ok(in_use);
    } else if !whole.restoring {
        "the namespace holds data"
    } else if whole.finishing {
        "an interrupted restore has opened a part of the namespace: run that restore again"
    } else if begin.source != 0 {
        "a part of the namespace is open and holds data: `flaredb backup restore --abort` opens the rest"
    } else {
        return Ok(in_use);
    };
    Err(Error::new(Reason::AlreadyExists, text).outcome(Outcome::NotApplied))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_proto::backup::{Begin, Finish};

    const SOURCE: u64 = 77;

    fn open(restore_id: u64, source: u64, keys: u64) -> Target {
        Target { restore_id, source, keys, ..Target::default() }
    }

    fn closed(restore_id: u64, source: u64) -> Target {
        Target { restoring: true, ..open(restore_id, source, 1) }
    }

    fn begin(source: u64, parts: &[Target]) -> Option<Vec<bool>> {
        left_out(9, &Step::Begin(Begin { source, revision: 0 }), parts).ok()
    }

    #[test]
    fn a_restore_that_has_opened_a_region_can_only_be_finished() {
        let parts = [open(1, SOURCE, 0), open(1, SOURCE, 5), closed(1, SOURCE)];
        assert_eq!(combine(&parts), Target { keys: 6, finishing: true, ..closed(1, SOURCE) });
        assert_eq!((begin(SOURCE, &parts), begin(0, &parts)), (None, None));
    }

    #[test]
    fn an_interrupted_first_step_is_not_taken_for_the_last() {
        let parts = [closed(2, SOURCE), open(1, SOURCE, 0)];
        assert!(!combine(&parts).finishing);
        assert_eq!(begin(SOURCE, &parts), Some(vec![false, false]));
    }

    #[test]
    fn only_an_abort_leaves_out_the_regions_in_use() {
        let parts = [closed(1, SOURCE), open(0, 0, 5)];
        assert_eq!((begin(SOURCE, &parts), begin(0, &parts)), (None, Some(vec![false, true])));
        let finish = |first| left_out(9, &Step::Finish(Finish {}), &[first, parts[1]]).unwrap();
        assert_eq!(finish(closed(9, 0)), [false, true]);
        assert_eq!(finish(closed(9, SOURCE)), [false, false]);
        assert_eq!(begin(0, &[open(0, 0, 0), open(0, 0, 5)]), None, "nothing to abort");
    }

    #[test]
    fn a_namespace_is_restored_only_if_all_regions_are() {
        assert_eq!(combine(&[open(1, SOURCE, 5), open(1, SOURCE, 0)]).source, SOURCE);
        assert_eq!(combine(&[open(1, SOURCE, 5), open(2, 0, 0)]).source, 0);
    }
}
