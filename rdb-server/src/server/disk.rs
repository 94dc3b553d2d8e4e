//! Opens the data directory, disk reserve and storage engine at startup.

use super::StartError;
use crate::config::{Config, EngineKind, MIN_MEMORY};
use crate::store::Disk;
use crate::store::disk_monitor::free_space_to_start;
use rdb_raft::{FileSpool, MemorySpool};
use rdb_runtime::disk_space::kept_bytes;
use rdb_runtime::host;
use rdb_storage::{
    Committer, DataDir, DataDirError, Engine, JournalEngine, JournalOptions, MemoryEngine, OnFatal,
    Reserve, ReserveFile, Scaling, StorageError, Unlimited,
};
use std::path::PathBuf;
use std::sync::Arc;

/// What a data directory is opened for.
#[derive(PartialEq)]
pub(super) enum Purpose {
    /// It is migrated first.
    Serving,
    /// It keeps its format.
    Offline,
}

pub(super) fn open_disk(
    config: &Config,
    purpose: &Purpose,
    on_fatal: OnFatal,
) -> Result<Disk, StartError> {
    match config.store.engine {
        EngineKind::Memory => {
            let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
            Ok(Disk {
                committer: Committer::start(engine.clone(), on_fatal),
                engine,
                spool: Arc::new(MemorySpool::default()),
                store_uuid: uuid::Uuid::new_v4().to_string(),
                reserve: Arc::new(Unlimited),
                incarnation: rand::random(),
                data_dir: None,
                io: None,
            })
        }
        EngineKind::Rocksdb => {
            let path: &PathBuf = &config.store.data_dir;
            let data_dir = DataDir::open(path, u32::from(config.store.id))?;
            let reserve = ReserveFile::new(path);
            let reserve_bytes = config.storage.reserve.as_bytes();
            free_space_to_start(&reserve, reserve_bytes).map_err(|source| DataDirError::Io {
                doing: "release the reserve of the full disk at",
                path: path.clone(),
                source,
            })?;
            if *purpose == Purpose::Serving {
                data_dir.migrate()?;
            }
            let memory_bytes = memory_budget_bytes(config);
            tracing::info!(bytes = memory_bytes, "memory budget for caches and write buffers");
            let disk_bytes = reserve.space().map_or(0, |space| space.total_bytes);
            let journal = JournalOptions::plan(memory_bytes, disk_bytes);
            let (mut options, scaling) = Scaling::plan(
                memory_bytes - journal.memory_bytes(),
                max_base_buffer_bytes(&reserve, reserve_bytes),
                disk_bytes,
            );
            options.folds_long_keys = data_dir.may_fold_long_keys();
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let scaling = scaling.with_cores(cores);
            let engine =
                Arc::new(JournalEngine::open(&data_dir.db_path(), options, scaling, journal)?);
            data_dir.mark_initialised()?;
            let spool = FileSpool::new(path.join("snapshots")).map_err(|source| {
                DataDirError::Io { doing: "use", path: path.join("snapshots"), source }
            })?;
            let store_uuid = data_dir.identity().store_uuid.to_string();
            Ok(Disk {
                committer: Committer::start(engine.clone(), on_fatal),
                io: Some(engine.io_watch()),
                engine,
                spool: Arc::new(spool),
                store_uuid,
                reserve: Arc::new(reserve),
                incarnation: rand::random(),
                data_dir: Some(data_dir),
            })
        }
    }
}

/// Moves a new or migrated directory to the journal.
pub(super) fn start_journal(disk: &Disk, config: &Config) -> Result<(), StartError> {
    if disk.data_dir.is_none() || disk.engine.journal_mark().is_some() {
        return Ok(());
    }
    // On a full disk, deletes need the space that the first segment would take.
    let has_space = disk.reserve.space().is_none_or(|it| {
        it.free_bytes >= kept_bytes(config.storage.reserve.as_bytes(), it.total_bytes)
    });
    match has_space.then(|| disk.engine.start_journal()) {
        Some(started) if !started.as_ref().is_err_and(StorageError::is_no_space) => started?,
        _ => tracing::warn!(
            "writes are slower until the next restart, because the journal cannot start: the disk is short of space"
        ),
    }
    Ok(())
}

/// While disk space is short, the write buffers total at most the reserve divided by this.
const RESERVE_DIVISOR: u64 = 8;
/// The minimum write buffer budget. Less would produce many small files.
const MIN_WRITE_BUFFER_BYTES: u64 = 4 << 20;

/// The default `storage.memory` is the process's memory limit divided by this.
const MEMORY_DIVISOR: u64 = 4;
/// The default `storage.memory` where the system reports no limit.
const FALLBACK_MEMORY_BYTES: u64 = 256 << 20;

/// The budget for caches and write buffers: `storage.memory`, or its default on this machine.
pub fn memory_budget_bytes(config: &Config) -> usize {
    let host_default =
        || host::memory_limit_bytes().map_or(FALLBACK_MEMORY_BYTES, |limit| limit / MEMORY_DIVISOR);
    let bytes = match config.storage.memory.as_bytes() {
        0 => host_default().max(MIN_MEMORY.as_bytes()),
        bytes => bytes,
    };
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// The largest write buffers that can be flushed within the reserve while a compaction runs. A file is half the size of
/// the buffers, and is compacted with ten files of the next level.
fn max_base_buffer_bytes(reserve: &dyn Reserve, reserve_bytes: u64) -> usize {
    let effective_reserve =
        reserve.space().map(|space| kept_bytes(reserve_bytes, space.total_bytes));
    effective_reserve.filter(|effective_reserve| *effective_reserve > 0).map_or(
        usize::MAX,
        |effective_reserve| {
            (effective_reserve / RESERVE_DIVISOR).max(MIN_WRITE_BUFFER_BYTES) as usize
        },
    )
}
