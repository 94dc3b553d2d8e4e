//! Tests a load whose target has a shard that cannot be closed.

use super::backups::put;
use super::shard_outages::{create_on_two_stores, flaredb};
use super::*;
use crate::cli::backup::step;
use rdb_e2e::cluster::META;
use rdb_proto::backup::load_request::Step;
use rdb_proto::backup::{Begin, Publish, Record, Records};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_that_cannot_close_every_shard_opens_the_old_namespace_again() {
    let (mut cluster, _) = start(3, &["--switch-timeout", "3s"], true).await;
    let client = client_of(&cluster, &[0]);
    create_on_two_stores(&client, "split").await;
    for key in ["a", "z"] {
        put(&client, "split", key, "old").await;
    }
    step(&client, "split", Step::Begin(Begin { replace: true, ..Begin::default() })).await.unwrap();
    let records = vec![Record { key: "a".into(), value: "new".into(), ..Record::default() }];
    step(&client, "split", Step::Records(Records { records })).await.unwrap();
    cluster.move_leader(META, 0).await;
    cluster.kill(2);
    let error = loop {
        match step(&client, "split", Step::Publish(Publish {})).await {
            Ok(response) => assert!(!response.is_published),
            Err(error) => break error,
        }
    };
    assert!(error.message.contains("split is unchanged"), "{error}");
    put(&client, "split", "b", "later").await;
    cluster.restart(2).await;
    for (key, value) in [("a", "old"), ("b", "later"), ("z", "old")] {
        let read = flaredb(&cluster, &["get", "-n", "split", key]).await.unwrap();
        assert!(read.contains(value), "{read}");
    }
}
