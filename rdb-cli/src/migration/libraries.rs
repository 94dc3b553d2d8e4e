//! Copies and compares the libraries of functions. A Redis server has one library of a name for all its databases.

use super::copier::Copier;
use super::database::Database;
use super::progress::Status;
use super::side::Pair;
use crate::exit::Error;
use bytes::Bytes;
use std::collections::HashMap;

fn name_of(code: &Bytes) -> Option<String> {
    Some(rdb_redis_server::library_of(code).ok()?.name)
}

/// Whether two libraries cannot be loaded together, because they have a function of the same name.
fn collide(one: &Bytes, other: &Bytes) -> bool {
    let [Ok(one), Ok(other)] = [one, other].map(|it| rdb_redis_server::library_of(it)) else {
        return false;
    };
    let has = |name: &str| one.functions.iter().any(|it| it.name.eq_ignore_ascii_case(name));
    one.name != other.name && other.functions.iter().any(|it| has(&it.name))
}

/// Whether a name keeps two different libraries from being loaded together.
pub(crate) fn clash(one: &Bytes, other: &Bytes) -> bool {
    one != other && (name_of(one) == name_of(other) || collide(one, other))
}

/// Fails if a namespace that gets no keys would lose a library, which may be another application's.
pub(crate) fn check_kept(own: &[Bytes], new: &[Bytes]) -> Result<(), Error> {
    let replaced = own.iter().find(|old| new.iter().any(|it| clash(old, it))).and_then(name_of);
    replaced.map_or(Ok(()), |name| Err(Error::Io(format!("it keeps its own library {name}"))))
}

/// Leaves out and lists the `new` libraries that would replace one of a namespace's `own`.
pub(crate) fn without_clashes(
    new: &[Bytes],
    own: &[Bytes],
    pair: &Pair,
    status: &Status,
) -> Vec<Bytes> {
    let is_free = |code: &&Bytes| {
        let Some(kept) = own.iter().find(|it| clash(it, code)).and_then(name_of) else {
            return true;
        };
        let what = format!("library {}", name_of(code).unwrap_or_default());
        let why = format!(
            "namespace {} keeps its own library {kept}; --overwrite replaces it",
            pair.namespace
        );
        status.lock().list(what.as_bytes(), &why);
        false
    };
    new.iter().filter(is_free).cloned().collect()
}

/// The warning about a database without keys.
pub(crate) fn lacks_functions(pair: &Pair, error: &Error) -> String {
    format!("warning: the empty database {} gets no functions: {error}", pair.database)
}

impl Copier {
    pub(super) fn copy_libraries(&mut self) -> Result<(), Error> {
        self.target.host.check_lease()?;
        let (mut first, mut wanted) = (HashMap::new(), Vec::new());
        for Database { pair, .. } in &self.databases {
            let namespace = &pair.namespace;
            let mut is_consistent = |code: &Bytes| {
                let Some(name) = name_of(code) else { return true };
                let (kept, owner) =
                    first.entry(name.clone()).or_insert((code.clone(), namespace.clone()));
                if kept != code {
                    let what = format!("library {name} of namespace {namespace}");
                    self.status.lock().list(what.as_bytes(), &format!("namespace {owner} has another version. Remove the outdated one with FUNCTION DELETE"));
                }
                kept == code
            };
            let all = self.source.libraries(pair);
            wanted.push((
                pair.clone(),
                all.map(|all| Vec::from_iter(all.into_iter().filter(&mut is_consistent))),
            ));
        }
        let is_complete = wanted.iter().all(|(_, all)| all.is_ok());
        let is_gone = |name: &str| is_complete && !first.contains_key(name);
        for (pair, all) in wanted {
            let all = all.and_then(|all| self.permitted(&pair, all));
            match all.and_then(|all| self.load_libraries(&pair, all, is_gone)) {
                Err(error) if !self.options.mode.follow => self.status.lock().list(
                    format!("the functions of {}", pair.namespace).as_bytes(),
                    &error.to_string(),
                ),
                copied => copied?,
            }
        }
        let all = Vec::from_iter(first.values().map(|(code, _)| code.clone()));
        if all.is_empty() && self.libraries.values().all(Vec::is_empty) {
            return Ok(());
        }
        for pair in self.target.host.for_functions()? {
            // The token may have no grant for a namespace that gets no keys.
            if self.databases.iter().all(|it| it.pair.namespace != pair.namespace)
                && let Err(error) = self
                    .check_replaceable(&pair, &all)
                    .and_then(|()| self.load_libraries(&pair, all.clone(), is_gone))
            {
                self.status.lock().note(&lacks_functions(&pair, &error));
            }
        }
        Ok(())
    }

    /// Fails if a source that may have lost data lacks a library that has been copied from it.
    pub(super) fn survey_libraries(&mut self) -> Result<(), Error> {
        for Database { pair, ledger, .. } in &self.databases {
            if let Some(copied) = self.libraries.get(&pair.namespace).filter(|it| !it.is_empty()) {
                let found = self.source.libraries(pair)?;
                if copied.iter().any(|it| !found.contains(it)) {
                    return Err(self.target.loss(pair, ledger));
                }
            }
        }
        Ok(())
    }

    /// An import replaces the target's own libraries only if it may replace its keys.
    fn permitted(&mut self, pair: &Pair, all: Vec<Bytes>) -> Result<Vec<Bytes>, Error> {
        if all.is_empty() || self.options.may_replace() || self.options.dry_run {
            return Ok(all);
        }
        let mut own = self.target.side.libraries(pair)?;
        let copied = self.libraries.get(&pair.namespace).map_or(&[][..], Vec::as_slice);
        own.retain(|it| copied.iter().all(|copy| name_of(copy) != name_of(it)));
        Ok(without_clashes(&all, &own, pair, &self.status))
    }

    fn check_replaceable(&mut self, pair: &Pair, all: &[Bytes]) -> Result<(), Error> {
        let mut own = self.target.side.libraries(pair)?;
        let copied = self.libraries.get(&pair.namespace).map_or(&[][..], Vec::as_slice);
        own.retain(|it| !copied.contains(it) && !self.options.accepts_loss());
        check_kept(&own, all)
    }

    /// Loads those that have changed in the source, unless another client has replaced their copy.
    ///
    /// Removes the copies of those that are gone from the source. Another library is removed by `--delete` if it is in the way, and by
    /// `--delete --yes` unless it may serve other databases.
    fn load_libraries(
        &mut self,
        pair: &Pair,
        all: Vec<Bytes>,
        is_gone: impl Fn(&str) -> bool,
    ) -> Result<(), Error> {
        let (options, target) = (&self.options, &mut self.target.side);
        let copied = self.libraries.entry(pair.namespace.clone()).or_default();
        let mut changed = Vec::from_iter(all.iter().filter(|it| !copied.contains(it)).cloned());
        let may_remove = options.mode.delete || !copied.is_empty();
        let found = if may_remove { target.libraries(pair)? } else { Vec::new() };
        let foreign = Vec::from_iter(copied.iter().filter(|it| !found.contains(it)).map(name_of));
        changed.retain(|it| !foreign.contains(&name_of(it)));
        let removes_any =
            options.accepts_loss() && (options.is_import || options.database.is_none());
        let outdated = found.iter().filter_map(|old| {
            let (name, is_copy) = (name_of(old)?, copied.contains(old));
            let is_in_the_way = changed.iter().any(|it| collide(old, it));
            let is_outdated = match is_gone(&name) {
                true => is_copy || removes_any || (is_in_the_way && options.mode.delete),
                false => {
                    is_in_the_way && changed.iter().any(|it| name_of(it).as_ref() == Some(&name))
                }
            };
            is_outdated.then_some(name)
        });
        target.load_libraries(pair, &changed, &Vec::from_iter(outdated)).map(|()| *copied = all)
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
