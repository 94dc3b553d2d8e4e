//! Tests restores whose last step has reached only some shards. They once left the others closed for good.

use super::backups::put;
use super::shard_outages::{create_on_two_stores, flaredb};
use super::*;
use futures::future::join_all;
use rdb_e2e::cluster::META;
use rdb_proto::backup::restore_request::Step;
use rdb_proto::backup::{Begin, Finish, Record, Records, RestoreRequest};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_has_opened_some_shards_is_finished_by_a_rerun_or_an_abort() {
    const NAMES: [&str; 2] = ["rerun", "aborted"];
    let (mut cluster, _) = start(3, &[], true).await;
    let client = client_of(&cluster, &[0]);
    let [file, later] =
        ["first", "later"].map(|name| cluster.dir().join(name).display().to_string());
    for key in ["a", "z"] {
        put(&client, "default", key, "saved").await;
    }
    flaredb(&cluster, &["backup", "create", &file]).await.unwrap();
    let restore_as = |name| ["backup", "restore", &file, "-n", "default", "--as", name];
    flaredb(&cluster, &restore_as("whole")).await.unwrap();
    let source = client.inspect_restore(vec!["whole".into()]).await.unwrap().targets[0].source;

    let step = async |name: &str, step| {
        client
            .restore_step(RestoreRequest {
                namespace: name.into(),
                restore_id: 7,
                only_lost: false,
                step: Some(step),
            })
            .await
    };
    let load = async |name| {
        create_on_two_stores(&client, name).await;
        step(name, Step::Begin(Begin { source, revision: 0 })).await.unwrap();
        let records = ["a", "z"].map(|key| Record {
            key: key.into(),
            value: "saved".into(),
            ..Default::default()
        });
        step(name, Step::Records(Records { records: records.into() })).await.unwrap();
    };
    join_all(NAMES.map(load)).await;
    cluster.move_leader(META, 0).await;
    cluster.kill(2);
    let finished = join_all(NAMES.map(|name| step(name, Step::Finish(Finish {})))).await;
    assert!(finished.iter().all(Result::is_err));
    cluster.restart(2).await;
    for name in NAMES {
        put(&client, name, "a", "newer").await;
        super::shards::regions(&client, name, 2).await;
    }

    flaredb(&cluster, &restore_as("rerun")).await.unwrap();
    let backup = flaredb(&cluster, &["backup", "create", &later]).await.unwrap();
    assert!(backup.lines().any(|it| it.contains("aborted") && it.contains("restor")), "{backup}");
    flaredb(&cluster, &["backup", "verify", &later]).await.unwrap();
    let abort = flaredb(&cluster, &["backup", "restore", "--abort"]).await.unwrap();
    assert!(abort.contains("is now finished"), "{abort}");
    for name in NAMES {
        for (key, value) in [("a", "newer"), ("z", "saved")] {
            let read = flaredb(&cluster, &["get", "-n", name, key]).await.unwrap();
            assert!(read.contains(value), "{read}");
        }
    }
}
