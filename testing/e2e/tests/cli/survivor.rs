//! Saves the data of a store that has outlived its cluster, and holds only some shards.

use super::real_stores::{TIMEOUT, client, endpoints, json, put_all, records, start};
use super::{run, run_with_input};
use rdb_proto::backup::CreateRequest;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::wait::{ensure, eventually};
use serde_json::json;

const GAPS: [&str; 3] = ["[..c)", "[f..m)", "[t..)"];

/// Leaves store 1 with the keys `d` and `n` of `big`, and without `other`.
async fn survivor() -> Cluster {
    let mut cluster = start(2, &[]).await;
    let at = endpoints(&cluster);
    let cli = |line: &str| json(&at, &Vec::from_iter(line.split(' ')));
    cli("cluster enable-placement --yes");
    cli("cluster pause-moves");
    cli("ns create other --replicas 1");
    cli("ns create big --replicas 1 --sharded");
    let pairs = ["a", "d", "g", "n", "z"].map(|key| (key.into(), key.into()));
    put_all(&client(&cluster), "big", pairs).await;
    for key in ["c", "f", "m", "t"] {
        cli(&format!("ns split big {key}"));
    }
    let placed = eventually(3 * TIMEOUT, "the regions are on their stores", async || {
        let (client, mut misplaced) = (client(&cluster), Vec::new());
        let regions = client.list_regions(Default::default()).await.unwrap().regions;
        for region in regions.iter().filter(|it| it.replicas == 1) {
            let stays = region.shard.as_ref().is_some_and(|it| it.start == "c" || it.start == "m");
            let (from, to) = if stays { (2, 1) } else { (1, 2) };
            if region.stores != [to] || !region.pending.is_empty() {
                misplaced.push(client.move_replica(region.id, from, to).await);
            }
        }
        ensure(misplaced.is_empty(), format!("{misplaced:?}"))
    });
    placed.await.unwrap();
    cluster.kill(1);
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_backup_saves_the_local_shards_and_names_the_gaps() {
    let cluster = survivor().await;
    let at = cluster.addr(0).to_string();
    let created = run(&at, &["backup", "create", "--stale", "-"]);
    assert!(created.code == 1 && GAPS.iter().all(|it| created.err.contains(it)), "{}", created.err);
    check_restore(&created.out).await;

    let file = cluster.dir().join("file").display().to_string();
    let one = json(&at, &["backup", "create", "--stale", &file, "-n", "big", "--accept-missing"]);
    assert_eq!((&one["format"], &one["namespaces"][0]["records"]), (&json!(3), &json!("2")));
    assert_eq!(one["gaps"][1], json!({ "namespace": "big", "start": "f", "end": "m" }));
    assert_eq!(json(&at, &["backup", "create", "--stale", &file, "-n", "default"])["format"], 1);

    // Release 0.3.0 would take a part of a namespace for the whole.
    let old =
        CreateRequest { stale: true, max_format: 2, accepts_absent: true, namespaces: vec![] };
    let error = client(&cluster).on_endpoint(0).start_backup(old).await.unwrap_err();
    assert!(error.message.contains("upgrade flaredb"), "{error}");

    let export = ["export", "-n", "big", "--stale"];
    assert_eq!(run(&at, &[&export[..], &["--timeout", "1s"]].concat()).code, 4);
    let part = run(&at, &[&export[..], &["--prefix", "d"]].concat());
    assert_eq!((part.code, &*part.json()), (0, r#"{"key":"d","value":"d"}"#), "{}", part.err);
}

async fn check_restore(file: &[u8]) {
    let cluster = start(1, &[]).await;
    for (line, code) in [
        ("backup verify -", 1),
        ("backup verify - --accept-missing", 0),
        ("backup restore -", 1),
        ("backup restore - -n big --as part", 1),
        ("backup restore - -n big --as accepted --accept-missing", 0),
        ("backup restore - -n default --as whole", 0),
    ] {
        let ran = run_with_input(&endpoints(&cluster), &Vec::from_iter(line.split(' ')), file);
        let is_named = GAPS.iter().chain(&["\"other\""]).all(|gap| ran.err.contains(gap));
        assert!(ran.code == code && is_named, "{line}: {}: {}", ran.code, ran.err);
    }
    let expected = ["d", "n"].map(|key| (key.into(), key.into(), 0));
    assert_eq!(records(&client(&cluster), "big").await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_of_format_3_restores() {
    check_restore(include_bytes!("../../../../rdb-cli/tests/fixtures/format-3.backup")).await;
}
