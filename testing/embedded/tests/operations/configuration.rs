//! `--check-config`, `--print-config`, paths and lowered limits, with real processes.

use rdb_e2e::calls::{Plain, channel, refused, text};
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::http;
use rdb_e2e::process::{Exit, run_to_exit, server};
use rdb_e2e::wait::eventually;
use rdb_proto::kv::{self, kv_client::KvClient};
use rdb_testkit::process::clean;
use rdb_testkit::wait::ensure;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Runs `--check-config` with the flags of the first store.
async fn check(cluster: &Cluster, more: &[&str]) -> Exit {
    let mut args = cluster.node(0).args().to_vec();
    args.extend(more.iter().chain(&["--check-config"]).map(ToString::to_string));
    run_to_exit(&args, START).await
}

/// Lists every file below `dir` with its modification time.
fn files(dir: &Path) -> Vec<(PathBuf, SystemTime)> {
    let mut found = vec![(dir.to_owned(), dir.metadata().unwrap().modified().unwrap())];
    for entry in fs::read_dir(dir).into_iter().flatten() {
        found.extend(files(&entry.unwrap().path()));
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_config_finds_what_would_stop_a_start() {
    let mut cluster = Cluster::prepare(1, &[]);
    let by_name = format!("localhost:{}", cluster.addr(0).port());
    cluster.node_mut(0).remove_flag("--peer");
    cluster.node_mut(0).set_flag("--addr", &by_name);
    cluster.start_all().await.unwrap();
    let running = check(&cluster, &[]).await;
    assert!(running.status.success(), "it precedes a reload: {running:?}");
    assert!(running.stderr.contains("is running"), "{running:?}");

    cluster.kill(0);
    let data_dir = cluster.node(0).data_dir().to_owned();
    let before = files(&data_dir);
    assert!(check(&cluster, &[]).await.status.success());
    let grown = check(&cluster, &["--peer", "2=127.0.0.1:1"]).await;
    assert!(grown.refused().contains("--peer lists {1, 2}"), "{grown:?}");
    let taken = std::net::TcpListener::bind(cluster.http_addr(0)).unwrap();
    assert!(check(&cluster, &[]).await.refused().contains("store.http_addr"));
    drop(taken);
    cluster.node_mut(0).set_flag("--store-id", "2");
    assert!(check(&cluster, &[]).await.refused().contains("belongs to store 1"));
    assert_eq!(files(&data_dir), before);

    let dangling = cluster.dir().join("dangling");
    std::os::unix::fs::symlink(cluster.dir().join("unmounted"), &dangling).unwrap();
    for (dir, why) in [
        (cluster.dir().to_owned(), "is not a data directory"),
        (data_dir.join("STORE/below"), "Not a directory"),
        (dangling.join("below"), "cannot write to"),
    ] {
        cluster.node_mut(0).set_data_dir(dir);
        let exit = check(&cluster, &[]).await;
        assert!(exit.refused().contains(why), "{exit:?}");
    }
}

#[test]
fn a_relative_data_dir_follows_its_file_and_stops_if_the_working_directory_has_the_data() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [etc, cwd] = dirs.each_ref().map(|dir| dir.path().canonicalize().unwrap());
    let file = etc.join("flaredb.toml");
    fs::write(&file, "[store]\ndata_dir = './data'\n").unwrap();
    let mut command = clean(server());
    command.current_dir(&cwd).arg("--print-config").arg("--config").arg(&file);
    let printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
    let line = printed.lines().find(|line| line.starts_with("data_dir")).unwrap();
    assert!(line.contains(&format!("{:?}", etc.join("data"))), "{line}");
    assert!(line.ends_with("flaredb.toml:2"), "{line}");

    rdb_storage::DataDir::open(&cwd.join("data"), 1).unwrap();
    let output = command.output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && error.contains("write the absolute path"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lowered_limits_apply_only_to_new_writes() {
    let mut cluster = Cluster::prepare(2, &["--namespace-mode", "cart=eventual"]);
    cluster.node_mut(0).set_flag("--max-key", "8KiB");
    cluster.node_mut(1).set_flag("--max-key", "8");
    cluster.node_mut(1).set_flag("--max-value", "8");
    cluster.start_all().await.unwrap();
    let (key, value) = ("k".repeat(5000), "v".repeat(100));
    for namespace in ["default", "cart"] {
        let high = Plain::on(&cluster, 0).await.namespace(namespace);
        let low = Plain::on(&cluster, 1).await.namespace(namespace);
        eventually(START, "the key is written", async || {
            high.put(&key, &value).await.map_err(|status| status.to_string())
        })
        .await;
        eventually(START, "the record is replicated", async || {
            let found = low.get(&key).await.map_err(|status| status.to_string())?;
            ensure(text(&found).as_ref() == Some(&value), "it is missing")
        })
        .await;
        assert_eq!(low.all(&key, Default::default()).await.unwrap().len(), 1);
        let after = format!("/v1/kv/{namespace}?after={key}");
        assert_eq!(http::get(cluster.http_addr(1), &after).await.unwrap().status, 200);
        let watch = kv::WatchRequest {
            namespace: namespace.to_owned(),
            key: key.clone().into(),
            ..Default::default()
        };
        KvClient::new(channel(cluster.addr(1)).await).watch(watch).await.unwrap();
        refused(low.put(&key, "v").await).field("key");
        refused(low.put("k", &value).await).field("value");
        if namespace == "default" {
            let path = format!("/v1/kv/default/{key}");
            let any = [("If-Match".to_owned(), "*".to_owned())];
            let swap = http::send(cluster.http_addr(1), "DELETE", &path, &any, &[]);
            assert_eq!(swap.await.unwrap().status, 200);
        } else {
            assert!(low.delete(&key, "").await.unwrap().existed);
        }
        assert!(!low.get(&key).await.unwrap().found);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_store_takes_a_log_level_in_any_case() {
    let cluster = Cluster::start(1, &["--log-level", "INFO"]).await;
    let changed = cluster.client().set_log_level(None, "Warning").await.unwrap();
    assert_eq!((changed.before.as_str(), changed.level.as_str()), ("info", "warn"));
}
