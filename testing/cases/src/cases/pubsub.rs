//! Cases for the pub/sub commands that can run in a transaction. There are no subscribers.

use super::*;

pub(super) const CASES: Cases = Cases {
    name: "pubsub",
    kind: "none",
    contents: &[],
    words: &[],
    templates: &[(
        exact,
        &[
            "{PUBLISH|SPUBLISH} $member $value",
            "PUBSUB {CHANNELS|SHARDCHANNELS} [$glob] [$glob]",
            "PUBSUB {NUMSUB|SHARDNUMSUB} [$member] [$member]",
            "PUBSUB NUMPAT [x]",
        ],
    )],
};
