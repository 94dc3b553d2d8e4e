//! Loads the RDB file that a new store has found.
//!
//! Invariant: a load leaves nothing out but expired data. Otherwise it stops the store, before that has served anyone.

use super::super::handles::Handles;
use super::super::load::LoadService;
use super::super::namespaces::{DirectiveService, NamespaceService};
use super::first_load::{FirstLoad, check_first_load};
use crate::config::Config;
use crate::startup::Step;
use crate::store::StoreCore;
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt};
use rdb_proto::Shifted;
use rdb_proto::collections::LoadRequest;
use rdb_proto::raft::ChangeLibraries;
use rdb_redis::dump::{Contents, FileReader, Item};
use rdb_redis::elements::Element;
use rdb_redis_server::{Redis, elements, library_of};
use rdb_request::context::{Caller, RequestContext};
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// A request has about this many bytes of elements.
const PART_BYTES: usize = 256 << 10;
/// The most requests in flight, and their most bytes, unless there is one.
const MAX_IN_FLIGHT: [usize; 2] = [256, 16 << 20];
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const MAX_ATTEMPTS: u32 = 1200;

/// A request, its size, and whether more of its key follow.
type Part = (LoadRequest, usize, bool);

pub(in crate::api) struct Loader {
    handles: Handles,
    catalog: Arc<NamespaceService>,
    loads: Arc<LoadService>,
    redis: Arc<Redis>,
}

fn local() -> RequestContext {
    RequestContext::new(Caller::Local, None)
}

/// Repeats a call while the store starts or is busy.
async fn retrying<T, F: Future<Output = Result<T, Error>>>(
    call: impl Fn() -> F,
) -> Result<T, Error> {
    for _ in 1..MAX_ATTEMPTS {
        match call().await {
            Err(error) if error.is_transient() || error.is_unknown() => sleep(RETRY_INTERVAL).await,
            result => return result,
        }
    }
    call().await
}

/// Reads a file, and returns the code of its libraries.
fn read(
    path: &Path,
    (databases, max_value_bytes, now_ms): (&BTreeMap<u32, String>, u64, u64),
    send: &mut dyn FnMut(Part) -> io::Result<()>,
) -> io::Result<Vec<Bytes>> {
    let file = BufReader::with_capacity(1 << 20, std::fs::File::open(path)?);
    let (mut reader, mut libraries) = (FileReader::new(file, max_value_bytes)?, Vec::new());
    let (is_due, mut numbers) = (|at_ms| (1..=now_ms).contains(&at_ms), BTreeMap::new());
    while let Some(item) = reader.item()? {
        let (database, key, expires_at_ms) = match item {
            Item::Key { database, name, expires_at_ms } => (database, name, expires_at_ms),
            Item::Library(source) => {
                libraries.push(source);
                continue;
            }
            Item::Property(..) => continue,
        };
        if is_due(expires_at_ms) {
            reader.value(&mut |_| Ok(()))?;
            continue;
        }
        let Some(namespace) = databases.get(&database) else {
            return Err(io::Error::other(format!("it has database {database}: raise --databases")));
        };
        if let Some(other) = numbers.insert(namespace, database).filter(|it| *it != database) {
            return Err(io::Error::other(format!(
                "databases {other} and {database} would share namespace {namespace}: change --resp-db, and remove the data directory"
            )));
        }
        let (namespace, expires_at_ms) =
            (namespace.clone(), i64::try_from(expires_at_ms).unwrap_or(i64::MAX));
        let empty = LoadRequest { namespace, key, expires_at_ms, ..LoadRequest::default() };
        let (mut request, mut bytes) = (LoadRequest { replace: true, ..empty.clone() }, 0);
        let contents = reader.value(&mut |element| {
            if matches!(element, Element::Field { expires_at_ms, .. } if is_due(expires_at_ms)) {
                return Ok(());
            }
            if bytes > 0 && bytes + element.size() > PART_BYTES {
                send((
                    std::mem::replace(&mut request, empty.clone()),
                    std::mem::take(&mut bytes),
                    true,
                ))?;
            }
            bytes += element.size();
            request.r#type = element.kind().as_str().to_owned();
            request.elements.push(elements::to_message(element));
            Ok(())
        })?;
        match contents {
            Contents::Skipped(why) => {
                let key = String::from_utf8_lossy(&empty.key);
                return Err(io::Error::other(format!(
                    "the key {:.200}: {why}",
                    key.escape_debug().to_string()
                )));
            }
            Contents::String(value) => {
                let bytes = value.len();
                send((
                    LoadRequest { r#type: "string".to_owned(), value, ..request },
                    bytes,
                    false,
                ))?;
            }
            Contents::Collection(_) if request.elements.is_empty() => {}
            Contents::Collection(_) => send((request, bytes, false))?,
        }
    }
    Ok(libraries)
}

impl Loader {
    pub(in crate::api) fn new(
        handles: &Handles,
        catalog: &Arc<NamespaceService>,
        loads: &Arc<LoadService>,
        redis: &Arc<Redis>,
    ) -> Loader {
        Loader {
            handles: handles.clone(),
            catalog: catalog.clone(),
            loads: loads.clone(),
            redis: redis.clone(),
        }
    }

    /// Holds back the clients, and starts the steps that the configuration asks for.
    pub(in crate::api) fn start(
        self,
        core: &StoreCore,
        directives: Arc<DirectiveService>,
        saver: Arc<super::Saver>,
    ) {
        let config = self.handles.config.load_full();
        if config.resp.directives.rdb_file.is_none() {
            return;
        }
        let (load, startup) = (check_first_load(&config), self.handles.access.startup());
        if !load.as_ref().is_ok_and(|it| it.file.is_none()) {
            startup.require(Step::Load);
        }
        startup.require(Step::Settings);
        let (fatal, loads_file) =
            (core.fatal_sender(), load.as_ref().is_ok_and(|it| it.file.is_some()));
        core.tasks().spawn(async move {
            let loaded = async { self.load(&config, load?).await };
            if let Err(why) = loaded.await {
                fatal.send_replace(Some(why.into()));
                return;
            }
            if loads_file {
                saver.note_loaded();
            }
            self.handles.access.startup().finish(Step::Load);
            directives.follow().await;
        });
    }

    async fn load(&self, config: &Config, load: FirstLoad) -> Result<(), String> {
        let Some((path, _)) = &load.file else { return Ok(()) };
        tracing::info!(file = %path.display(), "loading the RDB file");
        let keys = self.load_file(config, path).await.map_err(|why| {
            format!(
                "cannot load {}: {why}. To go on without what cannot be loaded, move the file away, remove {}, start again, and run `flaredb import` on the file",
                path.display(),
                config.store.data_dir.display()
            )
        })?;
        load.finish()?;
        tracing::info!(file = %path.display(), keys, "loaded the RDB file; it stays as it is until the next save");
        Ok(())
    }

    /// Returns the number of keys.
    async fn load_file(&self, config: &Config, path: &Path) -> Result<u64, String> {
        let databases = retrying(|| self.redis.databases()).await.map_err(|it| it.message)?;
        // A `dbN` that does not exist would cost a namespace only for the functions.
        let tables = self.handles.namespaces.tables();
        let (present, unused): (BTreeMap<_, _>, BTreeMap<_, _>) =
            databases.clone().into_iter().partition(|(number, name)| {
                *name != format!("db{number}") || tables.namespace(name).is_some()
            });
        let (sender, mut parts) = mpsc::channel(4);
        let (path, limit, now_ms) =
            (path.to_owned(), config.limits.max_value.as_bytes(), self.handles.router.unix_ms());
        let reading = tasks::blocking(move || {
            // The first pass finds a corrupt file before anything is written.
            read(&path, (&databases, limit, now_ms), &mut |_| Ok(()))?;
            read(&path, (&databases, limit, now_ms), &mut |part| {
                sender.blocking_send(part).map_err(io::Error::other)
            })
        });
        let lead = self.handles.router.clock_lead();
        let writing = async move {
            let (mut in_flight, mut bytes, mut keys) = (FuturesUnordered::new(), 0, 0);
            let (mut namespaces, mut is_open) = (BTreeSet::from_iter(present.into_values()), true);
            while is_open || !in_flight.is_empty() {
                let has_space = in_flight.len() < MAX_IN_FLIGHT[0] && bytes < MAX_IN_FLIGHT[1];
                tokio::select! {
                    part = parts.recv(), if is_open && has_space => match part {
                        None => is_open = false,
                        Some((request, size, has_more)) => {
                            (bytes, keys) = (bytes + size, keys + u64::from(!has_more));
                            namespaces.insert(request.namespace.clone());
                            in_flight.push(self.write(request.shifted(lead)).map_ok(move |()| size));
                            // The parts of one key are written in order.
                            while has_more && let Some(written) = in_flight.next().await {
                                bytes -= written?;
                            }
                        }
                    },
                    Some(written) = in_flight.next() => bytes -= written?,
                }
            }
            Ok::<_, String>((keys, namespaces))
        };
        let (read, written) = tokio::join!(reading, writing);
        let ((keys, namespaces), sources) =
            (written?, read.flatten().map_err(|it| it.to_string())?);
        let libraries = sources.iter().map(|it| library_of(it)).collect::<Result<Vec<_>, _>>();
        let add = libraries.map_err(|failure| format!("a function: {failure:?}"))?;
        let left_out = unused.iter().filter(|(_, name)| !namespaces.contains(*name));
        let left_out = Vec::from_iter(left_out.map(|(number, _)| *number));
        if !add.is_empty() && !left_out.is_empty() {
            tracing::warn!(
                "the empty databases {left_out:?} get no functions: run FUNCTION LOAD in any that needs them"
            );
        }
        // Redis has one set of functions for all databases.
        for namespace in namespaces.into_iter().filter(|_| !add.is_empty()) {
            let change = ChangeLibraries {
                namespace,
                add: add.clone(),
                replace: true,
                ..Default::default()
            };
            let apply = || async {
                self.create(&change.namespace).await?;
                self.catalog.change_libraries(&local(), change.clone()).await.map_err(|it| it.error)
            };
            retrying(apply).await.map_err(|it| it.message)?;
        }
        self.handles
            .store
            .context()
            .committer
            .commit(Default::default(), rdb_storage::Durability::Synced)
            .await
            .map_err(|it| it.to_string())?;
        Ok(keys)
    }

    async fn write(&self, request: LoadRequest) -> Result<(), String> {
        // Only a part that adds to its key could be applied twice.
        let request_id = if request.replace {
            Bytes::new()
        } else {
            uuid::Uuid::now_v7().as_bytes().to_vec().into()
        };
        let request = &LoadRequest { request_id, ..request };
        let write = || async {
            self.loads.load_collection(&local(), request.clone()).await.map_err(|it| it.error)
        };
        let key = || String::from_utf8_lossy(&request.key).escape_debug().to_string();
        retrying(write).await.map_err(|error| format!("the key {:.200}: {}", key(), error.message))
    }

    async fn create(&self, namespace: &str) -> Result<(), Error> {
        let deadline =
            tokio::time::Instant::now() + self.handles.config.load().consistency.request_timeout;
        self.handles.namespaces.find_or_create(namespace, |_| true, deadline).await.map(drop)
    }
}
