//! Cases for streams.

use super::*;

pub(super) const CASES: Cases =
    Cases { name: "streams", kind: "stream", contents: &[], words: &[], templates: &[] };
