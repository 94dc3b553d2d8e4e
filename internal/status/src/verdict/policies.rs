//! Findings about stores whose configuration names another policy than a namespace has.
//!
//! They are notes, because `CONFIG SET` and `flaredb ns update` are meant to override a file.

use super::abbreviate_list;
use super::namespaces::{Findings, Kind};
use crate::text;
use crate::view::name;
use rdb_proto::admin::ClusterStatusResponse;
use rdb_proto::policies::{DIRECTIVES, POLICIES};
use rdb_proto::raft::{NamespaceRow, StoreStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const OF_DIRECTIVES: &str =
    "correct the file, or apply it with `flaredb reload`, which makes no protected namespace evict";
const OF_DECLARATIONS: &str = "correct the file, or run `flaredb ns update`";

pub(super) fn mismatch_findings(answer: &ClusterStatusResponse) -> Findings {
    let mut found = BTreeMap::<_, (BTreeSet<u32>, BTreeSet<&str>)>::new();
    for store in &answer.stores {
        let Some(status) = &store.status else { continue };
        for row in answer.namespaces.iter().filter(|row| !row.deleted) {
            let kinds = [
                (directives(status, row), OF_DIRECTIVES),
                (declarations(status, row), OF_DECLARATIONS),
            ];
            for (differences, remedy) in kinds.into_iter().filter(|it| !it.0.is_empty()) {
                let (stores, namespaces) = found.entry((differences, remedy)).or_default();
                stores.insert(name(store).0);
                namespaces.insert(&row.name);
            }
        }
    }
    let describe = |((differences, remedy), (stores, namespaces)): ((Vec<String>, _), _)| {
        let text = format!(
            "policy mismatch in {}: the configuration of {} has {}. The cluster's policy holds: {remedy}",
            abbreviate_list(&Vec::<&str>::from_iter(namespaces)),
            text::stores(&Vec::from_iter(stores)),
            differences.join(" and ")
        );
        (Kind::DeclaresPolicy, text)
    };
    found.into_iter().map(describe).collect()
}

fn directives(status: &StoreStatus, row: &NamespaceRow) -> Vec<String> {
    let of_row = DIRECTIVES.iter().filter(|_| status.databases.contains(&row.name));
    of_row
        .filter_map(|(name, value_in)| differs(name, status.directives.get(*name)?, &value_in(row)))
        .collect()
}

fn declarations(status: &StoreStatus, row: &NamespaceRow) -> Vec<String> {
    let Some(declared) = status.declared.iter().find(|it| it.name == row.name) else {
        return Vec::new();
    };
    let (policies, keyspace_events) = (declared.policies.clone(), declared.keyspace_events);
    let declared = NamespaceRow { policies, keyspace_events, ..NamespaceRow::default() };
    let duration = |it: Duration| format!("{it:?}");
    let given = POLICIES.iter().filter(|policy| policy.is_set(&declared));
    let shown = given.map(|policy| (policy.show(&declared, duration), policy.show(row, duration)));
    shown
        .filter_map(|((name, configured), (_, actual))| differs(name, &configured, &actual))
        .collect()
}

fn differs(name: &str, configured: &str, actual: &str) -> Option<String> {
    (configured != actual).then(|| format!("{name} {configured:?} instead of {actual:?}"))
}
