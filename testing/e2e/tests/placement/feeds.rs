//! Tests keyspace notifications, client-side caching, `SORT` and functions in a sharded namespace, through a store without a replica.

use super::forwarding::select;
use super::shards::{create, regions, split, switch};
use super::*;
use rdb_client::PolicyChange;
use rdb_e2e::resp;
use rdb_types::Mode;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_and_invalidations_follow_splits_and_both_switches() {
    let mut cluster = prepare(4, &[]);
    let ports = resp::add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let admin = enable(&cluster, true).await;
    create(&admin, "pages", Mode::Strong, 3).await;
    admin
        .change_policies("pages", PolicyChange::default().with_keyspace_events("Eh".to_owned()))
        .await
        .unwrap();
    let store = outsider(&cluster, &regions(&admin, "pages", 1).await[0]) as usize - 1;
    let mut listener = select(ports[store].addr(), "pages").await;
    let mut writer = select(ports[(store + 1) % 4].addr(), "pages").await;
    listener.expect(&[("PSUBSCRIBE __keyevent@0__:*", "[")]).await;
    writer
        .pipeline(&[
            ("SADD {g}s 1", ":1"),
            ("SET {g}1 v", "+OK"),
            ("SORT {g}s GET {g}*", r#"["v"]"#),
            ("SORT {g}s BY w*", "-CROSSSLOT"),
            ("MSETEX 2 {g}a x {g}b y XX", ":0"),
            ("MSETEX 2 {g}a x z y", "-CROSSSLOT"),
            ("GEORADIUS g 1 1 1 m STORE h", "-CROSSSLOT"),
        ])
        .await;
    let mut caller = select(ports[store].addr(), "pages").await;
    writer.load_library().await;
    caller.expect(&[("FCALL put 1 z v", "+OK"), ("FCALL put 2 y z v", "-CROSSSLOT")]).await;
    for (mode, key) in [(Mode::Strong, "m"), (Mode::Eventual, "n"), (Mode::Strong, "t")] {
        switch(&admin, "pages", mode).await;
        let mut reader = select(ports[store].addr(), "pages").await;
        reader.expect(&[("HELLO 3", "%"), ("CLIENT TRACKING ON", "+OK")]).await;
        let mut reply = reader.run(&format!("EXISTS a {key}")).await;
        while reply != ":0" {
            reply = reader.reply().await;
        }
        if mode == Mode::Strong {
            split(&admin, "pages", key).await;
        }
        writer.expect(&[(&format!("HSET {key} f v"), ":1")]).await;
        caller.expect(&[("FCALL get 1 z", r#""v""#)]).await;
        listener.expect_events(&format!("hset {key}")).await;
        assert!(reader.reply().await.starts_with(r#">["invalidate""#));
    }
}
