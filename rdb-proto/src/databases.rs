//! Compares a store's declaration of the Redis databases with the cluster's mapping.

use crate::raft::DeclareDatabases;
use std::collections::BTreeMap;

impl DeclareDatabases {
    /// The declared settings that the mapping contradicts, as flags.
    pub fn differences(&self, mapping: &BTreeMap<u32, String>) -> Vec<String> {
        let mapped = self.mapped.iter().filter(|(number, name)| mapping.get(number) != Some(name));
        let mapped = mapped.map(|(number, name)| format!("--resp-db {number}={name}"));
        let has_numbered = (1..=15).all(|number| mapping.contains_key(&number));
        let numbered = self.has_numbered.filter(|declared| *declared != has_numbered);
        mapped.chain(numbered.map(|declared| format!("--numbered-databases {declared}"))).collect()
    }
}
