//! Key groups: the keys that a sharded namespace keeps together.
//!
//! A key's group is its prefix through the first `}`, or else the whole key. The keys of a group are adjacent in key order,
//! so a split at the start of a group divides none.

use crate::key::prefix_end;

/// The group of a key.
pub fn of(key: &[u8]) -> &[u8] {
    key.iter().position(|byte| *byte == b'}').map_or(key, |at| &key[..=at])
}

/// Whether all keys from `start` up to `end`, which is exclusive, are in one group.
pub fn holds_range(start: &[u8], end: Option<&[u8]>) -> bool {
    let group = of(start);
    let group_end = match group.ends_with(b"}") {
        true => prefix_end(group),
        false => Some([group, &[0]].concat().into()),
    };
    end.zip(group_end).is_some_and(|(end, group_end)| *end <= *group_end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_ends_at_the_first_closing_brace() {
        assert_eq!(of(b"bull:{mail}:wait"), b"bull:{mail}");
        assert_eq!(of(b"a}b}c"), b"a}");
        assert_eq!(of(b"{open"), b"{open");
        assert_eq!(of(b""), b"");
    }

    #[test]
    fn a_range_is_in_one_group_only_if_no_other_key_fits() {
        assert!(holds_range(b"{a}1", Some(b"{a}9")) && holds_range(b"{a}", Some(b"{a~")));
        assert!(holds_range(b"key", Some(b"key\0")));
        assert!(!holds_range(b"key", Some(b"kez")) && !holds_range(b"{a}", Some(b"{a~0")));
        assert!(!holds_range(b"{a}", None));
    }
}
