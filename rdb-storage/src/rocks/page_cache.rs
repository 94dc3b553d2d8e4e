//! Reads blocks that the page cache has without leaving the async runtime.
//!
//! Such a read takes less time than the switch of threads that a real disk read needs. Linux tells the two apart with
//! `RWF_NOWAIT`, which RocksDB does not use, so `page_cache.cc` replaces its file system. Other systems always switch.
//!
//! RocksDB holds a lock while it opens a file, and a read that may use files takes that lock. On a hung disk it would never get it.
//! Reads are therefore limited to RocksDB's own caches while any thread waits for the disk.

pub(super) use system::{install, waits_on_thread, without_waiting};

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "RocksDB's file system can be replaced only in C++")]
mod system {
    use crate::StorageError;
    use librocksdb_sys::rocksdb_env_t;
    use rocksdb::{Env, Options};

    // SAFETY: these match the definitions in page_cache.cc, which take no pointers.
    unsafe extern "C" {
        safe fn flaredb_page_cache_env() -> *mut rocksdb_env_t;
        safe fn flaredb_page_cache_allow_waits(is_allowed: bool);
        safe fn flaredb_page_cache_take_rejection() -> bool;
        safe fn flaredb_page_cache_has_waiters() -> bool;
        safe fn flaredb_page_cache_waits() -> u64;
    }

    /// Lets a database's reads be limited to the page cache.
    pub(in crate::rocks) fn install(options: &mut Options) {
        // SAFETY: the handle is new, and was allocated as RocksDB's own are.
        options.set_env(&unsafe { Env::from_raw(flaredb_page_cache_env()) });
    }

    /// Runs a read that fails if it would wait for the disk. `None` if that cannot be promised now.
    pub(in crate::rocks) fn without_waiting<T>(
        read: impl FnOnce() -> Result<T, StorageError>,
    ) -> Option<Result<T, StorageError>> {
        struct Limit;
        impl Drop for Limit {
            fn drop(&mut self) {
                flaredb_page_cache_allow_waits(true);
            }
        }
        (!flaredb_page_cache_has_waiters()).then(|| {
            flaredb_page_cache_allow_waits(false);
            let _limit = Limit;
            let found = read();
            // RocksDB goes on without a filter that it cannot read, and would then never load it.
            match flaredb_page_cache_take_rejection() {
                true => Err(StorageError::Io { doing: "reading", detail: "it must wait".into() }),
                false => found,
            }
        })
    }

    /// The number of reads on this thread that [`without_waiting`] could not have made.
    pub(in crate::rocks) fn waits_on_thread() -> u64 {
        flaredb_page_cache_waits()
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    pub(in crate::rocks) fn install(_: &mut rocksdb::Options) {}

    pub(in crate::rocks) fn without_waiting<T>(_: impl FnOnce() -> T) -> Option<T> {
        None
    }

    pub(in crate::rocks) fn waits_on_thread() -> u64 {
        crate::rocks::view::count_on_thread(rocksdb::PerfMetric::BlockReadCount)
    }
}
