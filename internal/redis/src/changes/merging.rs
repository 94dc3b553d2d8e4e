//! Turns changes into the form that an eventual namespace merges.
//!
//! Invariant: removing elements never deletes or replaces their key, which would hide elements that other stores have
//! added concurrently.

use super::{Changes, Rows};
use rdb_types::collection::Kind;

impl Changes {
    /// Makes a change of type replace its key. An eventual namespace merges the rows of a collection that was only
    /// emptied, even if it was filled again. No command may run on the changes afterwards.
    pub fn prepare_to_merge(&mut self) {
        for (key, rows) in &mut self.rows {
            let kind = self.writes.get(key).and_then(Option::as_ref).map(|value| value.kind);
            if rows.is_emptied && !rows.has_one_kind(kind) {
                rows.is_emptied = false;
                rows.writes.retain(|_, value| value.is_some());
            }
        }
    }
}

impl Rows {
    /// Whether all member rows are of one kind, which is `kind` if that is given.
    fn has_one_kind(&self, kind: Option<Kind>) -> bool {
        let mut kinds = self.writes.keys().filter_map(|subkey| Kind::of_member(subkey));
        let first = kind.or_else(|| kinds.next());
        kinds.all(|other| Some(other) == first)
    }
}
