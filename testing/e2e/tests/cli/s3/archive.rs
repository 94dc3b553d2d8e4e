//! Archives transfers and a job queue to SeaweedFS under faults, flushes everything, and restores random times.

use super::{SECRET, Seaweed};
use crate::cli::archive::{Shell, random_mebibytes};
use crate::cli::real_stores::{client, prepare, put_all, records, start};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rdb_e2e::resp::{Resp, add_ports};
use rdb_e2e::tool::find_tool;
use rdb_status::text::utc;
use rdb_testkit::cluster::{Cluster, DATA};
use rdb_testkit::proxy;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

const ACCOUNTS: u32 = 10;
const OPENING: u32 = 1000;
/// Moves money between a string and a field, and queues a job for it.
const TRANSFER: &str =
    "redis.call('DECRBY', KEYS[1], ARGV[2]) redis.call('HINCRBY', 'savings', ARGV[1], ARGV[2])
    return redis.call('LPUSH', 'queued', redis.call('INCR', 'transfers'))";
const WORK: &str =
    "local job = redis.call('RPOP', 'queued') if job then redis.call('SADD', 'done', job) end";
/// The total of the money, the jobs that are neither queued nor done, and the number of transfers.
const AUDIT: &str = "local total, count = 0, tonumber(redis.call('GET', 'transfers') or 0)
    for _, key in ipairs(redis.call('KEYS', 'account:*')) do total = total + redis.call('GET', key) end
    for _, saved in ipairs(redis.call('HVALS', 'savings')) do total = total + saved end
    return {total, count - redis.call('LLEN', 'queued') - redis.call('SCARD', 'done'), count}";

/// A command may fail while a store is down.
async fn work(redis: &mut Resp) -> Infallible {
    let (mut rng, mut pace) =
        (StdRng::seed_from_u64(1), tokio::time::interval(Duration::from_millis(10)));
    loop {
        pace.tick().await;
        let [from, to, amount] = [(); 3].map(|()| rng.random_range(0..ACCOUNTS).to_string());
        redis.call(&["EVAL", TRANSFER, "1", &format!("account:{from}"), &to, &amount]).await;
        if rng.random_bool(0.8) {
            redis.call(&["EVAL", WORK, "0"]).await;
        }
    }
}

pub(super) fn shell_of(cluster: &Cluster, s3: std::net::SocketAddr) -> Shell {
    let mut shell = Shell::of(cluster);
    shell.archive = "s3://backups/prod/";
    shell.env = vec![
        ("AWS_ENDPOINT_URL", format!("http://{s3}")),
        ("AWS_ACCESS_KEY_ID", "test".to_owned()),
        ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
    ];
    shell
}

fn unix_ms(time: &str) -> u64 {
    let since = humantime::parse_rfc3339(time).unwrap().duration_since(std::time::UNIX_EPOCH);
    since.unwrap().as_millis() as u64
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_balances_add_up_at_twenty_random_times_before_a_flush() {
    let Some(weed) = find_tool("weed") else { return };
    let (dir, mut cluster) = (tempfile::tempdir().unwrap(), prepare(3, &[]));
    let ports = add_ports(&mut cluster);
    let (s3, started) = tokio::join!(Seaweed::start(&weed, dir.path()), cluster.start_all());
    started.unwrap();
    let shell = shell_of(&cluster, s3.ports[6].addr());
    let (mut redis, mut worker) =
        (Resp::connect(ports[2].addr()).await, Resp::connect(ports[2].addr()).await);
    redis.run_with("MSET", 0..ACCOUNTS as usize, |it| format!("account:{it} {OPENING}")).await;
    let mut follower = shell.follow("");
    let first = shell.settle().await;

    let faults = async {
        for victim in [0, 1] {
            cluster.move_leader(DATA, victim).await.unwrap();
            shell.settle().await;
            cluster.kill(victim);
            shell.settle().await;
            follower.kill().await.unwrap();
            cluster.restart(victim).await.unwrap();
            follower = shell.follow("");
            shell.settle().await;
        }
    };
    tokio::select! {
        () = faults => {}
        never = work(&mut worker) => match never {},
    }
    // The last script may still be in flight.
    shell.settle().await;
    let expected = redis.call(&["EVAL", AUDIT, "0"]).await;
    shell.settle().await;
    redis.expect(&[("FLUSHALL", "+OK")]).await;
    shell.settle().await;

    let drops = shell.listed("drop").await;
    let drop = drops.iter().find(|it| it["namespace"] == "default").unwrap();
    let (last, mut rng) = (drop["from"].as_str().unwrap(), StdRng::seed_from_u64(2));
    let mut audits = BTreeSet::new();
    for number in 0..20 {
        let at = utc(rng.random_range(unix_ms(&first)..=unix_ms(last)));
        shell
            .expect(
                &format!("backup restore ARCHIVE --at {at} -n default --as copy{number}"),
                0,
                "",
            )
            .await;
        redis.expect(&[(&format!("SELECT copy{number}"), "+OK")]).await;
        let audit = redis.call(&["EVAL", AUDIT, "0"]).await;
        assert!(audit.starts_with(&format!("[:{}, :0, ", ACCOUNTS * OPENING)), "at {at}: {audit}");
        audits.insert(audit);
    }
    assert!(audits.len() > 2, "the times differ too little: {audits:?}");
    shell.expect(&format!("backup restore ARCHIVE --at {last} -n default"), 0, "").await;
    redis.expect(&[("SELECT 0", "+OK")]).await;
    assert_eq!(redis.call(&["EVAL", AUDIT, "0"]).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_points_wait_for_a_stalled_upload() {
    let Some(weed) = find_tool("weed") else { return };
    let dir = tempfile::tempdir().unwrap();
    let (s3, cluster) = tokio::join!(Seaweed::start(&weed, dir.path()), start(1, &[]));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (shell, client) = (shell_of(&cluster, listener.local_addr().unwrap()), client(&cluster));
    let (stall, blocked) = tokio::sync::watch::channel(false);
    tokio::spawn(proxy::serve(
        listener,
        s3.ports[6].addr(),
        proxy::Link { delay: Duration::ZERO, blocked },
    ));
    let _follower = shell.follow("");
    shell.settle().await;

    stall.send_replace(true);
    // The point needs several parts of an upload.
    put_all(&client, "default", random_mebibytes(1, 18)).await;
    stall.send_replace(false);
    shell.settle().await;
    shell.expect("backup restore ARCHIVE --at latest -n default --as copy", 0, "").await;
    assert!(records(&client, "copy").await == records(&client, "default").await);
}
