//! Cases for lists.

use super::*;

pub(super) const CASES: Cases =
    Cases { name: "lists", kind: "list", contents: &[], words: &[], templates: &[] };
