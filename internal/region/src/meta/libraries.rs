//! The libraries of Redis functions. Each namespace has one row for all of its own.
//!
//! Invariant: within a namespace, the names of libraries are distinct, and so are those of functions in lower case.

use super::{MetaState, Rows, not_found};
use bytes::Bytes;
use prost::Message;
use rdb_proto::raft::{ChangeLibraries, LibrariesRow, Library};
use rdb_runtime::error::{Error, Outcome};
use rdb_types::NamespaceId;
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) const ROW: &[u8] = b"libraries/";
/// The most bytes of one namespace's libraries, and of the cluster's. Every store keeps them in memory.
const MAX_BYTES: [usize; 2] = [1 << 20, 64 << 20];

/// The texts are those of Redis.
fn rejected<T>(text: impl Into<String>) -> Result<T, Error> {
    Err(Error::invalid("library", text).outcome(Outcome::NotApplied))
}

fn size(libraries: &[Library]) -> usize {
    libraries.iter().map(Library::encoded_len).sum()
}

impl MetaState {
    /// The libraries of a namespace, which need not exist.
    pub fn libraries_of(&self, name: &str) -> Arc<[Library]> {
        self.namespace(name)
            .and_then(|it| self.libraries.get(&NamespaceId(it.id)))
            .cloned()
            .unwrap_or_default()
    }

    pub(crate) fn change_libraries(&mut self, change: &ChangeLibraries) -> Result<Rows, Error> {
        let id = self.namespace(&change.namespace).ok_or_else(|| not_found(&change.namespace))?.id;
        let mut all =
            if change.flush { Vec::new() } else { self.libraries_of(&change.namespace).to_vec() };
        let remove = |all: &mut Vec<Library>, name: &str| {
            all.extract_if(.., |it| it.name == name).count() > 0
        };
        if change.delete.as_ref().is_some_and(|name| !remove(&mut all, name)) {
            return rejected("Library not found");
        }
        for library in &change.add {
            if remove(&mut all, &library.name) && !change.replace {
                return rejected(format!("Library '{}' already exists", library.name));
            }
            all.push(library.clone());
        }
        let mut names = BTreeSet::new();
        if let Some(repeated) = all
            .iter()
            .flat_map(|it| &it.functions)
            .find(|it| !names.insert(it.name.to_ascii_lowercase()))
        {
            return rejected(format!("Function {} already exists", repeated.name));
        }
        let others: usize =
            self.libraries.iter().filter(|(it, _)| it.0 != id).map(|(_, it)| size(it)).sum();
        if size(&all) > MAX_BYTES[0].min(MAX_BYTES[1].saturating_sub(others)) {
            let [own, total] = MAX_BYTES.map(|bytes| bytes >> 20);
            return rejected(format!(
                "a database may have {own} MiB of libraries, and a cluster {total} MiB"
            ));
        }
        let mut rows = Rows::new();
        self.put_libraries(&mut rows, id, all);
        Ok(rows)
    }

    pub(super) fn put_libraries(
        &mut self,
        rows: &mut Rows,
        namespace_id: u32,
        libraries: Vec<Library>,
    ) {
        let (id, key) =
            (NamespaceId(namespace_id), [ROW, &namespace_id.to_be_bytes()].concat().into());
        if libraries.is_empty() {
            return rows.extend(self.libraries.remove(&id).map(|_| (key, Bytes::new())));
        }
        self.libraries.insert(id, libraries.as_slice().into());
        rows.push((key, LibrariesRow { namespace_id, libraries }.encode_to_vec().into()));
    }
}
