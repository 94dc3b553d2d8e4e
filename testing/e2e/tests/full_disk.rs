//! On a full disk, writes fail with `NO_SPACE`, reads and deletes work, and the store recovers once
//! space is freed. [`churn`] tests that removed data does not fill the disk.
//!
//! The full-disk tests are skipped with a message if no small file system can be mounted.

mod churn;
mod large;

use rdb_client::NamespaceOptions;
use rdb_e2e::calls::{CallError, Plain};
use rdb_e2e::cluster::{Cluster, DATA};
use rdb_e2e::http;
use rdb_e2e::small_disk::{Filler, on_a_small_disk};
use rdb_e2e::wait::eventually;
use rdb_proto::kv;
use rdb_testkit::rng::Rng;
use rdb_testkit::wait::ensure;
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::Code;

/// Size of one incompressible value.
const VALUE_BYTES: usize = 128 << 10;
/// After ENOSPC, RocksDB checks for free space every five seconds, and a busy machine is slow.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// Small enough to fit on the test disk several times.
const RESERVE: &str = "32MiB";
/// Reserve for stores that share a disk. It is larger because each store counts all free space as its own.
const SHARED_RESERVE: &str = "96MiB";

fn value(number: u64) -> Vec<u8> {
    Rng::new(number).bytes(VALUE_BYTES)
}

/// Leaves less to fill. A smaller disk would also shrink the reserve.
fn occupy(disk: &Path, mib: usize) {
    std::fs::write(disk.join("occupied"), vec![0; mib << 20]).unwrap();
}

/// Starts `count` stores and waits until they are ready. Those listed in `on_it` keep their data on `disk`.
async fn start_on(disk: &Path, count: usize, on_it: &[usize]) -> Cluster {
    let args: &[&str] = match on_it {
        [_] => &["--reserve", RESERVE],
        // Their memtables are flushed at the same time, and must fit in the reserve together.
        _ => &["--reserve", SHARED_RESERVE, "--memory", "32MiB"],
    };
    let mut cluster = Cluster::prepare(count, args);
    for store in on_it {
        let data_dir = disk.join(format!("store-{}", store + 1));
        cluster.node_mut(*store).set_data_dir(data_dir);
    }
    for store in 0..count {
        cluster.launch(store);
    }
    cluster.wait_all_ready().await;
    cluster
}

async fn put(store: &Plain, number: u64) -> Result<(), CallError> {
    let request = kv::PutRequest {
        key: format!("key/{number:06}").into(),
        value: value(number).into(),
        request_id: format!("put-{number}-{:?}", Instant::now()).into(),
        ..Default::default()
    };
    let put = store.put_as(request).await;
    put.map(drop).map_err(|status| CallError::of(&status))
}

#[track_caller]
fn assert_no_space(rejection: &CallError) {
    rejection.is(Code::ResourceExhausted, "NO_SPACE").outcome("not_applied");
    assert!(rejection.retry_after.is_some(), "{rejection:?}");
    assert_eq!(rejection.meta("limit"), "storage.reserve", "{rejection:?}");
    assert!(rejection.message.contains("resumes automatically"), "{rejection:?}");
}

/// Puts values until one fails with `NO_SPACE`, and returns the number of that value.
async fn fill(store: &Plain, from: u64) -> u64 {
    fill_at_pace(store, from, None).await
}

async fn fill_at_pace(store: &Plain, from: u64, pause: Option<Duration>) -> u64 {
    let began = Instant::now();
    for number in from.. {
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
        }
        match put(store, number).await {
            Ok(()) => {}
            Err(rejection) => {
                assert_no_space(&rejection);
                println!(
                    "{} values of {} KiB in {:?}, then: {}",
                    number - from,
                    VALUE_BYTES >> 10,
                    began.elapsed(),
                    rejection.message
                );
                return number;
            }
        }
    }
    unreachable!("no disk is endless")
}

fn assert_alive(cluster: &mut Cluster) {
    for store in 0..cluster.len() {
        cluster.node_mut(store).check_running().unwrap();
    }
}

async fn assert_found(store: &Plain, number: u64) {
    let key = format!("key/{number:06}");
    let found = store.get(&key).await.unwrap();
    assert!(found.found, "{key}");
    let record = found.value;
    assert!(record == value(number), "{key} is not what was written");
}

async fn delete(store: &Plain, number: u64) {
    let key = format!("key/{number:06}");
    store.delete(&key, "").await.unwrap();
}

async fn delete_soon(store: &Plain, number: u64) {
    eventually(RECOVERY_TIMEOUT, "a delete is taken", async || {
        let key = format!("key/{number:06}");
        let deleted = store.delete(&key, "").await;
        deleted.map(drop).map_err(|status| status.to_string())
    })
    .await;
}

async fn put_soon(store: &Plain, number: u64) {
    let began = Instant::now();
    eventually(RECOVERY_TIMEOUT, "data is taken again", async || {
        put(store, number).await.map_err(|rejection| format!("{rejection:?}"))
    })
    .await;
    println!("data is taken again after {:?}", began.elapsed());
}

/// Asserts that the store is ready, and returns the disk space line of `/readyz?verbose`.
async fn disk_line(cluster: &Cluster, store: usize) -> String {
    let answer = http::get(cluster.http_addr(store), "/readyz?verbose").await.unwrap();
    assert_eq!(answer.status, 200, "{}", answer.body);
    let mut lines = answer.body.lines();
    let line = lines.find(|line| line.contains("disk space"));
    line.unwrap_or_else(|| panic!("{}", answer.body)).to_owned()
}

async fn metric(cluster: &Cluster, store: usize, name: &str) -> f64 {
    cluster.metric(store, name).await.unwrap()
}

#[test]
fn a_full_store_serves_reads_and_deletes_and_recovers_with_free_space() {
    on_a_small_disk(512, async |disk| {
        occupy(&disk, 256);
        let mut cluster = start_on(&disk, 1, &[0]).await;
        let store = Plain::on(&cluster, 0).await;
        let written = fill(&store, 0).await;
        assert!(written > 300, "only {written} fitted");

        // The disk is full. Writes that add data are rejected in either mode, and other requests succeed.
        assert_found(&store, 0).await;
        assert_found(&store, written - 1).await;
        let cas = store.cas("key/000001", 0, "larger", "").await.unwrap_err();
        assert_no_space(&CallError::of(&cas));
        // A flush or a compaction can use up the rest of the disk for a moment.
        eventually(RECOVERY_TIMEOUT, "only puts are rejected", async || {
            let line = disk_line(&cluster, 0).await;
            rdb_testkit::wait::ensure(line.starts_with("[!]") && line.contains("NO_SPACE"), line)
        })
        .await;
        assert!(metric(&cluster, 0, "flaredb_storage_room_level").await >= 1.0);
        assert!(
            metric(&cluster, 0, "flaredb_no_space_rejections_total{namespace=\"default\"}").await
                >= 1.0
        );
        cluster.says(0, "the disk is full").await;
        // A delete starts a flush, which can free enough space to end the rejections.
        delete_soon(&store, 0).await;

        // Another program takes the remaining space. The store releases its reserve, so deletes still work. A flush
        // during the fill may have made it do so already, and that program would then take the released space too.
        let has_reserve = metric(&cluster, 0, "flaredb_storage_reserve_held_bytes").await > 0.0;
        let filler = has_reserve.then(|| Filler::take_all(&disk));
        for number in 1..20 {
            delete_soon(&store, number).await;
        }
        let filler = filler.unwrap_or_else(|| Filler::take_all(&disk));
        assert_found(&store, 20).await;
        // A flush or a compaction can free enough space for a put at any time.
        let rejection = eventually(RECOVERY_TIMEOUT, "the disk is full again", async || {
            Filler::take_all(&disk);
            let level = metric(&cluster, 0, "flaredb_storage_room_level").await;
            ensure(level >= 1.0, level)?;
            let error = put(&store, written).await.err().ok_or("the put succeeded")?;
            // A put that is admitted just as the disk fills up stalls.
            ensure(error.code != Code::DeadlineExceeded, "the put stalled").map(|()| error)
        })
        .await;
        assert_no_space(&rejection);
        assert_alive(&mut cluster);

        // Removing the filler only restores the previous disk space level.
        filler.give_back();
        let deleted = written * 9 / 10;
        for number in 20..deleted {
            delete_soon(&store, number).await;
        }
        put_soon(&store, written).await;
        assert_alive(&mut cluster);
        eventually(RECOVERY_TIMEOUT, "a reserve is held again", async || {
            match metric(&cluster, 0, "flaredb_storage_reserve_held_bytes").await {
                held if held >= f64::from(4 << 20) => Ok(()),
                held => Err(format!("{held} bytes are held")),
            }
        })
        .await;

        // Acknowledged writes also survive a crash.
        cluster.kill(0);
        cluster.restart(0).await;
        let store = Plain::on(&cluster, 0).await;
        for number in deleted..=written {
            assert_found(&store, number).await;
        }
        let gone = store.get(&format!("key/{:06}", deleted - 1)).await.unwrap();
        assert!(!gone.found);
    });
}

#[test]
fn a_store_releases_its_reserve_when_another_program_fills_the_disk() {
    on_a_small_disk(512, async |disk| {
        let cluster = start_on(&disk, 1, &[0]).await;
        let store = Plain::on(&cluster, 0).await;
        put(&store, 0).await.unwrap();
        let held = || metric(&cluster, 0, "flaredb_storage_reserve_held_bytes");
        let before = eventually(RECOVERY_TIMEOUT, "a reserve is held", async || {
            let bytes = held().await;
            ensure(bytes > 0.0, bytes).map(|()| bytes)
        })
        .await;
        let _filler = Filler::take_all(&disk);
        delete_soon(&store, 0).await;
        eventually(RECOVERY_TIMEOUT, "it is released", async || {
            let bytes = held().await;
            ensure(bytes < before, bytes)
        })
        .await;
    });
}

#[test]
fn a_store_starts_on_a_full_disk_and_serves_reads_and_deletes() {
    on_a_small_disk(512, async |disk| {
        let mut cluster = start_on(&disk, 1, &[0]).await;
        let store = Plain::on(&cluster, 0).await;
        for number in 0..50 {
            put(&store, number).await.unwrap();
        }
        // A clean shutdown truncates a file, and the filler then takes that space too.
        for (graceful, number) in [(false, 7), (true, 8)] {
            eventually(RECOVERY_TIMEOUT, "a reserve is held", async || {
                match metric(&cluster, 0, "flaredb_storage_reserve_held_bytes").await {
                    0.0 => Err("nothing is held".to_owned()),
                    _ => Ok(()),
                }
            })
            .await;
            if graceful {
                cluster.stop(0).await;
            } else {
                cluster.kill(0);
            }
            let filler = Filler::take_all(&disk);
            cluster.restart(0).await;
            let store = Plain::on(&cluster, 0).await;
            assert_found(&store, number).await;
            assert_no_space(&put(&store, 50).await.unwrap_err());
            delete_soon(&store, number).await;
            filler.give_back();
            put_soon(&store, 50).await;
            assert_alive(&mut cluster);
        }
    });
}

#[test]
fn an_eventual_namespace_accepts_writes_on_stores_with_disk_space() {
    on_a_small_disk(512, async |disk| {
        let mut cluster = start_on(&disk, 3, &[2]).await;
        cluster
            .client()
            .create_namespace("cart", NamespaceOptions::new(rdb_types::Mode::Eventual))
            .await
            .unwrap();
        let full = Plain::on(&cluster, 2).await.namespace("cart");
        let healthy = Plain::on(&cluster, 0).await.namespace("cart");
        put_soon(&full, 0).await;
        put_soon(&healthy, 1).await;
        let filler = Filler::take_all(&disk);
        let rejection = eventually(RECOVERY_TIMEOUT, "the full store refuses", async || {
            put(&full, 2).await.err().ok_or("it was taken".to_owned())
        })
        .await;
        assert_no_space(&rejection);
        assert_eq!(rejection.meta("stores"), "3");
        delete_soon(&full, 0).await;
        for number in 10..60 {
            put(&healthy, number).await.unwrap();
        }
        assert_alive(&mut cluster);
        filler.give_back();
        put_soon(&full, 3).await;
        eventually(RECOVERY_TIMEOUT, "the full store catches up", async || {
            match full.get("key/000059").await {
                Ok(found) if found.found => Ok(()),
                other => Err(format!("{:?}", other.map(|found| found.found))),
            }
        })
        .await;
        assert_alive(&mut cluster);
    });
}

#[test]
fn a_region_goes_on_without_the_store_whose_disk_is_full() {
    on_a_small_disk(512, async |disk| {
        let mut cluster = start_on(&disk, 3, &[2]).await;
        cluster.move_leader(DATA, 2).await;
        let store = Plain::on(&cluster, 0).await;
        put(&store, 0).await.unwrap();
        let filler = Filler::take_all(&disk);
        // The full store transfers leadership. Writes may be rejected in the meantime.
        let began = Instant::now();
        eventually(RECOVERY_TIMEOUT, "another store leads", async || {
            put_soon(&store, 1).await;
            match cluster.leader_among(DATA, &[0, 1]).await {
                2 => Err("the full store leads".to_owned()),
                _ => Ok(()),
            }
        })
        .await;
        println!("another store leads after {:?}", began.elapsed());
        for number in 2..200 {
            put(&store, number).await.unwrap();
        }
        delete(&store, 0).await;
        assert_alive(&mut cluster);
        assert!(cluster.status(2).await.unwrap().disk.unwrap().room > 0);

        filler.give_back();
        eventually(RECOVERY_TIMEOUT, "the full store catches up", async || {
            let (full, other) = (cluster.report(2, DATA).await?, cluster.report(0, DATA).await?);
            ensure(
                full.applied_index >= other.commit_index,
                format!("{} of {}", full.applied_index, other.commit_index),
            )
        })
        .await;
        assert_alive(&mut cluster);
        assert!(!cluster.log(2).contains("the region has stopped"));
    });
}

#[test]
fn stores_that_share_a_full_disk_read_and_delete_and_go_on() {
    on_a_small_disk(1024, async |disk| {
        occupy(&disk, 448);
        let mut cluster = start_on(&disk, 3, &[0, 1, 2]).await;
        let store = Plain::on(&cluster, 0).await;
        // The reserve must cover what all three write between two checks of the free space, and tmpfs is too fast for that.
        let pause = Some(Duration::from_millis(3));
        let mut written = fill_at_pace(&store, 0, pause).await;
        for asked in 0..3 {
            let store = Plain::on(&cluster, asked).await;
            // A running compaction may have freed space since the last put.
            written = fill_at_pace(&store, written, pause).await;
            assert_found(&store, written / 2).await;
            delete_soon(&store, asked as u64).await;
        }
        let filler = Filler::take_all(&disk);
        for number in 3..20 {
            delete_soon(&store, number).await;
        }
        assert_alive(&mut cluster);
        filler.give_back();
        for number in 20..written {
            delete_soon(&store, number).await;
        }
        put_soon(&store, written).await;
        assert_alive(&mut cluster);
    });
}

#[test]
fn a_full_store_deletes_its_checkpoint_from_before_a_recovery() {
    on_a_small_disk(256, async |disk| {
        let mut cluster = start_on(&disk, 1, &[0]).await;
        put_soon(&Plain::on(&cluster, 0).await, 0).await;
        cluster.stop(0).await;
        let args = [cluster.node(0).args(), &["--recover".into(), "--yes".into()]].concat();
        let done = rdb_e2e::process::run_to_exit(&args, RECOVERY_TIMEOUT).await;
        cluster.restart(0).await;
        let checkpoint = cluster.node(0).data_dir().join("before-recovery-1");
        assert!(checkpoint.exists(), "{done:?}");

        Filler::take_all(&disk);
        let is_deleted = async || ensure(!checkpoint.exists(), "it exists");
        eventually(RECOVERY_TIMEOUT, "the checkpoint is deleted", is_deleted).await;
        assert_found(&Plain::on(&cluster, 0).await, 0).await;
    });
}
