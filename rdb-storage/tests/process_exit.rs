//! Tests that a process keeps its exit code while other threads open and close databases.
//!
//! Without the exit handler, closing a database after RocksDB's statics are destroyed raises
//! SIGABRT ("pthread lock: Invalid argument").

use std::{path::PathBuf, process::Command, sync::mpsc, thread};

use rdb_storage::{RocksEngine, RocksOptions, StorageError};

/// The environment variable that passes the database directory to the child process.
const DIRECTORY: &str = "FLAREDB_TEST_PROCESS_EXIT";

/// Without the handler, about every second run aborts.
const RUNS: usize = 20;
const THREADS: usize = 4;

#[test]
fn a_process_ends_well_while_threads_open_and_close() {
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        return leave_threads_behind(&PathBuf::from(directory));
    }
    for run in 0..RUNS {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let ended = Command::new(std::env::current_exe().expect("the test knows itself"))
            .args(["--exact", "process_exit::a_process_ends_well_while_threads_open_and_close"])
            .env(DIRECTORY, directory.path())
            .output()
            .expect("it can be started");
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success(), "run {run}: {}: {said}", ended.status);
    }
}

/// Returns, which exits the process, while several threads keep opening and closing databases.
fn leave_threads_behind(directory: &std::path::Path) {
    let (began, begun) = mpsc::sync_channel(THREADS);
    for number in 0..THREADS {
        let path = directory.join(number.to_string());
        let mut began = Some(began.clone());
        thread::spawn(move || {
            loop {
                match RocksEngine::open(&path, RocksOptions::default()) {
                    Ok(engine) => drop(engine),
                    // The process is exiting.
                    Err(StorageError::Closed) => return,
                    Err(error) => panic!("{error}"),
                }
                if let Some(began) = began.take() {
                    began.send(()).expect("somebody waits for it");
                }
            }
        });
    }
    for _ in 0..THREADS {
        begun.recv().expect("all of them go on");
    }
}
