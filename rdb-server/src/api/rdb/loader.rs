//! Loads the RDB file that a new store has found.
//!
//! Invariant: a load leaves nothing out but expired data. Otherwise it stops the store, before that has served anyone.

use super::super::handles::Handles;
use super::super::load::LoadService;
use super::super::loading::LoadingService;
use super::super::namespaces::{DirectiveService, NamespaceService};
use super::first_load::{FirstLoad, check_first_load};
use crate::config::Config;
use crate::startup::Step;
use crate::store::StoreCore;
use bytes::Bytes;
use rdb_loader::Load;
use rdb_proto::backup::{self, Begin};
use rdb_proto::collections::{LoadRequest, Part};
use rdb_proto::raft::ChangeLibraries;
use rdb_proto::raft::load::Phase;
use rdb_redis::dump::{Contents, FileReader, Item};
use rdb_redis::elements::Element;
use rdb_redis_server::{Redis, elements, library_of};
use rdb_request::context::{Caller, RequestContext};
use rdb_request::retry::Policy;
use rdb_runtime::error::Error;
use rdb_runtime::tasks;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// A part has about this many bytes of elements. The reading thread hands over about as many at a time.
const PART_BYTES: usize = 256 << 10;
/// How long a call is repeated while the store starts or is busy.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Parts, each with the number of its database.
type Page = Vec<(u32, Part)>;

/// What a namespace's settings mean for its keys.
struct Settings {
    ttl_ms: i64,
    is_eventual: bool,
}

pub(in crate::api) struct Loader {
    handles: Handles,
    catalog: Arc<NamespaceService>,
    loads: Arc<LoadService>,
    loading: Arc<LoadingService>,
    redis: Arc<Redis>,
}

fn local() -> RequestContext {
    RequestContext::new(Caller::Local, None)
}

async fn retrying<T, F: Future<Output = Result<T, Error>>>(
    call: impl Fn() -> F,
) -> Result<T, Error> {
    Policy::persistent(Instant::now() + CALL_TIMEOUT).retry(call).await
}

/// Reads a file, and returns the code of its libraries. Its checksum comes last, so nothing may be published before it returns.
fn read(
    path: &Path,
    (max_value_bytes, now_ms): (u64, u64),
    pages: &mpsc::Sender<Page>,
) -> io::Result<Vec<Bytes>> {
    let file = BufReader::with_capacity(1 << 20, std::fs::File::open(path)?);
    let (mut reader, mut libraries) = (FileReader::new(file, max_value_bytes)?, Vec::new());
    let (is_due, mut page, mut page_bytes) =
        (|at_ms| (1..=now_ms).contains(&at_ms), Page::new(), 0);
    let mut send = |part: Option<(u32, Part)>, bytes: usize| {
        page_bytes += size_of::<Part>() + bytes;
        let is_last = part.map(|it| page.push(it)).is_none();
        if page_bytes < PART_BYTES && !is_last {
            return Ok(());
        }
        page_bytes = 0;
        pages.blocking_send(std::mem::take(&mut page)).map_err(io::Error::other)
    };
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
        let expires_at_ms = i64::try_from(expires_at_ms).unwrap_or(i64::MAX);
        let (mut part, mut bytes) = (Part { key, expires_at_ms, ..Part::default() }, 0);
        let contents = reader.value(&mut |element| {
            if matches!(element, Element::Field { expires_at_ms, .. } if is_due(expires_at_ms)) {
                return Ok(());
            }
            if bytes > 0 && bytes + element.size() > PART_BYTES {
                let (elements, r#type) =
                    (std::mem::take(&mut part.elements), element.kind().as_str().to_owned());
                let full = Part { elements, r#type, more: true, ..part.clone() };
                send(Some((database, full)), std::mem::take(&mut bytes))?;
            }
            bytes += element.size();
            part.elements.push(elements::to_message(element));
            Ok(())
        })?;
        let (kind, value) = match contents {
            Contents::Skipped(why) => return Err(io::Error::other(about_key(&part.key, &why))),
            Contents::String(value) => (rdb_types::collection::Kind::String, value),
            Contents::Collection(_) if part.elements.is_empty() => continue,
            Contents::Collection(kind) => (kind, Bytes::new()),
        };
        bytes += part.key.len() + value.len();
        send(Some((database, Part { r#type: kind.as_str().to_owned(), value, ..part })), bytes)?;
    }
    send(None, 0).map(|()| libraries)
}

fn about_key(key: &[u8], why: &str) -> String {
    format!("the key {:.200}: {why}", String::from_utf8_lossy(key).escape_debug().to_string())
}

impl rdb_loader::Cluster for &Loader {
    type Error = String;

    async fn step(&self, request: backup::LoadRequest) -> Result<backup::LoadResponse, String> {
        let step =
            || async { self.loading.step(&local(), request.clone()).await.map_err(|it| it.error) };
        retrying(step).await.map_err(|error| error.message)
    }

    async fn write(&self, request: LoadRequest) -> Result<(), String> {
        let request_id = uuid::Uuid::now_v7().as_bytes().to_vec().into();
        let request = LoadRequest { request_id, ..request };
        let write = || async {
            self.loads.load_collection(&local(), request.clone()).await.map_err(|it| it.error)
        };
        retrying(write).await.map_err(|error| about_key(&request.key, &error.message))
    }
}

impl Loader {
    pub(in crate::api) fn new(
        handles: &Handles,
        catalog: &Arc<NamespaceService>,
        loads: &Arc<LoadService>,
        loading: &Arc<LoadingService>,
        redis: &Arc<Redis>,
    ) -> Loader {
        Loader {
            handles: handles.clone(),
            catalog: catalog.clone(),
            loads: loads.clone(),
            loading: loading.clone(),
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
        let (sender, pages) = mpsc::channel(4);
        let (path, limit, now_ms) =
            (path.to_owned(), config.limits.max_value.as_bytes(), self.handles.router.unix_ms());
        let reading = tasks::blocking(move || read(&path, (limit, now_ms), &sender));
        let (read, written) = tokio::join!(reading, self.fill(config, &databases, pages));
        let ((keys, mut loads), sources) = (written?, read.flatten().map_err(|it| it.to_string())?);
        let mut namespaces = BTreeSet::from_iter(present.into_values());
        namespaces.extend(loads.keys().map(|number| databases[number].clone()));
        let libraries = sources.iter().map(|it| library_of(it)).collect::<Result<Vec<_>, _>>();
        let add = libraries.map_err(|failure| format!("a function: {failure:?}"))?;
        for (load, _) in loads.values_mut() {
            load.publish().await?;
        }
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

    /// Fills a hidden namespace for each database. Returns the number of keys, and each load with its namespace's settings.
    async fn fill(
        &self,
        config: &Config,
        databases: &BTreeMap<u32, String>,
        mut pages: mpsc::Receiver<Page>,
    ) -> Result<(u64, BTreeMap<u32, (Load<&Loader>, Settings)>), String> {
        let (mut loads, mut keys, mut logged) = (BTreeMap::new(), 0, Instant::now());
        let (mut last, published) = (None, self.published().await?);
        while let Some(page) = pages.recv().await {
            let now_ms = self.handles.router.unix_ms().cast_signed();
            for (number, mut part) in page {
                // Only one load holds a run in memory.
                if let Some(earlier) = last.replace(number).filter(|it| *it != number)
                    && let Some((load, _)) = loads.get_mut(&earlier)
                {
                    Load::flush(load).await?;
                }
                let name = databases.get(&number);
                if name.is_some_and(|it| published.contains(it)) {
                    keys += u64::from(!part.more);
                    continue;
                }
                if !loads.contains_key(&number)
                    && let Some(other) = loads.keys().find(|it| databases.get(it) == name)
                {
                    return Err(format!(
                        "databases {other} and {number} would share namespace {}: change --resp-db, and remove the data directory",
                        databases[other]
                    ));
                }
                let (load, settings) = match loads.entry(number) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => new.insert(self.begin(config, databases, number).await?),
                };
                if settings.is_eventual && ["list", "stream"].contains(&part.r#type.as_str()) {
                    return Err(about_key(
                        &part.key,
                        "a list or a stream needs a strong namespace",
                    ));
                }
                if part.expires_at_ms == 0 && settings.ttl_ms > 0 {
                    part.expires_at_ms = now_ms.saturating_add(settings.ttl_ms);
                }
                keys += u64::from(!part.more);
                load.add(part).await?;
            }
            if logged.elapsed() >= PROGRESS_INTERVAL {
                logged = Instant::now();
                tracing::info!(keys, "still loading the RDB file");
            }
        }
        Ok((keys, loads))
    }

    /// The namespaces that an interrupted load of the same file has completed. It first ends the others.
    async fn published(&self) -> Result<BTreeSet<String>, String> {
        let refresh = || self.handles.namespaces.refresh(Instant::now() + CALL_TIMEOUT);
        for load in retrying(refresh).await.map_err(|it| it.message)?.loads.values() {
            let abort = Some(backup::load_request::Step::Abort(backup::Abort {}));
            let request =
                backup::LoadRequest { namespace: load.target.clone(), load_id: 0, step: abort };
            rdb_loader::Cluster::step(&self, request).await?;
        }
        let tables = self.handles.namespaces.tables();
        let published = tables.loads.values().filter(|it| it.phase() == Phase::Published);
        Ok(published.map(|it| it.target.clone()).collect())
    }

    async fn begin(
        &self,
        config: &Config,
        databases: &BTreeMap<u32, String>,
        number: u32,
    ) -> Result<(Load<&Loader>, Settings), String> {
        let name = databases
            .get(&number)
            .ok_or_else(|| format!("it has database {number}: raise --databases"))?;
        let target = (name.as_str(), uuid::Uuid::now_v7().as_u64_pair().1);
        let load =
            Load::begin(self, target, Begin::default(), config.limits.max_request.as_bytes())
                .await?;
        let tables = self.handles.namespaces.tables();
        let row = tables.namespace(name);
        let ttl_ms = row.and_then(|it| it.policies.as_ref()).map_or(0, |it| it.ttl_ms);
        Ok((
            load,
            Settings { ttl_ms, is_eventual: row.is_some_and(crate::namespace::may_be_eventual) },
        ))
    }

    async fn create(&self, namespace: &str) -> Result<(), Error> {
        let deadline = Instant::now() + self.handles.config.load().consistency.request_timeout;
        self.handles.namespaces.find_or_create(namespace, |_| true, deadline).await.map(drop)
    }
}
