//! RocksDB settings and their rationale.
//!
//! An idle store uses on the order of ten MiB. The budgets in [`RocksOptions`] limit how much data adds to that.

use rocksdb::{
    BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, LogLevel, LruCacheOptions,
    Options, WriteBufferManager,
};

use super::{Scaling, blobs};
use crate::Family;

/// Memory budgets of a [`RocksEngine`](crate::RocksEngine).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// The cache of SST blocks, including indexes and filters, shared by all families.
    pub block_cache_bytes: usize,
    /// The cache of the latest versions of recently used records.
    pub record_cache_bytes: usize,
    /// The total memtable size of all families.
    pub write_buffer_bytes: usize,
    /// The free disk space that must remain after a write, or the write is rejected before it reaches RocksDB. RocksDB
    /// recovers from most out-of-space errors within seconds, but not from failing to create a WAL file. 0 disables the
    /// check.
    pub spare_disk_bytes: u64,
    /// Whether long keys are written in a cheaper form. Readers see no difference.
    pub folds_long_keys: bool,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self::within(128 << 20, usize::MAX)
    }
}

/// The limit on base write buffers, which determine the size of files and compactions. [`Scaling`] goes beyond it.
const MAX_WRITE_BUFFER_BYTES: usize = 64 << 20;

/// The block cache keeps half of the caches' memory up to this size, because every miss needs its indexes and filters.
const BLOCK_CACHE_FLOOR_BYTES: usize = 128 << 20;

impl RocksOptions {
    /// Divides `memory_bytes` among the write buffers and the two caches.
    pub fn within(memory_bytes: usize, max_write_buffer_bytes: usize) -> Self {
        let write_buffer_bytes =
            (memory_bytes / 4).min(max_write_buffer_bytes).min(MAX_WRITE_BUFFER_BYTES);
        // Memtables can take half as much again while they are being flushed.
        let cache_bytes = memory_bytes - write_buffer_bytes * 3 / 2;
        Self {
            block_cache_bytes: cache_bytes / 2,
            record_cache_bytes: cache_bytes / 2,
            write_buffer_bytes,
            spare_disk_bytes: 1 << 20,
            folds_long_keys: false,
        }
    }

    /// Gives the record cache up to three quarters of `cache_bytes`. It holds each record once, and writes keep it current.
    pub(super) fn divide_caches(&mut self, cache_bytes: usize) {
        self.block_cache_bytes = BLOCK_CACHE_FLOOR_BYTES.clamp(cache_bytes / 4, cache_bytes / 2);
        self.record_cache_bytes = cache_bytes - self.block_cache_bytes;
    }
}

/// The size and number of RocksDB's own `LOG` files.
const INFO_LOG_BYTES: usize = 1 << 20;
const INFO_LOGS: usize = 3;

/// The limit on open SST files. Each open file also holds its index reader in memory.
pub const MAX_OPEN_FILES: u16 = 512;

/// The minimum WAL size at which rarely written families are flushed to release old WAL files. This bounds disk usage
/// and recovery time.
const MIN_TOTAL_WAL_BYTES: u64 = 64 << 20;

/// The number of level-0 files that triggers a compaction, which rewrites the base level. Fewer suffice if they are as
/// large as that level. Compressible data yields files of 1-2 MiB, so RocksDB's default of 4 rewrites the level to add
/// an eighth of its size.
const LEVEL0_COMPACTION_TRIGGER: i32 = 8;

/// The smallest useful write buffer.
const MIN_WRITE_BUFFER_BYTES: usize = 1 << 20;

/// The minimum size of a block cache shard. A shard must hold the filters and indexes of several files, each a single
/// block of up to about 1 MiB. A block that does not fit is read again on every lookup. RocksDB's default shards are
/// 512 KiB.
const MIN_CACHE_SHARD_BYTES: usize = 8 << 20;

/// The base-2 logarithm of the number of block cache shards.
fn cache_shard_bits(cache_bytes: usize) -> i32 {
    // More than 64 shards bring no speedup.
    let shards = (cache_bytes / MIN_CACHE_SHARD_BYTES).clamp(1, 64);
    shards.ilog2() as i32
}

/// The WAL limit for write buffers that total `budget_bytes`.
pub(super) fn wal_bytes(budget_bytes: usize) -> u64 {
    MIN_TOTAL_WAL_BYTES.max(2 * budget_bytes as u64)
}

/// The size of one memtable. Two may exist briefly: one is flushed while the other fills. The write buffer manager starts a
/// flush before all families together exceed the budget.
pub(super) fn buffer_bytes(family: Family, budget_bytes: usize) -> usize {
    let bytes = match family {
        Family::Conflicts | Family::Expiry => budget_bytes / 8,
        _ => budget_bytes / 2,
    };
    bytes.max(MIN_WRITE_BUFFER_BYTES)
}

/// The target file size, which matches a flushed buffer.
fn file_bytes(family: Family, budget_bytes: usize) -> u64 {
    let bytes = (budget_bytes / 2).max(MIN_WRITE_BUFFER_BYTES) as u64;
    // Request ids are small and arrive in time order. With small files and levels, most files move down without being
    // rewritten.
    match family {
        Family::RequestIds => bytes / 4,
        _ => bytes,
    }
}

/// The size of the base level, which holds a few files.
pub(super) fn base_level_bytes(family: Family, budget_bytes: usize) -> u64 {
    4 * file_bytes(family, budget_bytes)
}

/// The RocksDB options for opening a database, and the block cache that they share.
pub(super) struct Settings {
    pub(super) database: Options,
    pub(super) cache: Cache,
    pub(super) buffers: WriteBufferManager,
    write_buffer_bytes: usize,
}

impl Settings {
    pub(super) fn new(options: RocksOptions, scaling: Scaling) -> Result<Self, rocksdb::Error> {
        // Each WAL file records where its predecessor ended. Recovery can then detect that a power loss truncated one
        // file while a later one survived. Skipping such a hole would apply writes without their predecessors. The
        // option has no setter.
        let mut db = Options::default().get_options_from_string("track_and_verify_wals=true")?;
        // Beneath a journal, closing would flush, and first wait for compactions that a full disk can block. The journal is
        // replayed instead.
        db = db.get_options_from_string("avoid_flush_during_shutdown=true")?;
        // The manifest records the length of each closed WAL file once it is synced. This distinguishes such a hole,
        // which holds nothing acknowledged, from the loss of synced data.
        db.set_track_and_verify_wals_in_manifest(true);
        super::page_cache::install(&mut db);
        db.create_if_missing(true);
        db.create_missing_column_families(true);
        db.set_paranoid_checks(true);
        // Tolerate only an incomplete last record, which a crash can leave. The default mode would truncate the WAL at
        // the first corruption and lose what follows.
        db.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        db.set_max_background_jobs(scaling.background_jobs());
        db.set_max_open_files(i32::from(MAX_OPEN_FILES));
        db.set_max_file_opening_threads(1);
        // Only the committer writes, one thread at a time. Writer groups never form, so spinning for one would waste a
        // core.
        db.set_allow_concurrent_memtable_write(false);
        db.set_enable_write_thread_adaptive_yield(false);
        // Write large files back incrementally, or WAL syncs would wait behind them.
        db.set_bytes_per_sync(256 << 10);
        db.set_max_total_wal_size(wal_bytes(options.write_buffer_bytes.max(scaling.grown_bytes)));
        let buffers =
            WriteBufferManager::new_write_buffer_manager(options.write_buffer_bytes, false);
        db.set_write_buffer_manager(&buffers);
        // RocksDB warns whenever a read without waiting meets a closed blob file, and writing that line could block a worker.
        db.set_log_level(LogLevel::Error);
        db.set_keep_log_file_num(INFO_LOGS);
        db.set_max_log_file_size(INFO_LOG_BYTES);
        db.set_max_manifest_file_size(4 << 20);
        // The server has its own metrics, and RocksDB's statistics history costs memory.
        db.set_stats_dump_period_sec(0);
        db.set_stats_persist_period_sec(0);
        let mut cache = LruCacheOptions::default();
        cache.set_capacity(options.block_cache_bytes);
        cache.set_num_shard_bits(cache_shard_bits(options.block_cache_bytes));
        Ok(Self {
            database: db,
            cache: Cache::new_lru_cache_opts(&cache),
            buffers,
            write_buffer_bytes: options.write_buffer_bytes,
        })
    }

    /// Options for RocksDB's default family, which holds a journal's position. Every write replaces that, and a full
    /// memtable would flush all families.
    pub(super) fn default_family(&self) -> Options {
        let mut cf = Options::default();
        cf.set_write_buffer_size(buffer_bytes(Family::Region, self.write_buffer_bytes));
        cf
    }

    pub(super) fn family(&self, family: Family) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        // Count indexes and filters against the cache budget, but at high priority. Every read of a file needs them, so
        // a scan must not evict them.
        table.set_cache_index_and_filter_blocks(true);
        table.set_cache_index_and_filter_blocks_with_high_priority(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);

        let mut cf = Options::default();
        // After a full disk, RocksDB resumes once the free space reaches the largest family's buffer size.
        cf.set_write_buffer_size(buffer_bytes(family, self.write_buffer_bytes));
        cf.set_max_write_buffer_number(2);
        cf.set_level_compaction_dynamic_level_bytes(true);
        cf.set_compression_type(DBCompressionType::Lz4);
        cf.set_target_file_size_base(file_bytes(family, self.write_buffer_bytes));
        cf.set_max_bytes_for_level_base(base_level_bytes(family, self.write_buffer_bytes));
        if matches!(family, Family::Data | Family::RequestIds | Family::OriginLog) {
            cf.set_level_zero_file_num_compaction_trigger(LEVEL0_COMPACTION_TRIGGER);
        }
        if family == Family::Data {
            blobs::configure(&mut cf, &self.cache);
        }
        match family {
            // These families serve point reads, often of absent keys (create-if-absent, new request ids). A Bloom
            // filter answers those from memory.
            Family::Data | Family::RequestIds => {
                table.set_bloom_filter(10.0, false);
                table.set_whole_key_filtering(true);
                table.set_optimize_filters_for_memory(true);
                // Filter the memtable too, to avoid a skip list search. The ratio gives about ten bits per row of a
                // hundred bytes.
                cf.set_memtable_whole_key_filtering(true);
                cf.set_memtable_prefix_bloom_ratio(0.01);
            }
            // The log is appended, read once sequentially and purged within minutes, so filters and compression do not
            // pay off. Larger blocks suit sequential reads.
            Family::RaftLog => {
                cf.set_compression_type(DBCompressionType::None);
                table.set_block_size(16 << 10);
            }
            // Also read sequentially, but kept longer.
            Family::OriginLog => table.set_block_size(16 << 10),
            // Small and often overwritten. The memtables are rarely flushed, so each file replaces the previous one.
            Family::RaftState | Family::Region | Family::Conflicts | Family::Expiry => {}
        }
        cf.set_block_based_table_factory(&table);
        cf
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_grow_with_the_budget_and_stay_within_it() {
        for (mib, limit_mib, buffer_mib) in
            [(32, 99, 8), (256, 99, 64), (256, 32, 32), (8192, 999, 64)]
        {
            let options = RocksOptions::within(mib << 20, limit_mib << 20);
            assert_eq!(options.write_buffer_bytes, buffer_mib << 20);
            let caches = options.block_cache_bytes + options.record_cache_bytes;
            assert_eq!(caches + options.write_buffer_bytes * 3 / 2, mib << 20);
        }
    }

    #[test]
    fn cache_shards_fit_the_filters_of_several_files() {
        for (mib, bits) in [(0, 0), (4, 0), (16, 1), (32, 2), (100, 3), (4096, 6)] {
            assert_eq!(cache_shard_bits(mib << 20), bits, "{mib} MiB");
        }
    }
}
