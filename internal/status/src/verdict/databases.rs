//! Finds the stores whose configuration contradicts the cluster's mapping of Redis databases.

use super::Verdict;
use crate::text;
use crate::view::name;
use rdb_proto::admin::ClusterStatusResponse;
use std::collections::{BTreeMap, BTreeSet};

impl Verdict {
    pub(super) fn note_declared_databases(&mut self, answer: &ClusterStatusResponse) {
        let mut stores = BTreeMap::<_, Vec<u32>>::new();
        for store in answer.stores.iter().filter(|_| !answer.databases.is_empty()) {
            let declared = store.status.iter().flat_map(|it| &it.declared_databases);
            let flags = Vec::from_iter(declared.flat_map(|it| it.differences(&answer.databases)));
            if !flags.is_empty() {
                stores.entry(flags).or_default().push(name(store).0);
            }
        }
        self.notes.extend(stores.into_iter().map(|(flags, stores)| {
            format!(
                "the configuration of {} has {}, but the cluster's mapping of Redis databases holds: \
                 correct the configuration, or run `flaredb cluster databases`",
                text::stores(&stores),
                super::abbreviate_list(&flags)
            )
        }));
        for first in &answer.first_databases {
            let others = answer.first_databases.iter().flat_map(|it| &it.mapped);
            let adopted = others.filter(|(number, name)| {
                answer.databases.get(number) == Some(name) && !first.mapped.contains_key(number)
            });
            let flags = BTreeSet::from_iter(
                adopted.map(|(number, name)| format!("--resp-db {number}={name}")),
            );
            if !flags.is_empty() {
                self.notes.push(format!(
                    "store {} lacked {}, which the cluster has adopted from another store: any keys that its clients wrote before \
                     are in the database's usual namespace. Setting a database with `flaredb cluster databases` ends this note",
                    first.store_id,
                    super::abbreviate_list(&Vec::from_iter(flags))
                ));
            }
        }
    }
}
