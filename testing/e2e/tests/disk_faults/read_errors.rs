//! `EIO` on reads leaves no mark once it has passed.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_of_read_errors_fails_no_request_and_no_start() {
    let (mut cluster, disks) = start(1, &[]).await;
    fill(&cluster).await;
    let strong = Plain::on(&cluster, 0).await;
    let eventual = strong.namespace("cart");
    let requests = async |plain: &Plain| {
        let (read, written) = tokio::join!(plain.get("k3"), plain.put("k5", "new"));
        assert_eq!(written.and(read).unwrap().value.len(), 64 << 10);
    };
    disks.fail(0, Io::Read);
    let passing = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        disks.heal(0);
    };
    tokio::join!(requests(&strong), requests(&eventual), passing);
    // The recount of a scrub would show a scan that skips or repeats a row after an error.
    disks.fail_every(0, Io::Read, 11);
    cluster.cli_says(0, &["verify", "default", "--deep"], "found no corruption").await;
    disks.heal(0);
    assert!(!cluster.log(0).contains("corrupt"));

    cluster.stop(0).await;
    disks.fail(0, Io::Read);
    cluster.launch(0);
    cluster.says(0, "Input/output error").await;
    disks.heal(0);
    cluster.wait_ready(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clean_scrub_clears_the_marks_of_longer_read_errors() {
    let (cluster, disks) = start(3, &[&SLOW_ELECTIONS[..], &["--rebuild", "off"]].concat()).await;
    fill(&cluster).await;
    let mark = async |store| {
        disks.fail(store, Io::Read);
        Plain::on(&cluster, store).await.get_stale("k3").await.unwrap_err();
        shows(&cluster, store, "/readyz", "Input/output error").await;
        let file = cluster.node(store).data_dir().join("db/CORRUPT");
        let is_saved = async |wanted| {
            let bytes = std::fs::read(&file).map_err(|it| it.to_string())?;
            ensure(String::from_utf8_lossy(&bytes).contains(".sst") == wanted, "not yet")
        };
        eventually(START, "the mark is saved", async || is_saved(true).await).await;
        disks.heal(store);
        eventually(START, "the mark is removed", async || is_saved(false).await).await;
        shows(&cluster, store, "/readyz", "ready\n").await;
    };
    futures::future::join_all((0..3).map(mark)).await;
    shows(&cluster, 0, "/v1/events", "store.intact").await;
    shows(&cluster, 0, "/metrics", "flaredb_storage_corrupt{region=\"2\"} 0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_lasting_read_errors_cause_a_rebuild_and_it_waits_for_a_hung_voter() {
    let (cluster, disks) = start(3, &[]).await;
    fill(&cluster).await;
    let mark = async |store| {
        disks.fail(store, Io::Read);
        Plain::on(&cluster, store).await.get_stale("k3").await.unwrap_err();
    };
    // The lower id would go first.
    tokio::join!(mark(1), mark(2));
    disks.heal(1);
    cluster.says(1, "a scrub found the replica intact").await;
    disks.hang(1, Io::Sync);
    cluster.says(2, "has no quorum without it").await;
    disks.heal(1);
    cluster.says(2, "restarting to rebuild").await;
    assert!(!cluster.log(1).contains("restarting to rebuild"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_outlasts_read_errors_that_stop_a_flush_or_a_strong_write() {
    let (mut cluster, disks) = start(1, &[]).await;
    fill(&cluster).await;
    let value = "x".repeat(1 << 20);
    for io in [Io::Read, Io::BackgroundRead] {
        let (plain, logged) = (Plain::on(&cluster, 0).await, cluster.log(0).len());
        disks.fail(0, io);
        eventually(START, "the store restarts", async || {
            drop(plain.put("k5", &value).await);
            ensure(cluster.log(0)[logged..].contains("restarting to read"), "it has not")
        })
        .await;
        disks.heal(0);
        cluster.wait_ready(0).await;
    }
    // The process that is about to restart may have been the one that was ready.
    let plain = Plain::on(&cluster, 0).await;
    let found = eventually(START, "the store serves again", async || {
        plain.get("k3").await.map_err(|it| it.to_string())
    })
    .await;
    assert_eq!(found.value.len(), 64 << 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_return_as_they_were_after_a_long_outage_of_one_disk_or_of_all() {
    let outage = async |failing: usize, obstacle| {
        let (mut cluster, disks) = start(3, &[]).await;
        fill(&cluster).await;
        for store in 0..failing {
            cluster.kill(store);
            [Io::Read, Io::ProbeRead].into_iter().for_each(|io| disks.fail(store, io));
            cluster.launch(store);
        }
        for store in 0..failing {
            cluster.says(store, obstacle).await;
        }
        (0..failing).for_each(|store| disks.heal(store));
        for store in 0..failing {
            cluster.wait_ready(store).await;
            assert!(!cluster.log(store).contains("under a new id"));
        }
    };
    tokio::join!(outage(1, "cannot rebuild itself"), outage(3, "waits to rebuild itself"));
}
