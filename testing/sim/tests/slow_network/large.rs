//! Tests a Redis command that an eventual namespace applies in steps.

use super::*;
use rdb_redis::reply::Reply;

const FIELDS: usize = 20;

impl Cluster {
    /// Returns the reply, or the reason of the error.
    async fn redis(&self, store: usize, command: &str) -> Result<Reply, rdb_types::Reason> {
        let process = self.stores[store].process().unwrap();
        let command = Vec::from_iter(command.split(' ').map(|it| Bytes::from(it.to_owned())));
        let context = RequestContext::new(Caller::Local, None);
        let replies = process.api.redis.run_commands(&context, CART.0, vec![command]);
        process.tasks.enter(replies).await.map(|mut it| it.remove(0)).map_err(|it| it.reason)
    }

    async fn until_lengths(&self, key: &str, length: usize) {
        let start = Instant::now();
        for store in 0..self.stores.len() {
            while self.redis(store, &format!("HLEN {key}")).await != Ok(length.into()) {
                assert!(start.elapsed().as_secs() < 20, "{key} at store {store}");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_rename_that_crashes_between_its_steps_keeps_its_source_and_can_run_again() {
    let mut cluster = Cluster::start_with(1, 3, 2, |config| {
        config.namespaces.get_mut(CART.0).unwrap().atomics = rdb_types::Atomics::Local;
    })
    .await;
    for field in 0..FIELDS {
        cluster.redis(0, &format!("HSET from {field} {}", "x".repeat(900_000))).await.unwrap();
    }
    cluster.until_lengths("from", FIELDS).await;
    cluster.stores[0].disk.configure(|settings| settings.sync_us = 20_000);
    let is_halfway = async {
        while !matches!(cluster.redis(0, "HLEN to").await, Ok(Reply::Integer(5..))) {
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        biased;
        reply = cluster.redis(0, "RENAME from to") => panic!("it was not divided: {reply:?}"),
        () = is_halfway => {}
    }
    cluster.stores[0].crash(&cluster.network, &Trace::new(false), None).await;
    cluster.launch(0);
    until("the store has restarted", || cluster.all_in_mode(Mode::Eventual)).await;
    cluster.until_lengths("from", FIELDS).await;
    assert_ne!(cluster.redis(0, "HLEN to").await, Ok(FIELDS.into()));

    assert_eq!(cluster.redis(2, "RENAME from to").await, Ok(Reply::ok()));
    cluster.until_lengths("to", FIELDS).await;
    cluster.until_lengths("from", 0).await;
}
