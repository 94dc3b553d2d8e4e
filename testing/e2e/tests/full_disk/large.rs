//! One eventual write can be larger than the reserve, so it must fit on the disk of its origin and of each replica.

use super::*;
use rdb_client::{Atomics, PolicyChange};
use rdb_e2e::resp::{self, Resp};

/// Writes 40 MiB to one hash.
const WRITE: [&str; 3] = [
    "EVAL",
    "for i = 1, 40 do redis.call('HSET', 'h', i, string.rep('x', 2^20)) end return 1",
    "0",
];

#[test]
fn a_large_eventual_write_waits_for_space_instead_of_using_up_the_reserve() {
    on_a_small_disk(640, async |disk| {
        let filler = Filler::take(&disk, 560 << 20);
        let args =
            ["--reserve", RESERVE, "--namespace-mode", "cart=eventual", "--resp-db", "0=cart"];
        let mut cluster = Cluster::prepare(2, &args);
        cluster.node_mut(0).set_data_dir(disk.join("store-1"));
        let ports = resp::add_ports(&mut cluster);
        cluster.restart_all(&[0, 1]).await;
        let atomics = PolicyChange::default().with_atomics(Atomics::Local);
        cluster.client().change_policies("cart", atomics).await.unwrap();
        let mut small = Resp::connect(ports[0].addr()).await;
        let mut large = Resp::connect(ports[1].addr()).await;

        for resp in [&mut small, &mut large] {
            eventually(RECOVERY_TIMEOUT, "scripts run", async || {
                let reply = resp.call(&["EVAL", "return redis.call('INCR', 'n')", "0"]).await;
                ensure(reply.starts_with(':'), reply)
            })
            .await;
        }
        let reply = small.call(&WRITE).await;
        assert!(reply.starts_with("-NOSPACE") && reply.contains("Divide the write"), "{reply}");
        assert_eq!(large.call(&WRITE).await, ":1");
        cluster.says(1, "a large write does not fit").await;
        cluster.cli_says(1, &["status"], "store 1 lacks the disk space for a large write").await;
        small.expect(&[("HLEN h", ":0"), ("SET k v", "+OK"), ("DEL k", ":1")]).await;

        filler.give_back();
        eventually(RECOVERY_TIMEOUT, "the write arrives", async || {
            ensure(small.run("HLEN h").await == ":40", "it is missing")
        })
        .await;
        let status = cluster.cli_says(1, &["status"], "cart").await;
        assert!(!status.contains("lacks the disk space"), "{status}");
    });
}

/// It counted as small, and stalled the store, which then rejected deletes too.
#[test]
fn a_removal_of_many_short_members_must_fit_too() {
    on_a_small_disk(640, async |disk| {
        let args =
            ["--reserve", RESERVE, "--namespace-mode", "cart=eventual", "--resp-db", "0=cart"];
        let mut cluster = Cluster::prepare(1, &args);
        cluster.node_mut(0).set_data_dir(disk.join("store-1"));
        let ports = resp::add_ports(&mut cluster);
        cluster.restart(0).await;
        let mut resp = Resp::connect(ports[0].addr()).await;
        for first in (0..100_000).step_by(10_000) {
            let members = first..first + 10_000;
            assert_eq!(resp.run_with("ZADD z", members, |at| format!("{at} {at}")).await, ":10000");
        }

        occupy(&disk, 4);
        let _filler = Filler::take_all(&disk);
        std::fs::remove_file(disk.join("occupied")).unwrap();
        eventually(RECOVERY_TIMEOUT, "the store rejects only new data", async || {
            let reply = resp.run("SET k v").await;
            ensure(reply.contains("deletes are still accepted"), reply)
        })
        .await;
        let reply = resp.run("ZREMRANGEBYRANK z 0 -2").await;
        assert!(reply.starts_with("-NOSPACE") && reply.contains("Divide the write"), "{reply}");
        resp.expect(&[("ZREMRANGEBYRANK z 0 999", ":1000"), ("DEL z", ":1")]).await;
    });
}
