//! Engine, clock, connection and process metrics, collected at scrape time.
//!
//! Values that the operating system does not provide are omitted.

use super::regions::{gauges, number, seconds};
use crate::namespace::Namespaces;
use crate::peer_manager::PeerManager;
use crate::telemetry::logging;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Unit;
use rdb_runtime::disk_space::kept_bytes;
use rdb_runtime::host::Process;
use rdb_runtime::permits::{Kind, Permits};
use rdb_storage::EngineStats;
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

/// Collects engine, clock, connection and process metrics.
pub(super) struct Machine {
    manager: Weak<PeerManager>,
    permits: Arc<Permits>,
}

impl fmt::Debug for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Machine")
    }
}

/// A metric's name, help text and value, if available.
type Row = (&'static str, &'static str, Option<u64>);

impl Machine {
    pub(super) fn new(manager: Weak<PeerManager>, permits: Arc<Permits>) -> Machine {
        Machine { manager, permits }
    }
}

impl Collector for Machine {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(manager) = self.manager.upgrade() else {
            return Ok(());
        };
        encode_store(&mut encoder, &manager)?;
        let kinds = [
            ("client", Kind::Client),
            ("probation", Kind::Probation),
            ("admin", Kind::Admin),
            ("store", Kind::Store),
        ];
        gauges(
            &mut encoder,
            "connections",
            "Open connections to the client port; those on probation exceed the client limit but may be from a store",
            kinds.into_iter().map(|(name, kind)| {
                let open = self.permits.open(kind) as u64;
                (vec![("kind", name.to_owned())], number(open))
            }),
        )?;
        let process = Process::now();
        // Sampled once, because it reads the database directory.
        let engine = manager.context().engine.stats();
        encode_clock(&mut encoder, &manager)?;
        encode_sizes(&mut encoder, &manager, &engine, &process)?;
        encode_counters(&mut encoder, &manager, &engine, &self.permits, &process)
    }
}

fn encode_store(encoder: &mut DescriptorEncoder<'_>, manager: &Arc<PeerManager>) -> fmt::Result {
    let info =
        Info::new([("version", crate::version::VERSION), ("commit", crate::version::commit())]);
    let help = "Build information";
    info.encode(encoder.encode_descriptor("build", help, None, info.metric_type())?)?;
    let uptime = std::iter::once((Vec::new(), manager.uptime()));
    seconds(encoder, "uptime", "Uptime of this store", uptime)?;
    let tables = Namespaces::new(manager.clone()).tables();
    let others = tables.stores.keys().filter(|store| **store != manager.context().me);
    seconds(
        encoder,
        "store_contact_age",
        "Time since the last contact with another store, or uptime if there has been none",
        others.map(|store| {
            let labels = vec![("store", store.get().to_string())];
            (labels, manager.contact_age(*store))
        }),
    )
}

fn encode_clock(encoder: &mut DescriptorEncoder<'_>, manager: &PeerManager) -> fmt::Result {
    let clock = &manager.context().clock;
    let max_skew = manager.context().config.load().consistency.max_clock_skew;
    gauges(
        encoder,
        "clock_off",
        "1 while a majority of the stores disagrees with this store's clock",
        std::iter::once((Vec::new(), i64::from(clock.excess_skew().is_some()))),
    )?;
    gauges(
        encoder,
        "clock_skew_ms",
        "Offset of this store's clock ahead of the median of recently sampled clocks; absent without samples",
        clock.skew().map(|skew| (Vec::new(), skew.0)).into_iter(),
    )?;
    gauges(
        encoder,
        "clock_max_skew_ms",
        "Configured max_clock_skew",
        std::iter::once((Vec::new(), number(max_skew.as_millis() as u64))),
    )
}

fn encode_sizes(
    encoder: &mut DescriptorEncoder<'_>,
    manager: &PeerManager,
    engine: &EngineStats,
    process: &Process,
) -> fmt::Result {
    let committer = manager.context().committer.stats();
    let (context, total) = (manager.context(), engine.total_disk_bytes);
    let rows: [Row; 21] = [
        ("storage_disk_bytes", "Bytes of the database on disk", Some(engine.disk_bytes)),
        (
            "storage_free_bytes",
            "Bytes that can still be written to the file system of the data directory",
            engine.free_disk_bytes,
        ),
        (
            "storage_total_bytes",
            "Bytes of the file system of the data directory",
            engine.total_disk_bytes,
        ),
        (
            "storage_reserve_bytes",
            "Free disk space below which the store rejects new data",
            total.map(|total| kept_bytes(context.reserve_bytes, total)),
        ),
        (
            "storage_reserve_held_bytes",
            "Size of the reserve file, which is released when the disk is full",
            total.map(|_| context.reserve.held_bytes()),
        ),
        (
            "storage_room_level",
            "0: normal. 1: the disk is full and new data is rejected. 2: half of the reserve is used, and replication from stores that still accept data is also rejected",
            Some(u64::from(context.disk_levels.local().to_wire())),
        ),
        (
            "storage_disk_slow",
            "1 while the disk is slow or hung",
            Some(context.disk_health.state().is_slow.into()),
        ),
        ("storage_memtable_bytes", "Bytes of writes held in memory", Some(engine.memtable_bytes)),
        ("storage_cache_bytes", "Bytes of the block cache in use", Some(engine.cache_bytes)),
        (
            "storage_record_cache_bytes",
            "Bytes of the record cache in use",
            Some(engine.record_cache_bytes),
        ),
        (
            "storage_collection_index_bytes",
            "Bytes of the in-memory indexes of collections",
            Some(manager.context().row_indexes.bytes() as u64),
        ),
        (
            "storage_collection_cache_bytes",
            "Bytes of the cache of small collections",
            Some(manager.context().row_indexes.small.bytes() as u64),
        ),
        (
            "storage_table_reader_bytes",
            "Bytes of indexes and filters held outside the block cache",
            Some(engine.table_reader_bytes),
        ),
        (
            "storage_queued_bytes",
            "Bytes of batches that wait for the committer",
            Some(committer.queued_bytes),
        ),
        (
            "storage_pending_compaction_bytes",
            "Bytes pending compaction",
            Some(engine.pending_compaction_bytes),
        ),
        (
            "storage_write_stalled",
            "1 while the storage engine delays or blocks writes until flushes or compactions catch up",
            Some(u64::from(engine.write_stalled)),
        ),
        ("process_resident_memory_bytes", "Resident memory of the process", process.resident_bytes),
        (
            "process_anonymous_memory_bytes",
            "Resident memory that is not backed by files",
            process.anonymous_bytes,
        ),
        ("process_open_files", "Open file descriptors", process.open_files),
        (
            "process_max_files",
            "Limit on open file descriptors; absent if unlimited",
            process.max_files,
        ),
        ("process_threads", "Threads of the process", process.threads),
    ];
    for (name, help, value) in rows {
        let value = value.map(|value| (Vec::new(), number(value)));
        gauges(encoder, name, help, value.into_iter())?;
    }
    Ok(())
}

fn encode_counters(
    encoder: &mut DescriptorEncoder<'_>,
    manager: &PeerManager,
    engine: &EngineStats,
    permits: &Permits,
    process: &Process,
) -> fmt::Result {
    let committer = manager.context().committer.stats();
    let bounded = &manager.context().bounded_reads;
    let rows: [(&str, &str, u64); 13] = [
        (
            "local_reads",
            "Reads that were served within max_staleness, without a barrier",
            bounded.local.load(Relaxed),
        ),
        (
            "local_read_fallbacks",
            "Reads that accepted max_staleness, but took the barrier",
            bounded.fallbacks.load(Relaxed),
        ),
        (
            "peer_requests",
            "Requests made of other stores",
            manager.context().contacts.sent_requests(),
        ),
        ("task_polls", "Polls of the store's asynchronous tasks", rdb_runtime::tasks::polls()),
        (
            "log_dropped_lines",
            "Log lines dropped because standard error was not read",
            logging::dropped_lines(),
        ),
        (
            "connections_refused",
            "Connections closed because limits.max_connections was reached",
            permits.refused(),
        ),
        (
            "storage_background_errors",
            "Background errors of the storage engine; any error indicates a disk problem",
            engine.background_errors,
        ),
        (
            "storage_skipped_tombstones",
            "Deleted rows that scans have stepped over",
            engine.skipped_tombstones,
        ),
        (
            "storage_blocking_reads",
            "Reads that missed the caches and went to a file",
            engine.blocking_reads,
        ),
        ("storage_written_bytes", "Bytes of batches written", engine.written_bytes),
        ("storage_syncs", "Syncs of the write-ahead log", engine.syncs),
        ("storage_commit_submissions", "Batches submitted to the committer", committer.submissions),
        (
            "storage_commit_groups",
            "Group commits; batches per group shows how well syncs are shared",
            committer.groups,
        ),
    ];
    for (name, help, value) in rows {
        let counter = ConstCounter::new(value);
        let descriptor = encoder.encode_descriptor(name, help, None, counter.metric_type())?;
        counter.encode(descriptor)?;
    }
    let times = [
        ("process_cpu", "Total CPU time of all threads", process.cpu_seconds),
        (
            "storage_write_stall",
            "Time that writes have waited for flushes or compactions",
            Some(engine.write_stall_time.as_secs_f64()),
        ),
    ];
    for (name, help, seconds) in times {
        let Some(seconds) = seconds else { continue };
        let counter = ConstCounter::new(seconds);
        let descriptor =
            encoder.encode_descriptor(name, help, Some(&Unit::Seconds), counter.metric_type())?;
        counter.encode(descriptor)?;
    }
    Ok(())
}
