//! Writes the numbered databases as an RDB file: the store's own for `SAVE`, or one without a name for `SYNC`.
//!
//! # Invariants
//!
//! - A file shows one point in time, which follows the command that asked for it.
//! - The store's file is replaced only by a complete one that is on disk.
//! - One file is written at a time.

mod automatic;

use super::super::backup::{BackupService, NamedPage};
use super::super::gate::Gate;
use super::super::handles::Handles;
use super::encoder::{Disk, Encoder};
use super::{directory_of, known_files, sync_directory_of};
use crate::api::kv::KeyService;
use crate::config::EngineKind;
use crate::namespace::Namespaces;
use crate::router::Router;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use rdb_redis_server::store::{Download, Save, Saves};
use rdb_region::meta::members::refused;
use rdb_request::context::{Caller, RequestContext};
use rdb_request::operation::Operation;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::{disk_space, tasks};
use rdb_storage::Space;
use rdb_types::Reason;
use rdb_types::ShardSet;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::{Instant, sleep};

type Databases = BTreeMap<u32, String>;
type Pages = BoxStream<'static, Result<NamedPage, Error>>;

pub(in crate::api) struct Saver {
    gate: Arc<Gate>,
    access: Arc<super::super::access::Access>,
    backup: Arc<BackupService>,
    keys: Arc<KeyService>,
    namespaces: Namespaces,
    router: Router,
    /// Held while a file is written.
    turn: tokio::sync::Mutex<()>,
    saves: Mutex<Saves>,
    saved: Mutex<automatic::Saved>,
}

fn failure(error: io::Error) -> Error {
    let reason =
        if error.kind() == io::ErrorKind::StorageFull { Reason::NoSpace } else { Reason::Refused };
    Error::new(reason, format!("cannot write the RDB file: {error}")).outcome(Outcome::NotApplied)
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    tasks::blocking(work).await.flatten().map_err(failure)
}

impl Saver {
    pub(in crate::api) fn new(
        handles: &Handles,
        gate: &Arc<Gate>,
        backup: &Arc<BackupService>,
        keys: &Arc<KeyService>,
    ) -> Arc<Saver> {
        let config = gate.config();
        // A job that waits for a later time must not take the store's start for a save.
        let written = config
            .resp
            .directives
            .rdb_file
            .as_ref()
            .and_then(|it| it.metadata().ok()?.modified().ok());
        let written =
            written.and_then(|it| it.duration_since(UNIX_EPOCH).ok()).map(|it| it.as_secs());
        let now = handles.router.unix_ms() / 1000;
        Arc::new(Saver {
            gate: gate.clone(),
            access: handles.access.clone(),
            backup: backup.clone(),
            keys: keys.clone(),
            namespaces: handles.namespaces.clone(),
            router: handles.router.clone(),
            turn: Default::default(),
            saved: Mutex::default(),
            saves: Mutex::new(Saves {
                last_at: written.unwrap_or(now).min(now),
                ..Saves::default()
            }),
        })
    }

    pub(in crate::api) fn saves(&self) -> Saves {
        *self.saves.lock()
    }

    fn disk(&self) -> Disk {
        let config = self.gate.config();
        let directory = directory_of(&config.rdb_file()).to_owned();
        let total = Space::of(&directory).map_or(0, |it| it.total_bytes);
        Disk {
            directory,
            kept_bytes: 2 * disk_space::kept_bytes(config.storage.reserve.as_bytes(), total),
        }
    }

    /// Keeps the databases that exist.
    async fn existing(&self, mut databases: Databases) -> Result<Databases, Error> {
        let tables = self.namespaces.refresh(self.gate.default_deadline()).await?;
        databases.retain(|_, name| tables.namespace(name).is_some());
        let mut seen = BTreeSet::new();
        // A namespace that has two numbers is written under the lower.
        databases.retain(|_, name| seen.insert(name.clone()));
        Ok(databases)
    }

    /// Takes the point in time.
    async fn open(&self, databases: &Databases) -> Result<Pages, Error> {
        if databases.is_empty() {
            return Ok(futures::stream::empty().boxed());
        }
        let names = databases.values().cloned().collect();
        Ok(self.backup.export_together(names, self.gate.default_deadline()).await?.boxed())
    }

    /// The code of the databases' functions. Redis has one set for all, so the lowest database with keys wins where names clash.
    async fn libraries(&self, databases: &Databases) -> Vec<Bytes> {
        let (context, mut ranked) = (RequestContext::new(Caller::Local, None), Vec::new());
        for (number, name) in databases {
            let size = self.keys.visible_size(&context, name, ShardSet::ALL).await;
            ranked.push((size.is_some_and(|[keys, _]| keys == 0), number, name));
        }
        ranked.sort();
        let (tables, mut sources, mut names) =
            (self.namespaces.tables(), Vec::new(), BTreeSet::new());
        for (_, _, namespace) in ranked {
            for library in tables.libraries_of(namespace).iter() {
                let functions = library
                    .functions
                    .iter()
                    .map(|it| format!("function {}", it.name.to_lowercase()));
                let named =
                    BTreeSet::from_iter(functions.chain([format!("library {}", library.name)]));
                if names.is_disjoint(&named) {
                    names.extend(named);
                    sources.push(library.source.clone());
                } else if !sources.contains(&library.source) {
                    let library = &library.name;
                    tracing::warn!(
                        namespace,
                        library,
                        "the RDB file lacks a library whose names another database uses; `flaredb backup create` keeps both"
                    );
                }
            }
        }
        sources
    }

    /// Writes the file, and leaves it at its start.
    async fn write(
        &self,
        out: &File,
        databases: &Databases,
        mut pages: Pages,
    ) -> Result<(), Error> {
        let libraries = self.libraries(databases).await;
        let mut encoder = Encoder::new(self.disk(), out.try_clone().map_err(failure)?, &libraries);
        let to_wall_time = self.router.clock_lead().back();
        while let Some((name, page)) = pages.next().await.transpose()? {
            let page = rdb_proto::Shifted::shifted(page, to_wall_time);
            let number = databases.iter().find(|it| *it.1 == name).map(|it| *it.0);
            let number =
                number.ok_or_else(|| refused(format!("namespace {name} is not a database")))?;
            encoder = on_disk(move || encoder.add(number, page.parts).map(|()| encoder)).await?;
        }
        on_disk(move || encoder.finish()).await
    }

    /// Needs the grant to back up each database.
    pub(in crate::api) async fn dump(
        self: &Arc<Self>,
        context: &RequestContext,
        databases: Databases,
        only_functions: bool,
    ) -> Result<Download, Error> {
        let first = databases.values().next().cloned().unwrap_or_default();
        self.gate.admit(context, &Operation::BackUpNamespace.on(&first))?;
        let databases = self.existing(databases).await?;
        for name in databases.values() {
            self.gate.admit(context, &Operation::BackUpNamespace.on(name))?;
        }
        let detail =
            format!("as an RDB file: {}", Vec::from_iter(databases.values().cloned()).join(" "));
        let work = async |_| {
            let (_turn, disk) = (self.turn.lock().await, self.disk());
            let file = on_disk(move || tempfile::tempfile_in(&disk.directory)).await?;
            let pages = self.open(if only_functions { &NO_DATABASES } else { &databases }).await?;
            self.write(&file, &databases, pages).await?;
            if only_functions {
                Ok(Download { file, on_end: None })
            } else {
                self.expect_download(file).await
            }
        };
        self.gate
            .run(context, Operation::BackUpNamespace.on(&first).detail(detail), work)
            .await
            .map_err(|it| it.error)
    }

    /// Returns false if the save follows one that is running.
    pub(in crate::api) async fn save(
        self: &Arc<Self>,
        context: &RequestContext,
        databases: Databases,
        how: Save,
    ) -> Result<bool, Error> {
        let work = async |_| match how {
            Save::BeforeExit => self.save_before_exit().await.map(|()| true),
            _ => self.start_save(context, databases, how).await,
        };
        self.gate.run(context, Operation::SaveFile, work).await.map_err(|it| it.error)
    }

    async fn start_save(
        self: &Arc<Self>,
        context: &RequestContext,
        databases: Databases,
        how: Save,
    ) -> Result<bool, Error> {
        // Like a backup, it must not read a store that is still loading.
        self.gate.admit(context, &Operation::BackUpNamespace.on(""))?;
        if self.is_loading() {
            return Err(refused("the store is still loading its RDB file".to_owned()));
        }
        {
            let mut saves = self.saves.lock();
            if saves.running_since.is_some() {
                saves.is_scheduled |= how == Save::Scheduled;
                let is_scheduled = (how == Save::Scheduled).then_some(false);
                return is_scheduled
                    .ok_or_else(|| refused("Background save already in progress".to_owned()));
            }
            saves.running_since = Some(Instant::now());
        }
        let (sender, mut outcomes) = tokio::sync::mpsc::channel(2);
        tasks::spawn(self.clone().run_saves(databases, sender));
        let mut next = async || {
            outcomes
                .recv()
                .await
                .unwrap_or_else(|| Err(refused("the store is stopping".to_owned())))
        };
        next().await?;
        if how == Save::Now {
            next().await?;
        }
        Ok(true)
    }

    /// The store's own calls pass the gate during a load.
    fn is_loading(&self) -> bool {
        self.access.startup().awaits(crate::startup::Step::Load)
    }

    /// Saves, and again while that has been scheduled. It reports when the first save has started, and how it has ended.
    async fn run_saves(
        self: Arc<Self>,
        databases: Databases,
        report: tokio::sync::mpsc::Sender<Result<(), Error>>,
    ) {
        let mut is_scheduled = true;
        while is_scheduled {
            let writes = self.writes();
            let result = self.replace_file(databases.clone(), || _ = report.try_send(Ok(()))).await;
            if result.is_ok() {
                self.note_saved(writes);
            }
            // A job waits until LASTSAVE changes, and that counts seconds.
            if result.is_ok() && self.router.unix_ms() / 1000 == self.saves().last_at {
                sleep(Duration::from_millis(1001 - self.router.unix_ms() % 1000)).await;
            }
            let mut saves = self.saves.lock();
            let took = saves.running_since.map(|it| it.elapsed()).unwrap_or_default();
            saves.last_attempt = Some((took, result.is_err()));
            match &result {
                Ok(()) => {
                    (saves.count, saves.last_at) = (saves.count + 1, self.router.unix_ms() / 1000)
                }
                Err(error) => tracing::error!(%error, "the RDB file was not saved"),
            }
            is_scheduled = std::mem::take(&mut saves.is_scheduled);
            saves.running_since = is_scheduled.then(Instant::now);
            let _ = report.try_send(result); // the caller may be gone
        }
    }

    async fn replace_file(
        &self,
        databases: Databases,
        on_start: impl FnOnce(),
    ) -> Result<(), Error> {
        let (_turn, path, disk) =
            (self.turn.lock().await, self.gate.config().rdb_file(), self.disk());
        let databases = self.existing(databases).await?;
        // One name for each store, so that its next save replaces what a crash has left. Stores may share the directory.
        let (mut partial, config) = (path.clone().into_os_string(), self.gate.config());
        let store = config.store.data_dir.file_name().unwrap_or_default();
        partial.push(format!(".{}.partial", store.display()));
        let (name, last_size) = (partial.clone(), path.metadata().map_or(0, |it| it.len()));
        let create = move || {
            let _ = std::fs::remove_file(&name); // creating it reports what matters
            disk.check_space(last_size)?;
            File::options().read(true).write(true).create_new(true).mode(0o640).open(name)
        };
        let file = on_disk(create).await?;
        let written = async {
            let pages = self.open(&databases).await?;
            on_start();
            self.write(&file, &databases, pages).await
        };
        let written = written.await;
        let is_complete = written.is_ok();
        let finish = move || {
            let renamed = is_complete.then(|| {
                file.sync_all()?;
                match config.store.engine {
                    EngineKind::Rocksdb => {
                        known_files::replace(&config.store.data_dir, partial.as_ref(), &path)
                    }
                    _ => std::fs::rename(&partial, &path).and_then(|()| sync_directory_of(&path)),
                }
            });
            let _ = std::fs::remove_file(&partial); // it is gone unless the save has failed
            renamed.unwrap_or(Ok(()))
        };
        written.and(on_disk(finish).await)
    }
}

static NO_DATABASES: Databases = Databases::new();
