//! The namespace of each Redis database number.
//!
//! Stores that disagreed about it would let two clients take the same lock, so the cluster holds it. A store's configuration
//! only declares it. A new or upgraded cluster merges the declarations of the first majority of its stores, so one that lacks a flag
//! hides nothing. Later, a store can only add a number that has never had a meaning.
//!
//! Invariant: after that majority, only [`MetaState::set_databases`] changes the namespace of a number.

use super::{MetaState, Rows, not_initialised};
use rdb_proto::migrations::SetDatabasesRequest;
use rdb_proto::raft::{ClusterRow, DeclareDatabases, RedisDatabases};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::NamespaceName;
use std::collections::BTreeMap;

/// Databases 1 to this one can exist without being mapped.
const LAST_NUMBERED: u32 = 15;
/// The mapping is one row, which every change of the cluster's settings rewrites.
const MAX_MAPPED: usize = 1024;

/// The namespace of a number that is not mapped.
fn unmapped(number: u32, has_numbered: bool) -> Option<String> {
    match number {
        0 => Some(NamespaceName::DEFAULT.to_owned()),
        1..=LAST_NUMBERED if has_numbered => Some(format!("db{number}")),
        _ => None,
    }
}

/// The namespace of each database.
pub fn namespaces_of(cluster: &ClusterRow) -> BTreeMap<u32, String> {
    let usual = |number| Some((number, unmapped(number, cluster.numbered_databases)?));
    let mapped = cluster.databases.iter().flat_map(|it| it.mapped.clone());
    (0..=LAST_NUMBERED).filter_map(usual).chain(mapped.filter(|it| !it.1.is_empty())).collect()
}

impl MetaState {
    /// The cluster's row as it is after a store's declaration. The store goes by it even before that is applied.
    pub fn with_declared(&self, declared: &DeclareDatabases) -> Option<ClusterRow> {
        let mut cluster = self.cluster.clone()?;
        let databases = cluster.databases.get_or_insert_with(|| RedisDatabases {
            undeclared_stores: self.stores.keys().map(|store| store.get().into()).collect(),
            ..RedisDatabases::default()
        });
        let is_first = databases.undeclared_stores.contains(&declared.store_id);
        let is_adopted = is_first && databases.first.len() <= databases.undeclared_stores.len();
        databases.undeclared_stores.retain(|store| *store != declared.store_id);
        databases.first.extend(is_first.then(|| declared.clone()));
        for (number, name) in &declared.mapped {
            if (is_adopted || *number > LAST_NUMBERED) && databases.mapped.len() < MAX_MAPPED {
                databases.mapped.entry(*number).or_insert_with(|| name.clone());
            }
        }
        if is_adopted && let Some(has_numbered) = declared.has_numbered {
            cluster.numbered_databases = has_numbered;
        }
        Some(cluster)
    }

    /// The namespace of database 0.
    pub fn database_0(&self) -> &str {
        let databases = self.cluster.as_ref().and_then(|it| it.databases.as_ref());
        databases.and_then(|it| it.mapped.get(&0)).map_or(NamespaceName::DEFAULT, String::as_str)
    }

    pub(crate) fn declare_databases(&mut self, declared: &DeclareDatabases) -> Result<Rows, Error> {
        let cluster = self.with_declared(declared).ok_or_else(not_initialised)?;
        Ok(self.put_databases(cluster))
    }

    /// Maps numbers to namespaces. An empty name gives a number its usual meaning.
    ///
    /// # Errors
    /// A name is invalid, or there would be too many databases.
    pub fn set_databases(&mut self, request: &SetDatabasesRequest) -> Result<Rows, Error> {
        let invalid = |why: String| Error::invalid("namespaces", why).outcome(Outcome::NotApplied);
        let mut cluster = self.cluster.clone().ok_or_else(not_initialised)?;
        let databases = cluster.databases.get_or_insert_default();
        // A store that has been down since the upgrade must not undo this.
        databases.undeclared_stores.clear();
        databases.first.clear();
        for (number, name) in &request.namespaces {
            if name.is_empty() && *number <= LAST_NUMBERED {
                databases.mapped.remove(number);
            } else if name.is_empty() {
                // The empty name keeps a store from declaring it again.
                databases.mapped.entry(*number).and_modify(String::clear);
            } else {
                let name = NamespaceName::parse(name).map_err(|it| invalid(it.to_string()))?;
                databases.mapped.insert(*number, name.to_string());
            }
        }
        if databases.mapped.len() > MAX_MAPPED {
            return Err(invalid(format!("a cluster can map at most {MAX_MAPPED} databases")));
        }
        Ok(self.put_databases(cluster))
    }

    fn put_databases(&mut self, mut cluster: ClusterRow) -> Rows {
        let mut rows = Rows::new();
        cluster.databases.get_or_insert_default().revision += 1;
        self.put_cluster(&mut rows, cluster);
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rdb_types::StoreId;

    #[test]
    fn only_the_first_declarations_and_the_command_change_a_database() {
        let cluster = ClusterRow { numbered_databases: true, ..ClusterRow::default() };
        let mut tables = MetaState { cluster: Some(cluster), ..MetaState::default() };
        for store in [1, 2, 3] {
            tables.stores.insert(StoreId::new(store).unwrap(), Default::default());
        }
        let map =
            |pairs: &[(u32, &str)]| pairs.iter().map(|(n, it)| (*n, (*it).to_owned())).collect();
        let mut declare = |store_id, pairs: &[(u32, &str)]| {
            let declared = DeclareDatabases { store_id, mapped: map(pairs), has_numbered: None };
            tables.declare_databases(&declared).unwrap();
            let all = namespaces_of(tables.cluster.as_ref().unwrap());
            [0, 1, 20].map(|number| all.get(&number).cloned().unwrap_or_default())
        };
        assert_eq!(declare(1, &[]), ["default", "db1", ""]);
        assert_eq!(declare(2, &[(0, "app")]), ["app", "db1", ""]);
        assert_eq!(declare(3, &[(0, "other"), (1, "minority")]), ["app", "db1", ""]);
        assert_eq!(declare(1, &[(1, "late")]), ["app", "db1", ""]);
        assert_eq!(declare(4, &[(1, "joined"), (20, "db20")]), ["app", "db1", "db20"]);

        let set = |pairs| SetDatabasesRequest { namespaces: map(pairs) };
        assert!(tables.set_databases(&set(&[(0, "no name")])).is_err());
        tables.set_databases(&set(&[(0, ""), (20, "")])).unwrap();
        let again =
            DeclareDatabases { store_id: 4, mapped: map(&[(20, "db20")]), has_numbered: None };
        assert_eq!(namespaces_of(&tables.with_declared(&again).unwrap()).get(&20), None);
        assert_eq!(tables.database_0(), "default");
    }
}
