//! Tests backups, archives, exports and recovery of shards of slots.

use super::super::backups::{put, through};
use super::super::recovery::recover;
use super::*;
use rdb_proto::backup::CreateRequest;

async fn fill(redis: &mut Resp) {
    for key in KEYS {
        let writes = [
            format!("SET {key} saved"),
            format!("HSET x{{{key}}} f v"),
            format!("RPUSH {{{key}}}y 1 2"),
        ];
        redis.expect(&[(&writes[0], "+OK"), (&writes[1], ":1"), (&writes[2], ":2")]).await;
    }
}

async fn assert_filled(redis: &mut Resp, namespace: &str) {
    redis.expect(&[(&format!("SELECT {namespace}"), "+OK"), ("DBSIZE", ":12")]).await;
    for key in KEYS {
        let reads =
            [format!("GET {key}"), format!("HGET x{{{key}}} f"), format!("LRANGE {{{key}}}y 0 -1")];
        redis
            .expect(&[
                (&reads[0], r#""saved""#),
                (&reads[1], r#""v""#),
                (&reads[2], r#"["1", "2"]"#),
            ])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_archives_and_exports_keep_or_change_the_number_of_shards() {
    let stores = Stores::start(2, &[], "--slot-shards 4 --replicas 1").await;
    let (mut redis, dir) = (stores.connect(0).await, stores.cluster.dir().display().to_string());
    fill(&mut redis).await;
    stores.run(&format!("backup create {dir}/backup")).await.unwrap();
    assert!(
        stores
            .run(&format!("backup verify {dir}/backup -o json"))
            .await
            .unwrap()
            .replace(' ', "")
            .contains(r#""format":4"#)
    );
    let of_released = CreateRequest { max_format: 3, ..Default::default() };
    assert!(
        stores
            .admin
            .start_backup(of_released)
            .await
            .err()
            .unwrap()
            .message
            .contains("upgrade flaredb")
    );

    let mut follower = tokio::process::Command::new(rdb_e2e::process::cli());
    follower
        .args(["backup", "follow", &format!("{dir}/archive")])
        .env("FLAREDB_ENDPOINTS", stores.cluster.addr(1).to_string());
    let _follower = follower.kill_on_drop(true).spawn().unwrap();
    let restore = format!("backup restore {dir}/archive --at latest -n app --as archived");
    eventually(SETTLE, "the archive has a point", async || stores.run(&restore).await).await;

    stores.run("ns create ranges --sharded").await.unwrap();
    stores.run("ns create imported --slot-shards 5").await.unwrap();
    for command in [
        format!("backup restore {dir}/backup -n app --as same"),
        format!("backup restore {dir}/backup -n app --as ranges"),
        format!("backup create {dir}/ranges -n ranges"),
        format!("backup restore {dir}/ranges -n ranges --as more --slot-shards 7"),
        format!("export {dir}/export.jsonl -n app"),
        format!("import {dir}/export.jsonl -n imported"),
    ] {
        stores.run(&command).await.unwrap();
    }
    for (name, count) in [("archived", 4), ("same", 4), ("ranges", 4), ("more", 7), ("imported", 5)]
    {
        assert_eq!(
            stores.admin.describe_namespace(name).await.unwrap().slot_shards,
            count,
            "{name}"
        );
        assert_filled(&mut redis, name).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_names_the_lost_slots_and_a_restore_fills_only_those() {
    let mut stores = Stores::start(3, &[], "--slot-shards 4 --replicas 1").await;
    for (shard, to) in
        stores.shards().await.into_iter().zip([2, 1, 3, 2]).filter(|(it, to)| it.stores != [*to])
    {
        stores.admin.move_replica(shard.id, shard.stores[0], to).await.unwrap();
    }
    eventually(SETTLE, "the shards have moved", async || {
        let holders = Vec::from_iter(stores.shards().await.into_iter().map(|it| it.stores));
        ensure(holders == [[2], [1], [3], [2]], format!("{holders:?}"))
    })
    .await;
    fill(&mut stores.connect(0).await).await;
    let dir = stores.cluster.dir().display().to_string();
    stores.run(&format!("backup create {dir}/backup -n app")).await.unwrap();
    put(&stores.admin, NAME, "c", "newer").await;
    let (Ok(stale) | Err(stale)) = stores.run(&format!("backup create {dir}/stale --stale")).await;
    assert!(stale.contains("slots 0-4095 of") && stale.contains("slots 8192-16383 of"), "{stale}");

    stores.cluster.kill_all(&[0, 1, 2]);
    let rejection = recover(&stores.cluster, 0, &["--yes"]).await;
    assert!(
        rejection
            .refused()
            .contains("app slots 0-4095, app slots 8192-12287, app slots 12288-16383."),
        "{rejection:?}"
    );
    assert!(recover(&stores.cluster, 0, &["--yes", "--accept-lost"]).await.status.success());
    stores.cluster.restart(0).await;
    stores.admin = through(&stores.cluster, 1);
    assert_eq!(stores.owners().await, [0; 4]);
    let restored =
        stores.run(&format!("backup restore {dir}/backup -n app -o json")).await.unwrap();
    assert!(restored.replace(' ', "").contains(r#""records":"9""#), "{restored}");
    let mut redis = stores.node(0).await;
    redis.expect(&[("SET c saved GET", r#""newer""#)]).await;
    assert_filled(&mut redis, "0").await;
}
