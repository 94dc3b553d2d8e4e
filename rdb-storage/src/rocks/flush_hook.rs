//! Runs a function at the start of every flush, including those that RocksDB starts by itself.
//!
//! RocksDB calls the listener on the flushing thread, without its mutex, after the memtables to flush are sealed and before
//! any file is written.

#![allow(unsafe_code, reason = "the rocksdb crate does not wrap the C API's event listener")]

use std::{
    ffi::c_void,
    sync::{Arc, OnceLock},
};

use rocksdb::{AsRawPtr, Options};

use crate::journal::FlushHook;

type Pointer = *mut c_void;
type OfDatabase = extern "C" fn(Pointer, Pointer, Pointer);
type OfInfo = extern "C" fn(Pointer, Pointer);

// From `rocksdb/c.h`. No callback may be null.
unsafe extern "C" {
    fn rocksdb_eventlistener_create(
        state: Pointer,
        destructor: unsafe extern "C" fn(Pointer),
        on_flush_begin: unsafe extern "C" fn(Pointer, Pointer, Pointer),
        on_flush_completed: OfDatabase,
        on_compaction_begin: OfDatabase,
        on_compaction_completed: OfDatabase,
        on_subcompaction_begin: OfInfo,
        on_subcompaction_completed: OfInfo,
        on_external_file_ingested: OfDatabase,
        on_background_error: extern "C" fn(Pointer, u32, Pointer),
        on_stall_conditions_changed: OfInfo,
        on_memtable_sealed: OfInfo,
    ) -> Pointer;
    fn rocksdb_options_add_eventlistener(options: Pointer, listener: Pointer);
}

extern "C" fn ignore(_: Pointer, _: Pointer, _: Pointer) {}
extern "C" fn ignore_info(_: Pointer, _: Pointer) {}
extern "C" fn ignore_error(_: Pointer, _: u32, _: Pointer) {}

unsafe extern "C" fn on_flush_begin(state: Pointer, _: Pointer, _: Pointer) {
    // SAFETY: `state` is the reference from `install`, which lives as long as the listener.
    let slot = unsafe { &*state.cast::<OnceLock<FlushHook>>() };
    if let Some(hook) = slot.get() {
        hook();
    }
}

unsafe extern "C" fn destroy(state: Pointer) {
    // SAFETY: `state` came from `Arc::into_raw`, and the listener's destructor runs once.
    drop(unsafe { Arc::from_raw(state.cast::<OnceLock<FlushHook>>()) });
}

/// Makes a database that is opened with `options` run the hook in `slot`, once there is one.
pub(super) fn install(options: &mut Options, slot: &Arc<OnceLock<FlushHook>>) {
    let state: Pointer = Arc::into_raw(Arc::clone(slot)).cast_mut().cast();
    // SAFETY: the callbacks have the declared signatures, and the state is `Send` and `Sync`. `options` is live and borrowed
    // exclusively, and takes ownership of the listener.
    unsafe {
        let listener = rocksdb_eventlistener_create(
            state,
            destroy,
            on_flush_begin,
            ignore,
            ignore,
            ignore,
            ignore_info,
            ignore_info,
            ignore,
            ignore_error,
            ignore_info,
            ignore_info,
        );
        rocksdb_options_add_eventlistener(Options::as_raw_ptr(options) as Pointer, listener);
    }
}
