//! An operator's use of placement, on real stores: enabling, replicas, moves, an outage, and the rejections.

use super::fixtures::Store;
use super::real_stores::{TIMEOUT, client, json, prepare, put_all};
use super::run;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::TryStreamExt;
use rdb_client::WatchOptions;
use rdb_proto::kv::{TxnOp, TxnRequest};
use rdb_proto::placement::{ListRegionsResponse, RegionInfo};
use rdb_proto::raft::Shard;
use rdb_testkit::cluster::Cluster;
use rdb_testkit::wait::{ensure, eventually};
use serde_json::{Value, json};

const ZONES: [&str; 4] = ["a", "b", "c", "c"];

/// The CLI on one store.
struct Operator(String);

impl Operator {
    fn of(cluster: &Cluster, store: u64) -> Operator {
        Operator(cluster.addr(store as usize - 1).to_string())
    }

    fn json(&self, line: &str) -> Value {
        json(&self.0, &Vec::from_iter(line.split(' ')))
    }

    /// Runs a command, and checks its exit code and a part of its output.
    #[track_caller]
    fn expect(&self, line: &str, code: i32, part: &str) {
        let ran = run(&self.0, &Vec::from_iter(line.split(' ').chain(["--timeout", "30s"])));
        let said = format!("{}{}", ran.out(), ran.err);
        assert!(ran.code == code && said.contains(part), "{line}: {}: {said}", ran.code);
    }

    /// Waits until a namespace is in one region that has this many replicas, and no move.
    async fn settled(&self, namespace: &str, count: usize) -> Value {
        eventually(TIMEOUT, "the region has settled", async || {
            let listed = self.json(&format!("region list -n {namespace}"));
            let is_alone = listed.as_array().unwrap().len() == 1;
            ensure(
                is_alone && listed[0]["state"] == "ok" && stores(&listed[0]).len() == count,
                &listed,
            )?;
            Ok(listed[0].clone())
        })
        .await
        .unwrap()
    }
}

fn stores(region: &Value) -> Vec<u64> {
    region["stores"].as_array().unwrap().iter().map(|id| id.as_u64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_is_configured_used_and_watched() {
    let mut cluster = prepare(ZONES.len(), &[]);
    for (store, zone) in ZONES.iter().enumerate() {
        cluster.node_mut(store).set_flag("--zone", zone);
    }
    cluster.start_all().await.unwrap();
    enable(&cluster).await;
    let outsider = move_a_replica(&cluster).await;
    convert_a_namespace(&cluster, outsider).await;
    shard_a_namespace(&cluster).await;
    lose_a_region(&mut cluster).await;
}

async fn enable(cluster: &Cluster) {
    let cli = Operator::of(cluster, 1);
    assert_eq!(cli.json("region list -n default")[0]["stores"], json!([1, 2, 3, 4]));
    cli.expect("ns create bank --replicas 0", 2, "expected all, or a number");
    cli.expect("ns update default --replicas 3 --ttl 1h --dry-run", 2, "cannot be used with");
    cli.expect("cluster enable-placement --default-replicas 5", 1, "the cluster has 4");
    cli.expect("cluster enable-placement --dry-run", 0, "nothing was changed");
    assert_eq!(cli.json("status")["placement"]["default_replicas"], "all");

    assert_eq!(cli.json("cluster enable-placement --yes")["default_replicas"], 3);
    assert_eq!(cli.json("status")["placement"]["default_replicas"], 3);
    assert_eq!(cli.json("member list")[2]["zone"], "c");
    cli.expect("ns create bank --replicas 5", 1, "5 replicas need as many voting stores");
    cli.expect("region list -n bank", 3, "bank");
}

async fn shard_a_namespace(cluster: &Cluster) {
    let (cli, client) = (Operator::of(cluster, 1), client(cluster));
    cli.expect("ns create big", 0, "big");
    put_all(&client, "big", ["a", "{n}1", "z"].map(|key| (key.into(), b"v".to_vec()))).await;
    cli.expect(
        "ns split big m",
        1,
        "is not sharded: see `flaredb ns update big --sharded --dry-run`",
    );
    cli.expect("ns update big --sharded --dry-run", 0, "sessions across regions need rdb-client");
    let both = TxnRequest::of([TxnOp::get("a"), TxnOp::get("z")]);
    client.txn("big", both, Default::default()).await.unwrap();
    cli.expect("ns update big --sharded --dry-run -o table", 1, "on several key groups  1");
    assert_eq!(cli.json("ns describe big")["sharded"], false);
    cli.expect("ns update big --sharded --yes", 0, "1 recent transactions");
    for _ in 0..2 {
        assert_eq!(cli.json("ns split big {n}2")["start"], "{n}");
    }
    cli.expect("ns split big m", 0, "done");
    cli.expect("region list -n big -o table", 0, "big [m..{n})");
    cli.expect("ns describe big -o table", 0, "3 (sharded)");
    let scanned = run(&cli.0, &["scan", "-n", "big", "--receipt"]);
    let session = serde_json::from_str::<Value>(&scanned.err).unwrap()["session"].clone();
    cli.expect("put -n big o later", 0, "");
    let session = BASE64_STANDARD.decode(session.as_str().unwrap()).unwrap();
    let events = client.watch("big", WatchOptions::default().with_session(session));
    let first = events.try_filter_map(async |it| Ok(it.events.first().cloned()));
    assert_eq!(std::pin::pin!(first).try_next().await.unwrap().unwrap().kv.unwrap().key, "o");
    cli.expect("export - -n big --format csv", 0, "{n}1");
    cli.expect("export - -n big --stale", 0, "later");
    cli.expect("verify big", 0, "hold the same data");

    let file = cluster.dir().join("big.backup").display().to_string();
    cli.expect(&format!("backup create {file} -n big"), 0, "big");
    cli.expect("ns delete big --yes", 0, "is deleted");
    cli.expect(&format!("backup restore {file}"), 0, "big");
    let restored = cli.json("ns describe big");
    assert_eq!((&restored["sharded"], &restored["keys"]), (&json!(true), &json!("4")));
    cli.expect("ns delete big --yes", 0, "is deleted");
}

/// Returns the store that has no replica of `bank` afterwards.
async fn move_a_replica(cluster: &Cluster) -> u64 {
    let cli = Operator::of(cluster, 1);
    assert_eq!(cli.json("cluster pause-moves")["was_paused"], false);
    assert_eq!(cli.json("ns create bank")["replicas"], 3);
    put_all(&client(cluster), "bank", [(b"key".to_vec(), b"value".to_vec())]).await;
    let region = cli.settled("bank", 3).await;
    let (id, from) = (region["id"].as_str().unwrap(), stores(&region)[2]);
    let to = 7 - from;
    for (args, code, part) in [
        (format!("{id} --from {to} --to 1"), 1, "is not one of its voters"),
        (format!("{id} --from 1 --to 2"), 1, "already one of its voters"),
        (format!("{id} --from 1 --to {to}"), 1, "zone \"c\" would hold too many"),
        (format!("{id} --from 1 --to 9"), 3, "store 9 is not a member"),
        ("99 --from 1 --to 2".to_owned(), 3, "there is no region 99"),
    ] {
        cli.expect(&format!("region move {args}"), code, part);
    }
    let moved = cli.json(&format!("region move {id} --from {from} --to {to}"));
    assert_eq!(
        (stores(&moved), &moved["keys"], &moved["bytes"]),
        (vec![1, 2, to], &json!("1"), &json!("8"))
    );
    cli.expect("events --kind region.moving", 0, &format!("from store {from} to store {to}"));
    cli.expect("status", 0, "automatic moves are paused");
    assert_eq!(cluster.metric(0, "flaredb_placement_paused").await, Ok(1.0));
    assert_eq!(cli.json("cluster resume-moves")["was_paused"], true);

    let outsider = Operator::of(cluster, from);
    assert_eq!(outsider.json("ns describe bank")["keys"], "1");
    outsider.expect("ns set-mode bank eventual", 0, "a store that reaches no replica of bank");
    outsider.expect("ns set-mode bank strong", 0, "done");
    assert_eq!(outsider.json("ns modes")[1]["stores"].as_array().unwrap().len(), 3);
    let id = id.parse().unwrap();
    let relay =
        rdb_client::Client::new(rdb_client::ClientOptions::new([outsider.0.clone()])).unwrap();
    eventually(TIMEOUT, "a store without a replica transfers leadership", async || {
        relay.transfer_leader(id, 2).await.map_err(|error| error.to_string())
    })
    .await
    .unwrap();
    from
}

async fn convert_a_namespace(cluster: &Cluster, store: u64) {
    let cli = Operator::of(cluster, store);
    let plan = cli.json("ns update bank --replicas all --dry-run");
    assert_eq!((&plan["bytes_to_move"], &plan["bytes_to_free"]), (&json!("8"), &json!("0")));
    assert_eq!(cli.json("ns describe bank")["replicas"], 3);
    assert_eq!(cli.json("ns update default --replicas 3")["replicas"], 3);
    assert_ne!(cli.settled("default", 3).await["id"], "2");
    cli.expect("events --kind region.split", 0, "default now has its own region");
}

/// One region without a replica stops only its own namespace.
async fn lose_a_region(cluster: &mut Cluster) {
    let cli = Operator::of(cluster, 1);
    cli.json("cluster pause-moves");
    cli.json("ns create solo --replicas 1");
    let lost = stores(&cli.settled("solo", 1).await)[0];
    cluster.kill(lost as usize - 1);
    let store = lost % 4 + 1;
    let cli = Operator::of(cluster, store);
    eventually(TIMEOUT, "only that region has no quorum", async || {
        let ran = run(&cli.0, &["status"]);
        let is_alone =
            ran.out().contains("1 no quorum;") && ran.out().contains("of namespace solo");
        ensure(ran.code == 4 && is_alone, ran.out())?;
        let unreachable =
            cluster.metric(store as usize - 1, "flaredb_placement_unreachable_regions").await?;
        ensure(unreachable == 1.0, unreachable)
    })
    .await
    .unwrap();
    cluster.wait_ready(store as usize - 1).await.unwrap();
    let rejection = format!("store {lost} is the only voter of region");
    cli.expect(&format!("member remove {lost} --accept-missing --yes"), 1, &rejection);
}

#[test]
fn hidden_bounds_are_marked_and_listed_in_key_order() {
    let store = Store::start();
    store.net.on("ListRegions", |()| {
        let regions = [(3, 0), (4, 2), (5, 1)].map(|(id, shard_position)| {
            let (is_start_hidden, is_end_hidden) = (shard_position > 0, shard_position < 2);
            let shard = Some(Shard { is_start_hidden, is_end_hidden, ..Shard::default() });
            RegionInfo { id, shard, shard_position, ..RegionInfo::default() }
        });
        Ok(ListRegionsResponse { regions: regions.into(), placement: None })
    });
    let ran = run(&store.address, &["region", "list", "-n", "big", "-o", "table"]);
    let ranges = Vec::from_iter(ran.out().split(' ').filter(|word| word.starts_with('[')));
    assert_eq!(ranges, ["[..<hidden>)", "[<hidden>..<hidden>)", "[<hidden>..)"], "{}", ran.err);
}
