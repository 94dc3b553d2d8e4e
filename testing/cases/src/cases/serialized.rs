//! Cases for `DUMP` and `RESTORE`. The two servers give different payloads for one value.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "serialized",
    kind: "",
    contents: &[],
    words: &[("payload", &[STRING, STRING, SET, SET, EMPTY_SET, "no checksum", ""])],
    templates: &[(exact, EXACT), (shape, &["DUMP $key"])],
};

const STRING: &str = "\x00\x01v\x09\x00A\u{fa}\u{9f}\x7eM\u{be}\u{e9}\x7f";
const SET: &str = "\x02\x02\x01a\x01b\x09\x00\x2e\u{96}p\u{e9}\u{bf}\u{85}\x5e\u{bc}";
const EMPTY_SET: &str = "\x02\x00\x09\x00\u{ea}\x3ch\u{cc}\u{cf}\x0fZY";

const EXACT: &[&str] = &[
    "{RESTORE|RESTORE-ASKING} $key {0|0|100000000|-1|x} $payload [REPLACE] [[IDLETIME $count]] [[FREQ $count|x]]",
    "RESTORE $key $mstime $payload ABSTTL [REPLACE]",
];
