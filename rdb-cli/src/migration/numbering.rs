//! Pairs the numbers of Redis databases with the namespaces in which `SELECT` finds them.

use super::limits::Limits;
use super::side::Pair;
use super::{cluster, libraries::clash};
use crate::args::Shared;
use crate::cmd::export::source::is_behind;
use crate::exit::Error;
use crate::records::now_ms;
use bytes::Bytes;
use futures::future::try_join_all;
use rdb_client::{Client, ClientError, ReadOptions, ScanOptions};
use rdb_types::grant::{Grant, Keys, Level};
use rdb_types::{NamespaceName, Reason};
use std::collections::BTreeMap;

/// A smaller difference between the clocks is ignored.
const MIN_CLOCK_OFFSET_MS: u64 = 1000;

#[derive(Clone, Default)]
pub(crate) struct Numbering {
    /// Empty in a dry run without a cluster.
    selectable: BTreeMap<u32, String>,
    /// How far the store's clock is ahead of this machine's.
    pub(crate) clock_offset_ms: i64,
    /// Turns the time in a version into that of the stores' clocks.
    pub(crate) to_wall_time: rdb_types::Shift,
}

fn usual_name(database: u32) -> String {
    if database == 0 { NamespaceName::DEFAULT.to_owned() } else { format!("db{database}") }
}

/// The number of `default` or `dbN`, unless the stores map it to another namespace.
pub(crate) fn usual_number(namespace: &str) -> Option<u32> {
    let number = namespace.strip_prefix("db").and_then(|it| it.parse().ok()).unwrap_or(0);
    (usual_name(number) == namespace).then_some(number)
}

pub(crate) fn collision([one, other]: [u32; 2], namespace: &str) -> Error {
    Error::Usage(format!(
        "databases {one} and {other} would overwrite each other in namespace {namespace}. Map one elsewhere with `flaredb cluster databases`, or copy one database at a time, with -n"
    ))
}

/// False also for a namespace that is gone, or that the token may not read.
async fn may_have_keys(
    client: &Client,
    namespace: &str,
    read: &ReadOptions,
) -> Result<bool, ClientError> {
    let first = ScanOptions::default().with_limit(1).with_keys_only(true).with_read(read.clone());
    let mut pages = client.scanner(namespace, first);
    while let Some(page) = pages.next().await {
        match page {
            Ok(page)
                if page.entries.is_empty() && !page.receipt.as_ref().is_some_and(is_behind) => {}
            Err(error) if error.is_denied() || error.reason == Some(Reason::NamespaceNotFound) => {
                break;
            }
            page => return page.map(|_| true),
        }
    }
    Ok(false)
}

impl Numbering {
    /// A dry run needs no cluster.
    pub(crate) async fn fetch(shared: &Shared, dry_run: bool) -> Result<Numbering, Error> {
        let asked_ms = now_ms();
        let listed = match shared.client()?.list_databases().await {
            Err(_) if dry_run => {
                return Ok(Numbering::default());
            }
            listed => listed?,
        };
        let offset_ms =
            listed.now_ms.wrapping_sub(listed.now_ms.max(asked_ms).min(now_ms())).cast_signed();
        let clock_offset_ms =
            if offset_ms.unsigned_abs() < MIN_CLOCK_OFFSET_MS { 0 } else { offset_ms };
        let to_wall_time = rdb_types::Shift(listed.clock_lead_ms).back();
        Ok(Numbering { selectable: listed.namespaces, clock_offset_ms, to_wall_time })
    }

    pub(crate) fn namespace_of(&self, database: u32) -> Result<String, Error> {
        match self.selectable.get(&database) {
            Some(name) if name.is_empty() => Err(Error::Usage(format!(
                "the stores map database {database} to a namespace for which the token has no grant. Name another with -n"
            ))),
            name => Ok(name.cloned().unwrap_or_else(|| usual_name(database))),
        }
    }

    /// The namespace of a command that names no database.
    pub(crate) fn first_namespace(&self, shared: &Shared) -> Result<String, Error> {
        match shared.given_namespace().is_some() {
            true if shared.namespace.is_empty() => Ok(usual_name(0)),
            true => Ok(shared.namespace.clone()),
            false => self.namespace_of(0),
        }
    }

    fn numbers_of(&self, namespace: &str) -> impl Iterator<Item = u32> {
        self.selectable.iter().filter(move |(_, it)| *it == namespace).map(|(number, _)| *number)
    }

    pub(crate) fn database_of(&self, namespace: &str) -> Option<u32> {
        let unmapped = usual_number(namespace).filter(|it| !self.selectable.contains_key(it));
        self.numbers_of(namespace).next().or(unmapped)
    }

    /// Says why `SELECT` does not find a database that is imported to this namespace.
    pub(crate) fn misplacement(&self, database: u32, namespace: &str) -> Option<String> {
        (!self.selectable.is_empty() && self.numbers_of(namespace).all(|it| it != database)).then(|| {
            format!("its keys go to namespace {namespace}, which SELECT {database} finds only after `flaredb cluster databases {database}={namespace}`")
        })
    }

    /// The databases that may have keys, with their numbers of keys.
    pub(crate) async fn in_use(
        &self,
        client: &Client,
        read: &ReadOptions,
    ) -> Result<BTreeMap<u32, u64>, ClientError> {
        let all = client.list_namespaces().await?.into_iter().map(async |it| {
            let Some(number) = self.database_of(&it.name) else { return Ok(None) };
            // The count is that of one replica, which may lag.
            let is_used = it.keys > 0
                || it.regions == 0
                || it.missing_regions > 0
                || may_have_keys(client, &it.name, read).await?;
            Ok::<_, ClientError>(is_used.then_some((number, it.keys)))
        });
        Ok(try_join_all(all).await?.into_iter().flatten().collect())
    }

    /// The namespaces of the databases without keys, and those of their libraries that clash with no other's. They may be outdated
    /// copies from an import, so a database with keys wins.
    pub(crate) async fn spare_libraries(
        &self,
        client: &Client,
        read: &ReadOptions,
        mut warn: impl FnMut(String),
    ) -> Result<(Vec<String>, Vec<Bytes>), ClientError> {
        let (in_use, mut taken) = (self.in_use(client, read).await?, Vec::new());
        let names = client.list_namespaces().await?.into_iter().map(|it| it.name);
        let numbered =
            BTreeMap::from_iter(names.filter_map(|it| Some((self.database_of(&it)?, it))));
        let (used, empty): (Vec<_>, Vec<_>) =
            numbered.into_iter().partition(|it| in_use.contains_key(&it.0));
        let libraries_of = async |name| {
            // A namespace that the caller cannot read is no part of the copy, but one with hidden functions is.
            cluster::libraries(client, name).await.or_else(|it| {
                (it.is_denied() && !cluster::hides_functions(&it)).then(Vec::new).ok_or(it)
            })
        };
        for (_, name) in &used {
            taken.extend(libraries_of(name).await?);
        }
        let first_spare = taken.len();
        for (_, name) in &empty {
            for library in libraries_of(name).await? {
                if taken.iter().any(|it| clash(it, &library)) {
                    warn(format!(
                        "warning: a library of the empty namespace {name} is left out, because another database uses its names"
                    ));
                } else if !taken.contains(&library) {
                    taken.push(library);
                }
            }
        }
        Ok((empty.into_iter().map(|it| it.1).collect(), taken.split_off(first_spare)))
    }

    /// The databases whose namespaces exist or are mapped, and a note that names the others.
    pub(crate) async fn for_functions(
        &self,
        client: &Client,
    ) -> Result<(Vec<Pair>, Option<String>), ClientError> {
        let existing = client.list_namespaces().await?;
        let (mut pairs, mut others) = (Vec::new(), Vec::new());
        for (&database, name) in &self.selectable {
            let is_present =
                *name != usual_name(database) || existing.iter().any(|it| it.name == *name);
            match is_present && !name.is_empty() {
                true => pairs.push(Pair {
                    database,
                    namespace: name.clone(),
                    limits: Limits::default(),
                }),
                false => others.push(database),
            }
        }
        let note = format!(
            "the empty databases {others:?} get no functions: run FUNCTION LOAD in any that needs them"
        );
        Ok((pairs, (!others.is_empty()).then_some(note)))
    }

    /// Names what an export of all databases leaves out.
    pub(crate) async fn omissions(&self, client: &Client) -> Result<Vec<String>, ClientError> {
        let (mut notes, mut unnumbered) = (Vec::new(), Vec::new());
        let namespaces = client.list_namespaces().await?.into_iter();
        for name in namespaces.filter(|it| it.keys > 0 || it.missing_regions > 0).map(|it| it.name)
        {
            notes.extend(self.numbers_of(&name).skip(1).map(|it| format!("database {it} is a second number of namespace {name}, and needs an export of its own")));
            unnumbered.extend(self.database_of(&name).is_none().then_some(name));
        }
        let token = client.auth_status().await.ok().and_then(|it| it.caller);
        let grants = token
            .map(|it| Vec::from_iter(it.grants.iter().filter_map(|it| it.parse::<Grant>().ok())));
        let is_hidden = |name: &str| {
            grants.as_ref().is_some_and(|all| {
                !all.iter().any(|it| it.allows(Level::Read, name, Keys::Prefix(&[])))
            })
        };
        let hidden = Vec::from_iter(
            self.selectable.iter().filter(|(_, it)| is_hidden(it)).map(|(number, _)| number),
        );
        notes.extend((!hidden.is_empty()).then(|| {
            format!(
                "the token may not read the databases {hidden:?}, so any keys there are left out"
            )
        }));
        notes.extend((!unnumbered.is_empty()).then(|| format!("these namespaces have no database number, and need an export of their own with -n: {}", unnumbered.join(", "))));
        Ok(notes)
    }
}
