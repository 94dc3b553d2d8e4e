//! Copies and compares the libraries of functions. A Redis server has one library of a name for all its databases.

use super::copier::Copier;
use super::database::Database;
use super::side::{Pair, Side};
use crate::exit::Error;
use bytes::Bytes;
use std::collections::HashMap;

fn name_of(code: &Bytes) -> Option<String> {
    Some(rdb_redis_server::library_of(code).ok()?.name)
}

impl Database {
    /// Loads those that have changed in the source, unless another client has replaced their copy.
    fn load_libraries(&mut self, target: &mut dyn Side, all: Vec<Bytes>) -> Result<(), Error> {
        let mut changed =
            Vec::from_iter(all.iter().filter(|it| !self.libraries.contains(it)).cloned());
        if !changed.is_empty() && !self.libraries.is_empty() {
            let found = target.libraries(&self.pair)?;
            let foreign =
                Vec::from_iter(self.libraries.iter().filter(|it| !found.contains(it)).map(name_of));
            changed.retain(|it| !foreign.contains(&name_of(it)));
        }
        target.load_libraries(&self.pair, &changed).map(|()| self.libraries = all)
    }
}

impl Copier {
    pub(super) fn copy_libraries(&mut self) -> Result<(), Error> {
        let Copier { options, source, target, databases, status, .. } = self;
        let mut first = HashMap::new();
        target.host.check_lease()?;
        for database in databases {
            let namespace = database.pair.namespace.clone();
            let mut is_consistent = |code: &Bytes| {
                let Some(name) = name_of(code) else { return true };
                let (kept, owner) =
                    first.entry(name.clone()).or_insert((code.clone(), namespace.clone()));
                if kept != code {
                    let what = format!("library {name} of namespace {namespace}");
                    status.lock().list(what.as_bytes(), &format!("namespace {owner} has another version. Remove the outdated one with FUNCTION DELETE"));
                }
                kept == code
            };
            let all = source
                .libraries(&database.pair)
                .map(|all| Vec::from_iter(all.into_iter().filter(&mut is_consistent)));
            match all.and_then(|all| database.load_libraries(&mut *target.side, all)) {
                Err(error) if !options.mode.follow => status
                    .lock()
                    .list(format!("the functions of {namespace}").as_bytes(), &error.to_string()),
                copied => copied?,
            }
        }
        Ok(())
    }

    /// The first lines of the libraries that the target lacks. It may have more.
    pub(super) fn missing_libraries(&mut self, pair: &Pair) -> Result<Vec<Bytes>, Error> {
        let wanted = self.source.libraries(pair)?;
        let found =
            if wanted.is_empty() { Vec::new() } else { self.target.side.libraries(pair)? };
        let first_line =
            |code: &Bytes| code.slice(..code.iter().position(|it| *it == b'\n').unwrap_or(0));
        Ok(wanted.iter().filter(|it| !found.contains(it)).map(first_line).collect())
    }
}
