//! Cases for sets.

use super::*;

pub(super) const CASES: Cases =
    Cases { name: "sets", kind: "set", contents: &[], words: &[], templates: &[] };
