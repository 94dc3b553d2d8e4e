//! Cases for HyperLogLog. Valkey stores the count of a single key, so that is taken from a copy.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "sketches",
    kind: "string",
    contents: &[],
    words: &[("sketch", &["s1", "s2", "s3"])],
    templates: &[(exact, EXACT)],
};

const EXACT: &[&str] = &[
    "PFADD $sketch [$value] [$member] [$value]",
    "PFADD $sketch $value $member $int $glob",
    "PFADD $key $member ; DEL @1",
    "PFCOUNT [$sketch {$sketch|$key}]",
    "COPY $sketch counted ; PFCOUNT counted ; DEL counted",
    "PFMERGE $sketch [$sketch] [$sketch] [$key]",
    "{GET|DEL|TYPE|PERSIST} $sketch",
    "EXPIREAT $sketch $time",
    "PFADD damaged a ; {APPEND damaged hello|SETRANGE damaged {0|4} x} ; {PFCOUNT|PFMERGE s1} damaged ; DEL damaged",
];
