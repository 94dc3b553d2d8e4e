//! Findings about stores that do not accept each other's certificates.
//!
//! Each store reports its own handshakes, because the store that answers may still reach both ends of a broken link.

use super::Verdict;
use crate::view::name;
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::raft::SecurityStatus;
use std::collections::BTreeMap;

fn reports(answer: &ClusterStatusResponse) -> impl Iterator<Item = (u32, &SecurityStatus)> {
    let stores = answer.stores.iter();
    stores.filter_map(|store| Some((name(store).0, store.status.as_ref()?.security.as_ref()?)))
}

/// Whether a store is running, but the answering store cannot connect to it because of TLS.
pub(super) fn is_rejected(answer: &ClusterStatusResponse, store_id: u32) -> bool {
    reports(answer)
        .filter(|(id, _)| *id == answer.answered_by)
        .any(|(_, report)| report.tls_failures.iter().any(|it| it.store_id == store_id))
}

impl Verdict {
    pub(super) fn of_trust(&mut self, answer: &ClusterStatusResponse) {
        for store in &answer.stores {
            let (id, address) = name(store);
            let mut callers: BTreeMap<&str, Vec<String>> = BTreeMap::new();
            for (from, report) in reports(answer) {
                for failure in report.tls_failures.iter().filter(|it| it.store_id == id) {
                    let from = format!("store {from}");
                    callers.entry(&failure.error).or_default().push(from);
                }
            }
            self.degraded.extend(callers.iter().map(|(error, callers)| {
                format!(
                    "store {id} at {address} is running, but {} cannot connect to it ({error}): correct \
                     the certificate or the CA file, and the stores reconnect without a restart",
                    callers.join(" and ")
                )
            }));
        }
        for (id, _) in reports(answer).filter(|(_, report)| report.trusts_removed_ca) {
            self.degraded.push(format!(
                "store {id} still trusts a CA that was removed from its CA file, because its own \
                 certificate is not valid without that CA: give it one from a CA in the file"
            ));
        }
    }
}
