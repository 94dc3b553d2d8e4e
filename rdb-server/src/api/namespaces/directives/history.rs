//! Decides which directives a store gives to the databases. No I/O.
//!
//! The policies belong to the cluster, and a file only to one store. That file may be out of date, so in a cluster it
//! takes effect only when somebody edits or reloads it.

use rdb_proto::policies::{DIRECTIVES, Directive};
use rdb_proto::raft::NamespaceRow;
use std::collections::{BTreeMap, BTreeSet};

/// Values by the name of their directive.
pub(super) type Directives = BTreeMap<String, String>;

/// The directives that take effect together. A size with another policy than its own could evict what neither would.
pub(super) fn groups() -> [&'static [Directive]; 2] {
    [&DIRECTIVES[..2], &DIRECTIVES[2..]]
}

/// The values of a group that a database lacks.
///
/// Once the file changes one, those that it omits take their defaults, as in Redis. Until then, they stay as they were set.
/// They also stay in a protected database, which no combination can make evict more.
pub(super) fn missing_in(
    row: &NamespaceRow,
    group: &[Directive],
    file: &Directives,
    due: &Directives,
) -> Directives {
    let is_replaced = !row.is_protected()
        && group.iter().any(|(name, value_in)| {
            file.contains_key(*name) && due.get(*name).is_some_and(|it| *it != value_in(row))
        });
    let missing = group.iter().filter_map(|(name, value_in)| {
        let default = || is_replaced.then(|| value_in(&NamespaceRow::default()));
        let value = due.get(*name).cloned().or_else(default)?;
        (value != value_in(row)).then(|| ((*name).to_owned(), value))
    });
    missing.collect()
}

/// Why a store considers its directives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    /// The first start with directives of a store that did not found its cluster. It applies none.
    Join,
    /// A start in a cluster applies those that are new or edited.
    MemberStart,
    /// A lone store also applies the others again, as Redis does, but not those that it joined a cluster with.
    LoneStart,
    /// A reload applies all.
    Reload,
}

/// What a store remembers of its last start or reload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    /// The directives that it had. Release 0.5.0 did not record them.
    seen: Directives,
    /// Those of them that it has ever applied, and so must reset once they are removed.
    applied: BTreeSet<String>,
}

impl History {
    /// Reads a line `NAME VALUE` for each directive that was seen, and a line `NAME` for each that was applied.
    pub(super) fn parse(text: &str) -> History {
        let mut history = History::default();
        for line in text.lines() {
            match line.split_once(' ') {
                Some((name, value)) => _ = history.seen.insert(name.to_owned(), value.to_owned()),
                None => _ = history.applied.insert(line.to_owned()),
            }
        }
        history
    }

    pub(super) fn to_text(&self) -> String {
        let seen = self.seen.iter().map(|(name, value)| format!("{name} {value}\n"));
        seen.chain(self.applied.iter().map(|name| format!("{name}\n"))).collect()
    }

    /// The values that every database is to get, and the history after that.
    pub(super) fn plan(&self, file: &Directives, occasion: Occasion) -> (Directives, History) {
        let (mut due, mut applied) = (Directives::new(), BTreeSet::new());
        for group in groups() {
            let given = || group.iter().filter_map(|(name, _)| file.get_key_value(*name));
            let is_due = given().any(|(name, value)| match occasion {
                Occasion::Join => false,
                Occasion::Reload => true,
                Occasion::LoneStart if self.applied.contains(name) => true,
                Occasion::LoneStart | Occasion::MemberStart => self.seen.get(name) != Some(value),
            });
            for (name, value_in) in group {
                let was_applied = self.applied.contains(*name);
                let value = match file.get(*name) {
                    Some(value) => is_due.then(|| value.clone()),
                    None => was_applied.then(|| value_in(&NamespaceRow::default())),
                };
                due.extend(value.map(|value| ((*name).to_owned(), value)));
                let stays = file.contains_key(*name) && (is_due || was_applied);
                applied.extend(stays.then(|| (*name).to_owned()));
            }
        }
        (due, History { seen: file.clone(), applied })
    }
}

#[cfg(test)]
mod tests {
    use super::Occasion::{Join, LoneStart, MemberStart, Reload};
    use super::*;

    /// Follows a store through its files. Each step has an occasion, the file, and the directives that are due.
    fn check(stored: &str, steps: &[(Occasion, &str, &str)]) {
        let mut stored = stored.to_owned();
        for (occasion, file, expected) in steps {
            let (due, next) = History::parse(&stored).plan(&History::parse(file).seen, *occasion);
            assert_eq!(due, History::parse(expected).seen, "{occasion:?} with {file:?}");
            stored = next.to_text();
        }
    }

    const CACHE: &str = "maxmemory 9\nmaxmemory-policy allkeys-lru";
    const RESET: &str = "maxmemory 0\nmaxmemory-policy noeviction";

    #[test]
    fn the_lines_that_a_store_joined_with_change_nothing_even_when_they_are_removed() {
        check("", &[(Join, CACHE, ""), (MemberStart, CACHE, ""), (MemberStart, "", "")]);
        check("", &[(Join, CACHE, ""), (Reload, "", "")]);
        // A recovery has left it alone.
        check("", &[(Join, CACHE, ""), (LoneStart, CACHE, "")]);
        check("", &[(Join, CACHE, ""), (Reload, CACHE, CACHE), (Reload, "", RESET)]);
    }

    #[test]
    fn a_member_applies_each_edit_once_and_a_lone_store_everything() {
        let edited = "maxmemory 7\nmaxmemory-policy allkeys-lru";
        let steps = [
            (MemberStart, CACHE, CACHE),
            (MemberStart, CACHE, ""),
            (MemberStart, edited, edited),
            (LoneStart, edited, edited),
            (MemberStart, "", RESET),
            (LoneStart, "", ""),
        ];
        check("", &steps);
    }

    #[test]
    fn the_history_of_release_0_5_0_lacks_values_so_any_may_be_an_edit() {
        let stored = "maxmemory\nmaxmemory-policy\n";
        check(stored, &[(MemberStart, CACHE, CACHE), (MemberStart, CACHE, "")]);
        check(stored, &[(MemberStart, "", RESET)]);
    }
}
