//! Cases for hashes.

use super::*;

pub(super) const CASES: Cases =
    Cases { name: "hashes", kind: "hash", contents: &[], words: &[], templates: &[] };
