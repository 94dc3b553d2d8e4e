//! Skewed and unconfirmed clocks, and advancing the cluster's clock.

use rdb_e2e::calls::{LONG_TIMEOUT, Plain, channel, refused, text};
use rdb_e2e::cluster::{Cluster, DATA};
use rdb_e2e::wait::eventually;
use rdb_proto::admin::{AdvanceClockRequest, admin_client::AdminClient};
use rdb_proto::kv;
use rdb_proto::raft::CreateNamespaceRequest;
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use rdb_testkit::wait::ensure;
use rdb_types::Timestamp;
use tonic::{Code, Status};

/// Far more than the allowed clock skew, and less than the retention of request ids, which carry real time.
const FAR_MS: u64 = 600_000;

async fn advance(cluster: &Cluster, store: usize, to_unix_ms: u64) -> Result<(), Status> {
    let mut admin = AdminClient::new(channel(cluster.addr(store)).await);
    let advanced = admin.advance_clock(AdvanceClockRequest { to_unix_ms }).await;
    advanced.map(drop)
}

/// Writes a key and returns the time in its version.
async fn written_at(store: &Plain) -> Result<u64, String> {
    let put = store.put("k", "v").await;
    let put = put.map_err(|status| status.to_string())?;
    Ok(Timestamp(put.version).unix_ms())
}

/// Waits until writes of both modes at a store have timestamps of at least `from_ms`, and returns the latest.
async fn wait_for_timestamps_from(cluster: &Cluster, store: usize, from_ms: u64) -> u64 {
    let strong = Plain::on(cluster, store).await;
    let eventual = strong.namespace("cart");
    eventually(LONG_TIMEOUT, "writes bear the later time", async || {
        let times = [written_at(&strong).await?, written_at(&eventual).await?];
        match times.iter().all(|at| *at >= from_ms) {
            true => Ok(times[0].max(times[1])),
            false => Err(format!("{times:?} instead of {from_ms}")),
        }
    })
    .await
}

async fn create_cart(cluster: &Cluster) {
    let mut modes = RaftServiceClient::new(channel(cluster.addr(0)).await);
    let create = CreateNamespaceRequest {
        name: "cart".to_owned(),
        mode: kv::Mode::Eventual as i32,
        ..CreateNamespaceRequest::default()
    };
    modes.create_namespace(create).await.unwrap();
}

/// Waits until a key of `cart` has this value at that store.
async fn reads(cluster: &Cluster, store: usize, key: &str, value: &str) {
    let cart = Plain::on(cluster, store).await.namespace("cart");
    let what = format!("{key} is {value} at store {}", store + 1);
    eventually(LONG_TIMEOUT, &what, async || {
        let found = cart.get(key).await.map_err(|status| status.to_string())?;
        ensure(text(&found).as_deref() == Some(value), format!("{:?}", text(&found)))
    })
    .await;
}

/// The skewed store issues no timestamps. The others' writes keep the correct time in both modes, and replicate to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_a_clock_an_hour_ahead_harms_nobody() {
    let mut cluster = Cluster::start(3, &[]).await;
    create_cart(&cluster).await;
    let before = wait_for_timestamps_from(&cluster, 0, 1).await;
    if !cluster.restart_with_clock(2, "+3600s").await {
        return;
    }
    let wrong = Plain::on(&cluster, 2).await.namespace("cart");
    eventually(LONG_TIMEOUT, "the wrong clock is noticed", async || {
        match wrong.put("k", "skewed").await {
            Err(_) => Ok(()),
            Ok(put) => Err(format!("written at {:?}", Timestamp(put.version))),
        }
    })
    .await;
    refused(wrong.put("k", "skewed").await).is(Code::FailedPrecondition, "CLOCK_SKEW");
    for (store, value) in [(0, "first"), (1, "second"), (0, "third")] {
        let after = wait_for_timestamps_from(&cluster, store, before).await;
        assert!(after - before < 600_000, "{before} and {after}");
        let cart = Plain::on(&cluster, store).await.namespace("cart");
        cart.put("k", value).await.unwrap();
        for reader in 0..3 {
            reads(&cluster, reader, "k", value).await;
        }
    }
    // Records also expire on the skewed store, although it receives no later timestamp.
    let brief = kv::PutRequest { key: "k".into(), ttl_ms: 1000, ..Default::default() };
    let right = Plain::on(&cluster, 0).await.namespace("cart");
    right.put_as(brief).await.unwrap();
    eventually(LONG_TIMEOUT, "it has expired at store 3", async || {
        let found = wrong.get("k").await.map_err(|status| status.to_string())?;
        text(&found).map_or(Ok(()), Err)
    })
    .await;
}

/// A process restart on the same machine keeps the clock confirmed. The store's writes are newer than those that the
/// others accepted while it was down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_at_a_store_restarted_alone_wins_over_earlier_writes() {
    let mut cluster = Cluster::start(3, &[]).await;
    create_cart(&cluster).await;
    let put = async |cluster: &Cluster, store: usize, value: &str| {
        let cart = Plain::on(cluster, store).await.namespace("cart");
        eventually(LONG_TIMEOUT, "the store takes a write", async || {
            let put = cart.put("k", value).await;
            put.map(drop).map_err(|status| status.to_string())
        })
        .await;
    };
    put(&cluster, 2, "at first").await;
    reads(&cluster, 0, "k", "at first").await;
    cluster.kill(2);
    // Wait until the time is past its persisted timestamp bound, from which it would resume in any case.
    let cart = Plain::on(&cluster, 0).await.namespace("cart");
    let killed_at = written_at(&cart).await.unwrap();
    eventually(LONG_TIMEOUT, "two seconds have passed", async || {
        match written_at(&cart).await? - killed_at {
            2_000.. => Ok(()),
            passed_ms => Err(format!("{passed_ms} ms")),
        }
    })
    .await;
    cluster.kill_all(&[0, 1]);
    cluster.launch(2);
    put(&cluster, 2, "alone").await;
    for store in [0, 1] {
        cluster.launch(store);
    }
    cluster.wait_all_ready().await;
    for store in 0..3 {
        reads(&cluster, store, "k", "alone").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advanced_clock_applies_to_all_stores_and_survives_a_restart() {
    let mut cluster = Cluster::start_meshed(3, &[]).await;
    create_cart(&cluster).await;
    let before = wait_for_timestamps_from(&cluster, 0, 1).await;
    let later = before + FAR_MS;
    // Advance through a follower, while another store is partitioned.
    let leader = cluster.leader_of(1).await;
    let [asked, away] = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.mesh().isolate(away);
    advance(&cluster, asked, later).await.unwrap();
    // A time in the past does not move the clock back.
    advance(&cluster, asked, before).await.unwrap();
    for store in [leader, asked] {
        wait_for_timestamps_from(&cluster, store, later).await;
    }
    let status = cluster.status(asked).await.unwrap();
    assert!(status.clock.unwrap().hybrid_unix_ms >= later);
    cluster.mesh().heal();
    let last = wait_for_timestamps_from(&cluster, away, later).await;

    cluster.kill_all(&[0, 1, 2]);
    for store in 0..3 {
        cluster.launch(store);
    }
    cluster.wait_all_ready().await;
    cluster.leader_of(DATA).await;
    for store in 0..3 {
        wait_for_timestamps_from(&cluster, store, last).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_cannot_be_advanced_beyond_the_timestamp_range() {
    let cluster = Cluster::start(1, &[]).await;
    let before = written_at(&Plain::on(&cluster, 0).await).await.unwrap();
    for too_late in [u64::MAX, 4_102_444_800_001] {
        let rejection = refused(advance(&cluster, 0, too_late).await);
        rejection.is(Code::InvalidArgument, "INVALID_ARGUMENT");
        rejection.field("to_unix_ms");
    }
    let after = written_at(&Plain::on(&cluster, 0).await).await.unwrap();
    assert!(after - before < FAR_MS, "{before} and {after}");
}
