//! Two recoveries of one cluster, and how they are redone.

use super::recovery::{recover, recover_each, recover_together};
use super::*;
use rdb_storage::DataDir;

async fn yields(cluster: &mut Cluster, store: usize, mistake: &str) {
    let line = rejection(cluster, store).await;
    for part in ["was recovered twice", mistake, "Keep this data directory", "--recover --undo"] {
        assert!(line.contains(part), "{part}: {line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_used_an_outdated_survivors_file_stops_and_can_use_the_right_one() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.stop(0).await;
    put(&Plain::on(&cluster, 1).await, "k", "v").await;
    cluster.kill_all(&[1, 2]);
    let [file, outdated] =
        ["file", "outdated"].map(|it| cluster.dir().join(it).display().to_string());
    recover_each(&cluster, &[0, 1], &["--survivors", &file]).await;
    std::fs::copy(&file, &outdated).unwrap();
    recover_each(&cluster, &[2], &["--survivors", &file]).await;
    recover_each(&cluster, &[1], &["--survivors", &outdated, "--yes"]).await;
    let right = ["--survivors", &file, "--yes"];
    recover_each(&cluster, &[0, 2], &right).await;

    (0..3).for_each(|store| cluster.launch(store));
    yields(&mut cluster, 1, "same copy of the survivors file").await;
    assert!(recover(&cluster, 1, &right).await.refused().contains("--undo"));
    assert!(recover(&cluster, 1, &["--undo"]).await.refused().contains("--yes"));
    recover_each(&cluster, &[1], &["--undo", "--yes"]).await;
    assert!(recover(&cluster, 1, &["--undo", "--yes"]).await.refused().contains("no checkpoint"));
    recover_each(&cluster, &[1], &right).await;
    cluster.launch(1);
    cluster.wait_all_ready().await;
    holds(&Plain::on(&cluster, 0).await, "k", Some("v")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_survivors_that_were_recovered_alone_the_later_stops_and_no_write_is_lost() {
    let mut cluster = Cluster::start(2, &[]).await;
    let old_id = cluster.cluster_status(0).await.unwrap().cluster_id;
    put(&Plain::on(&cluster, 0).await, "k", "before").await;
    cluster.kill_all(&[0, 1]);
    recover_each(&cluster, &[1, 0], &["--yes"]).await;

    // Both acknowledge writes before they can reach each other.
    cluster.restart(1).await;
    put(&Plain::on(&cluster, 1).await, "k", "1").await;
    cluster.pause(1);
    cluster.restart(0).await;
    put(&Plain::on(&cluster, 0).await, "k", "0").await;
    cluster.resume(1);
    yields(&mut cluster, 0, "not recovered together").await;
    put(&Plain::on(&cluster, 1).await, "later", "1").await;
    cluster.kill(1);
    cluster.launch(0);
    yields(&mut cluster, 0, "not recovered together").await;

    recover_each(&cluster, &[0, 1], &["--undo", "--yes"]).await;
    recover_together(&cluster, &[0, 1]).await;
    cluster.start_all().await.unwrap();
    let mut undone = Cluster::prepare(2, &[]);
    for store in 0..2 {
        undone.node_mut(store).set_data_dir(cluster.node(store).data_dir().join("undone-1"));
        undone.launch(store);
        assert!(
            rejection(&mut undone, store).await.ends_with(&format!("--separate-from {old_id}"))
        );
        undone.node_mut(store).set_flag("--separate-from", &old_id);
        undone.restart(store).await;
        holds(&Plain::on(&undone, store).await, "k", Some(&store.to_string())).await;
        holds(&Plain::on(&cluster, store).await, "k", Some("before")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_recovery_is_finished_or_undone_before_another_begins() {
    let mut cluster = Cluster::start(1, &[]).await;
    let old_id = cluster.cluster_status(0).await.unwrap().cluster_id;
    put(&Plain::on(&cluster, 0).await, "k", "v").await;
    cluster.stop(0).await;
    // The recovery fails when it records the new cluster id, after it has changed the data regions.
    let obstacle = cluster.node(0).data_dir().join("STORE.new");
    std::fs::create_dir(&obstacle).unwrap();
    assert!(recover(&cluster, 0, &["--yes"]).await.refused().contains("STORE.new"));
    std::fs::remove_dir(obstacle).unwrap();

    let file = cluster.dir().join("survivors").display().to_string();
    assert!(recover(&cluster, 0, &["--survivors", &file]).await.refused().contains("interrupted"));
    recover_each(&cluster, &[0], &["--yes"]).await;
    recover_each(&cluster, &[0], &["--undo", "--yes"]).await;
    assert_eq!(DataDir::last_checkpoint(cluster.node(0).data_dir()), None);
    cluster.restart(0).await;
    assert_eq!(cluster.cluster_status(0).await.unwrap().cluster_id, old_id);
    holds(&Plain::on(&cluster, 0).await, "k", Some("v")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_recovery_does_not_stop_the_running_cluster() {
    let mut cluster = Cluster::start(2, &[]).await;
    cluster.kill_all(&[0, 1]);
    recover_each(&cluster, &[0, 1], &["--yes"]).await;
    cluster.restart(1).await;
    cluster.launch(0);
    yields(&mut cluster, 0, "not recovered together").await;
    put(&Plain::on(&cluster, 1).await, "k", "v").await;
}
