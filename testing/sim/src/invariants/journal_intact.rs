//! A journal's engine holds exactly the batches that were written, less those that a crash lost.
//!
//! This is checked after every restart and at the end. The observers read the model instead of the journal, so they would
//! notice a difference only through its consequences.

use rdb_storage::{Family, KeyRange, View};

/// The invariant's name in reports.
pub const NAME: &str = "journal intact";

/// Compares every row of a store's `journal` with its `model`.
///
/// # Errors
/// A row differs, or cannot be read.
pub fn check(
    store: impl std::fmt::Display,
    journal: &dyn View,
    model: &dyn View,
) -> Result<(), String> {
    for family in Family::ALL {
        let [mut found, mut expected] = [journal, model].map(|view| {
            let rows = view.scan(family, &KeyRange::all(), false);
            rows.map(|row| row.map_err(|error| format!("store {store}: {error}")))
        });
        loop {
            match (found.next().transpose()?, expected.next().transpose()?) {
                (None, None) => break,
                (found, expected) if found == expected => {}
                (found, expected) => {
                    let family = family.name();
                    return Err(format!(
                        "store {store} has {found:?} in {family} instead of {expected:?}"
                    ));
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_storage::{Engine, MemoryEngine, WriteBatch};

    fn holding(rows: &[(&str, &str)]) -> MemoryEngine {
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::new());
        rows.iter().for_each(|(key, value)| batch.put(Family::RaftLog, key, value));
        engine.write(&batch).unwrap();
        engine
    }

    #[test]
    fn a_missing_changed_or_extra_row_is_reported() {
        let model = holding(&[("a", "1")]);
        check(1, &holding(&[("a", "1")]), &model).unwrap();
        for journal in [holding(&[]), holding(&[("a", "2")]), holding(&[("a", "1"), ("b", "1")])] {
            assert!(check(1, &journal, &model).is_err());
        }
    }
}
