//! Drives the web console in Chromium against three real stores. `scripts/test-setup.sh` installs the tools.
//!
//! The scenarios are in `console/`. Each line that one prints is a command for the cluster, and gets a line in reply.

use rdb_client::{Client, ClientOptions};
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::http;
use rdb_e2e::resp::{self, Resp};
use rdb_e2e::tool::Tool;
use rdb_e2e::wait::eventually;
use rdb_proto::auth::CreateTokenRequest;
use rdb_proto::backup::Header;
use rdb_testkit::ports::Port;
use rdb_testkit::security::{Authority, ROOT_TOKEN};
use rdb_testkit::wait::ensure;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const CART: [&str; 2] = ["--namespace-mode", "cart=eventual"];
/// A Node.js that can require Playwright and axe, with the browser's path in `CHROMIUM`.
const NODE: &str = "node-playwright";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_is_shown_its_conflicts_are_resolved_and_the_namespace_is_switched() {
    play_in_plaintext("partition.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_browsed_edited_and_followed_and_stay_text() {
    play_in_plaintext("keys.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collections_slow_requests_and_clients_are_shown_and_stay_text() {
    let mut cluster =
        Cluster::prepare(3, &["--slowlog-threshold", "5ms", "--script-timeout", "10ms"]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let (client, redis) = (cluster.client(), Resp::connect(ports[0].addr()).await);
    play("collections.js", "http", cluster, client, Some(redis)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_items_change_only_where_they_were_shown() {
    play_with_redis("shown-items.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_elements_change_only_as_they_were_shown() {
    play_with_redis("shown-keys.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_time_to_live_of_none_stays_none() {
    play_with_redis("shown-expiry.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_merged_write_that_was_not_shown_is_neither_deleted_nor_overwritten() {
    play_with_redis("shown-merges.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_is_cut_off_warns_of_stale_values() {
    play_in_plaintext("stale.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_listed_live_and_filtered() {
    play_in_plaintext("events.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_source_outlasts_a_lost_quorum() {
    play_in_plaintext("event-source.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_a_backup_and_a_dead_store_are_shown() {
    let mut cluster = Cluster::prepare(3, &CART);
    cluster.node_mut(0).set_flag("--resp-cluster-addr", "127.0.0.1:0");
    cluster.start_all().await.unwrap();
    let client = cluster.client();
    play("members.js", "http", cluster, client, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zones_and_regions_are_shown_also_in_a_large_cluster() {
    let mut cluster = Cluster::prepare(3, &[]);
    for (store, node) in cluster.nodes.iter_mut().enumerate() {
        node.set_flag("--zone", &format!("zone-{store}"));
    }
    cluster.start_all().await.unwrap();
    let client = cluster.client();
    play("regions.js", "http", cluster, client, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_limits_what_the_console_shows_and_does() {
    let mut cluster = Cluster::prepare(3, &CART);
    let ca = Authority::create(cluster.dir().join("certs")).unwrap();
    for node in &mut cluster.nodes {
        ca.secure(node).unwrap();
        ca.require_token(node);
        node.launch().unwrap();
    }
    for store in 0..3 {
        eventually(START, "the store is ready", async || {
            let response = http::curl(&ca, cluster.http_addr(store), "/readyz", &[]).await?;
            ensure(response.status == 200, response.body)
        })
        .await;
    }
    let options = ClientOptions::new(cluster.endpoints());
    let root = Client::with_credentials(options, &ca.anonymous().with_token(ROOT_TOKEN)).unwrap();
    play("tokens.js", "https", cluster, root, None).await;
}

async fn play_in_plaintext(scenario: &str) {
    let cluster = Cluster::start_meshed(3, &CART).await;
    let client = cluster.client();
    play(scenario, "http", cluster, client, None).await;
}

/// The Redis connection is to store 1.
async fn play_with_redis(scenario: &str) {
    let mut cluster = Cluster::prepare(3, &CART);
    let ports = resp::add_ports(&mut cluster);
    cluster.add_mesh(std::time::Duration::ZERO).await;
    cluster.start_all().await.unwrap();
    let (client, redis) = (cluster.client(), Resp::connect(ports[0].addr()).await);
    play(scenario, "http", cluster, client, Some(redis)).await;
}

async fn play(
    scenario: &str,
    scheme: &str,
    mut cluster: Cluster,
    client: Client,
    mut redis: Option<Resp>,
) {
    let Some(node) = Tool::find(NODE) else {
        return;
    };
    let mut command = node.command(&[&format!("testing/e2e/tests/console/{scenario}")]);
    command.args((0..3).map(|store| format!("{scheme}://{}", cluster.http_addr(store))));
    let mut child = command.spawn().unwrap();
    let mut replies = child.stdin.take().unwrap();
    let mut commands = BufReader::new(child.stdout.take().unwrap()).lines();
    let nowhere = Port::take().unwrap();
    while let Some(line) = commands.next_line().await.unwrap() {
        let index = |id: &str| id.parse::<usize>().unwrap() - 1;
        let mut reply = String::new();
        match Vec::from_iter(line.split(' '))[..] {
            ["isolate", id] => cluster.mesh().isolate(index(id)),
            ["heal"] => cluster.mesh().heal(),
            ["kill", id] => cluster.kill(index(id)),
            ["restart", id] => cluster.restart(index(id)).await,
            ["stall", "a", "join"] => {
                let args = ["--advertise-addr", &nowhere.addr().to_string()];
                cluster.join(0, &args).unwrap();
            }
            ["split", name, key] => {
                while !client.split_namespace(name, key.to_owned()).await.unwrap().is_finished {}
            }
            ["report", archive] => client
                .report_archive(archive, "", 1, std::time::Duration::from_secs(1))
                .await
                .unwrap(),
            ["backup"] => {
                // The store replaces a time in the future with its own.
                let header = Header {
                    created_at_ms: u64::MAX,
                    cluster_id: client.cluster_status().await.unwrap().cluster_id,
                    ..Header::default()
                };
                client.confirm_backup(&header).await.unwrap();
            }
            ["token", name, grant] => {
                let request = CreateTokenRequest {
                    name: name.to_owned(),
                    grants: vec![grant.to_owned()],
                    ..CreateTokenRequest::default()
                };
                reply = client.create_token(request).await.unwrap().secret;
            }
            ["root", "token"] => ROOT_TOKEN.clone_into(&mut reply),
            ["redis", ref args @ ..] => reply = redis.as_mut().unwrap().call(args).await,
            ["revoke", name] => drop(client.revoke_token(name).await.unwrap()),
            _ => panic!("unknown command: {line}"),
        }
        replies.write_all((reply + "\n").as_bytes()).await.unwrap();
    }
    assert!(child.wait().await.unwrap().success(), "{scenario} failed");
}
