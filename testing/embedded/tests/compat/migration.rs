//! The migration of a released data directory from format 2 to the journal.

use crate::compat::data_dirs::check_contents;
use crate::compat::fixture::{Fixture, SHORT_DOWNTIME, put};
use crate::compat::{TIMEOUT, client_of};
use futures::future::join_all;
use rdb_e2e::process::run_to_exit;
use rdb_e2e::wait::eventually;
use rdb_proto::raft::SetQuota;
use rdb_runtime::store_keys;
use rdb_server::server::Store;
use rdb_server::server::offline::StoppedStore;
use rdb_storage::{DataDir, Engine, Family, JournalEngine};
use rdb_testkit::node::journal_segments;
use rdb_testkit::wait::ensure;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The steps of the migration, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Nothing,
    WroteHalfOfStoreFile,
    RaisedFormat,
    AllocatedHalfOfSegment,
    CreatedSegment,
    SyncedPosition,
}

pub(crate) fn data_dir(fixture: &Fixture, id: u32) -> PathBuf {
    fixture.dir.path().join(format!("store-{id}"))
}

/// Leaves a directory as a store would that was killed after `step`.
fn kill_after(step: Step, path: &Path, id: u32) {
    let dir = DataDir::open(path, id).unwrap();
    assert_eq!(dir.identity().format_version, 2);
    if step >= Step::RaisedFormat {
        dir.mark_journal().unwrap();
    }
    let db = dir.db_path();
    let zeros = |name: &str, bytes: usize| fs::write(db.join(name), vec![0; bytes]).unwrap();
    match step {
        Step::Nothing | Step::RaisedFormat => {}
        Step::WroteHalfOfStoreFile => fs::write(path.join("STORE.new"), "# FlareDB").unwrap(),
        Step::AllocatedHalfOfSegment => zeros("JOURNAL.new", 1 << 19),
        Step::CreatedSegment => zeros("00000000000000000001.journal", 1 << 20),
        Step::SyncedPosition => JournalEngine::open_default(&db).unwrap().start_journal().unwrap(),
    }
}

pub(crate) fn has_format(path: &Path, version: u32) -> bool {
    let text = fs::read_to_string(path.join("STORE")).unwrap();
    text.contains(&format!("format_version = {version}\n"))
}

#[track_caller]
fn assert_unmigrated(path: &Path) {
    assert!(has_format(path, 2) && journal_segments(path).is_empty(), "{}", path.display());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_was_killed_after_any_step_finishes_and_loses_nothing() {
    for steps in [
        [Step::Nothing, Step::WroteHalfOfStoreFile, Step::RaisedFormat],
        [Step::AllocatedHalfOfSegment, Step::CreatedSegment, Step::SyncedPosition],
    ] {
        let fixture = Fixture::unpack("stopped", SHORT_DOWNTIME);
        for (id, step) in (1..).zip(steps) {
            kill_after(step, &data_dir(&fixture, id), id);
        }
        let stores = fixture.start(&[1, 2, 3], |_| {}).await.unwrap();
        let clients: Vec<_> = stores.iter().map(|store| client_of(store.addr())).collect();
        check_contents("stopped", &clients).await;
        for id in 1..=3 {
            let path = data_dir(&fixture, id);
            eventually(TIMEOUT, "the journal has records", async || {
                put(&clients[0], "strong", "plain", "journaled").await;
                let mut bytes = journal_segments(&path).into_iter().flat_map(fs::read).flatten();
                ensure(bytes.any(|byte| byte != 0), format!("store {id} has none"))
            })
            .await;
            eventually(TIMEOUT, "format 5", async || ensure(has_format(&path, 5), "not yet")).await;
        }
        join_all(stores.into_iter().map(Store::shutdown)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_stays_readable_by_0_4_0_while_a_member_has_not_been_upgraded() {
    let fixture = Fixture::unpack("stopped", SHORT_DOWNTIME);
    let absent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = absent.local_addr().unwrap().to_string();
    let started = fixture.start(&[1, 2], |config| {
        config.cluster.peers.insert(3, address.clone());
    });
    let stores = started.await.unwrap();
    drop(absent);
    for store in &stores {
        put(&client_of(store.addr()), "strong", "plain", "new").await;
    }
    // The metadata still records release 0.1.0 for store 3, which has no quotas.
    let quota = SetQuota { namespace: "strong".into(), max_keys: Some(99), ..Default::default() };
    let limited = client_of(stores[0].addr()).set_quota(quota).await.unwrap();
    assert_eq!(limited.quota.unwrap().max_keys, 99);
    // A store considers format 5 four times in this period.
    tokio::time::sleep(Duration::from_secs(1)).await;
    join_all(stores.into_iter().map(Store::shutdown)).await;
    for path in [1, 2].map(|id| data_dir(&fixture, id)) {
        assert!(has_format(&path, 4) && !journal_segments(&path).is_empty());
    }
}

/// The tests of these commands in other modules use the newest format.
#[tokio::test(flavor = "multi_thread")]
async fn offline_commands_read_format_2_and_keep_it() {
    let fixture = Fixture::unpack("killed", SHORT_DOWNTIME);
    let (first, third) = (data_dir(&fixture, 1), data_dir(&fixture, 3));
    // `--check-config` reads this row.
    let plan = DataDir::read_row(&third, Family::Region, &store_keys::row("plan"));
    assert!(plan.unwrap().is_some());

    let (stopped, mut keys) = (StoppedStore::open(&third).unwrap(), Vec::new());
    stopped.disk.unreplicated(|_, row| keys.push(row.key)).unwrap();
    assert!(keys.iter().any(|key| &key[..] == b"only-on-3"), "{keys:?}");
    assert_unmigrated(&third);

    let args = ["--data-dir", first.to_str().unwrap(), "--recover", "--yes"];
    let exit = run_to_exit(&args.map(str::to_owned), TIMEOUT).await;
    assert!(exit.status.success() && exit.stdout.contains("  to-strong: "), "{exit:?}");
    assert_unmigrated(&first);
}
