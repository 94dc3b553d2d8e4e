//! The migration of a released data directory from format 2 to the journal.

use crate::compat::data_dirs::check_contents;
use crate::compat::data_dirs_0_4::flaredb;
use crate::compat::fixture::{Fixture, SHORT_DOWNTIME, put};
use crate::compat::{TIMEOUT, client_of};
use futures::future::join_all;
use prost::Message;
use rdb_e2e::cluster::Cluster;
use rdb_e2e::process::run_to_exit;
use rdb_e2e::wait::eventually;
use rdb_proto::raft::BootstrapConfig;
use rdb_runtime::store_keys;
use rdb_server::server::Store;
use rdb_server::server::offline::StoppedStore;
use rdb_storage::{DataDir, Engine, Family, JournalEngine, View, WriteBatch};
use rdb_testkit::node::journal_segments;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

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
        dir.migrate().unwrap();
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

/// The contents of every file under a directory.
pub(crate) fn files_of(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    if path.file_name().is_some_and(|it| it == "LOCK") {
        return BTreeMap::new();
    } else if !path.is_dir() {
        return [(path.to_owned(), fs::read(path).unwrap())].into();
    }
    fs::read_dir(path).unwrap().flat_map(|entry| files_of(&entry.unwrap().path())).collect()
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
            assert!(has_format(&path, 6));
        }
        join_all(stores.into_iter().map(Store::shutdown)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_is_migrated_only_beside_a_majority_of_the_voters() {
    let fixture = Fixture::unpack("stopped", SHORT_DOWNTIME);
    let absent = [Port::take().unwrap(), Port::take().unwrap()];
    let path = data_dir(&fixture, 1);
    let mut alone = Cluster::prepare(1, &[]);
    let node = alone.node_mut(0);
    node.set_data_dir(path.clone());
    node.set_peers(&[node.addr(), absent[0].addr(), absent[1].addr()]);
    let before = files_of(&path);
    alone.launch(0);
    alone.says(0, "only 1 of 3 voters run this release").await;
    assert!(alone.stop(0).await.success());
    assert!(files_of(&path) == before);

    let started = fixture.start(&[1, 2], |config| {
        config.cluster.peers.insert(3, absent[1].addr().to_string());
    });
    let stores = started.await.unwrap();
    // The metadata still records release 0.1.0 for store 3.
    let (addr, client) = (stores[0].addr(), client_of(stores[0].addr()));
    put(&client, "strong", "plain", "new").await;
    flaredb(addr, &["ns", "create", "few", "--replicas", "1", "--protect"]).await;
    put(&client, "few", "plain", "new").await;
    join_all(stores.into_iter().map(Store::shutdown)).await;
    assert!(has_format(&path, 6));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_was_split_at_bootstrap_is_refused_unchanged() {
    let fixture = Fixture::unpack("stopped", SHORT_DOWNTIME);
    let (path, key) = (data_dir(&fixture, 1), store_keys::row("plan"));
    let engine = JournalEngine::open_default(&path.join("db")).unwrap();
    let stored = engine.get(Family::Region, &key).unwrap().unwrap();
    let (mut bootstrap, mut batch) = (BootstrapConfig::decode(stored).unwrap(), WriteBatch::new());
    bootstrap.regions.push(Default::default());
    batch.put(Family::Region, key, bootstrap.encode_to_vec());
    engine.write(&batch).and_then(|()| engine.sync()).unwrap();
    drop(engine);
    let error = fixture.start(&[1], |_| {}).await.err().unwrap().to_string();
    assert!(error.contains("--bootstrap-split") && error.contains("take a backup"), "{error}");
    assert_unmigrated(&path);
}

/// A store without `--peer` and `--join` failed this check only after its migration, and then could not go back.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_lacks_tls_for_its_members_is_refused_unchanged() {
    let fixture = Fixture::unpack("stopped", SHORT_DOWNTIME);
    let start = fixture.start(&[1], |config| {
        config.cluster.peers.clear();
        config.store.advertise_addr = Some("192.0.2.1:50051".to_owned());
    });
    let error = tokio::time::timeout(TIMEOUT, start).await.unwrap().err().unwrap().to_string();
    assert!(error.contains("not a loopback address"), "{error}");
    assert_unmigrated(&data_dir(&fixture, 1));
}

/// The tests of these commands in other modules use the newest format.
#[tokio::test(flavor = "multi_thread")]
async fn offline_commands_read_format_2_and_keep_it() {
    let fixture = Fixture::unpack("killed", SHORT_DOWNTIME);
    let (first, third) = (data_dir(&fixture, 1), data_dir(&fixture, 3));
    // `--check-config` reads this row.
    let plan = DataDir::read_rows(&third, Family::Region, [&store_keys::row("plan")]);
    assert!(plan.unwrap()[0].is_some());

    let (stopped, mut keys) = (StoppedStore::open(&third).unwrap(), Vec::new());
    stopped.disk.unreplicated(|_, row| keys.push(row.key)).unwrap();
    assert!(keys.iter().any(|key| &key[..] == b"only-on-3"), "{keys:?}");
    assert_unmigrated(&third);

    let args = ["--data-dir", first.to_str().unwrap(), "--recover", "--yes"];
    let exit = run_to_exit(&args.map(str::to_owned), TIMEOUT).await;
    assert!(exit.status.success() && exit.stdout.contains("  to-strong: "), "{exit:?}");
    assert_unmigrated(&first);
}
