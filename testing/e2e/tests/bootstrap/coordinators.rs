//! Two data directories of the coordinator never form two clusters.

use super::{EXIT_TIMEOUT, assert_one_cluster, twin_of};
use rdb_e2e::calls::{Plain, text};
use rdb_e2e::cluster::Cluster;
use rdb_e2e::process::run_to_exit;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// The clusters that these directories belong to.
fn clusters_of(dirs: &[PathBuf]) -> BTreeSet<String> {
    let noted = |dir: &PathBuf| {
        let text = fs::read_to_string(dir.join("STORE")).ok()?;
        let line = text.lines().find(|line| line.starts_with("cluster_id"))?;
        Some(line.split('"').nth(1)?.to_owned())
    };
    dirs.iter().filter_map(noted).filter(|id| !id.is_empty()).collect()
}

/// Regression: consent was given to a store id, not to a disk, so stores 2 and 3 agreed with any number of
/// coordinators. Two clusters formed, and one wrote into the other because a stream was validated only once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_coordinator_directories_form_one_cluster() {
    // The twin starts at a different point in each round. 9 means after all others.
    for (round, twin_at) in [0, 1, 2, 9, 0, 1].into_iter().enumerate() {
        let mut cluster = Cluster::prepare(3, &[]);
        let mut twin = twin_of(&cluster, 0);
        let order = [[0, 1, 2], [2, 1, 0], [1, 2, 0]][round % 3];
        for (turn, store) in order.into_iter().enumerate() {
            if turn == twin_at {
                twin.launch().unwrap();
            }
            tokio::time::sleep(Duration::from_millis(30 * round as u64)).await;
            cluster.launch(store);
        }
        if twin_at > 2 {
            twin.launch().unwrap();
        }
        // The stores at the listed addresses form the cluster. The twin finds that it is not a member, and exits.
        let id = assert_one_cluster(&mut cluster).await;
        let ended = twin.wait_exit(EXIT_TIMEOUT).await.unwrap();
        assert_eq!(ended.code(), Some(1), "{}", twin.log());
        let last = twin.log().lines().last().unwrap_or_default().to_owned();
        assert!(last.contains("has another data directory"), "{last:?}");
        let mut dirs: Vec<_> = (0..3).map(|at| cluster.node(at).data_dir().to_owned()).collect();
        dirs.push(twin.data_dir().to_owned());
        assert_eq!(clusters_of(&dirs), BTreeSet::from([id]), "round {round}");
        let store = Plain::on(&cluster, round % 3).await;
        store.put("k", "v").await.unwrap();
        cluster.kill_all(&[0, 1, 2]);
        for store in order {
            cluster.launch(store);
        }
        assert_one_cluster(&mut cluster).await;
        let store = Plain::on(&cluster, (round + 1) % 3).await;
        assert_eq!(text(&store.get("k").await.unwrap()).as_deref(), Some("v"));
    }
}

/// Two directories of the coordinator alternate at its address while the cluster forms.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alternating_coordinator_directories_form_one_cluster() {
    let mut begun = 0;
    for turn_ms in [40, 90, 150, 240, 380] {
        let mut cluster = Cluster::prepare(3, &[]);
        let first = cluster.node(0).data_dir().to_owned();
        let second = cluster.dir().join("second");
        let (mut acknowledged, mut dirs) = (Vec::new(), vec![first.clone(), second.clone()]);
        dirs.extend([1, 2].map(|at| cluster.node(at).data_dir().to_owned()));
        cluster.launch(1);
        cluster.launch(2);
        for (turn, dir) in [&first, &second, &first, &second].into_iter().enumerate() {
            cluster.kill(0);
            cluster.node_mut(0).set_data_dir(dir.clone());
            cluster.launch(0);
            tokio::time::sleep(Duration::from_millis(turn_ms * (turn as u64 + 1))).await;
            let (key, store) = (format!("k{turn}"), Plain::on(&cluster, turn % 3).await);
            let long_timeout = store.timeout(Duration::from_millis(600));
            if long_timeout.put(&key, "v").await.is_ok() {
                acknowledged.push(key);
            }
        }
        let clusters = clusters_of(&dirs);
        assert!(clusters.len() <= 1, "after {turn_ms} ms: {clusters:?}");
        begun += clusters.len();
        if clusters.is_empty() {
            assert_eq!(acknowledged, Vec::<String>::new());
            continue;
        }
        // With the directory that the cluster knows, all acknowledged writes are present.
        let known = dirs.iter().take(2).find(|dir| {
            let one = [(*dir).clone()];
            clusters_of(&one) == clusters
        });
        cluster.kill_all(&[0, 1, 2]);
        cluster.node_mut(0).set_data_dir(known.expect("the coordinator created it").clone());
        for store in 0..3 {
            cluster.launch(store);
        }
        assert_one_cluster(&mut cluster).await;
        for key in acknowledged {
            let store = Plain::on(&cluster, 1).await;
            let read = store.get(&key).await.unwrap();
            assert_eq!(text(&read).as_deref(), Some("v"), "{key}");
        }
    }
    println!("{begun} of 5 rounds began a cluster");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advice_for_a_wiped_coordinator_resolves_the_bootstrap() {
    let mut cluster = Cluster::prepare(3, &[]);
    let lost = cluster.node(0).data_dir().to_owned();
    cluster.launch(0);
    cluster.launch(1);
    cluster.says(1, "waiting for it to bootstrap the cluster").await;
    // Store 2 remembers its promise across a kill.
    cluster.kill_all(&[0, 1]);
    fs::remove_dir_all(&lost).unwrap();
    for store in 0..3 {
        cluster.launch(store);
    }
    for store in [0, 1] {
        cluster.says(store, "store 2 has promised itself to the data directory").await;
    }
    cluster.says(0, "remove the data directory of store 2").await;
    // It also keeps its promise under a different peer list.
    cluster.kill(1);
    let mut alone = cluster.node(1).args().to_vec();
    while let Some(at) = alone.iter().position(|arg| arg == "--peer") {
        alone.drain(at..at + 2);
    }
    let exit = run_to_exit(&alone, EXIT_TIMEOUT).await;
    assert!(exit.refused().contains("restore the old list"), "{exit:?}");
    // Follow the advice in the log.
    fs::remove_dir_all(cluster.node(1).data_dir()).unwrap();
    cluster.launch(1);
    assert_one_cluster(&mut cluster).await;
    Plain::on(&cluster, 1).await.put("k", "v").await.unwrap();
}
