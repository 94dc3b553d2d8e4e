//! Cases for sorted sets.

use super::*;

pub(super) const CASES: Cases =
    Cases { name: "sorted_sets", kind: "zset", contents: &[], words: &[], templates: &[] };
