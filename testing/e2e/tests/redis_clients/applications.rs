//! Runs unmodified job queues and socket.io, with producers and consumers on different stores.

use super::{NODE, PYTHON, Stores, Tool};

async fn run_application(interpreter: &str, file: &str) {
    let Some(tool) = Tool::find(interpreter) else {
        return;
    };
    let stores = Stores::start(&[]).await;
    let path = format!("testing/e2e/tests/redis_clients/{file}");
    tool.run(&[&path, &stores.url(0), &stores.url(1), &stores.url(2)], b"").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn celery_works() {
    run_application(PYTHON, "celery_app.py").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rq_works() {
    run_application(PYTHON, "rq_app.py").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bullmq_works() {
    run_application(NODE, "bullmq.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bullmq_works_in_a_sharded_namespace_while_it_splits() {
    let Some(tool) = Tool::find(NODE) else {
        return;
    };
    let stores = Stores::start(&[]).await;
    let client = stores.cluster.client();
    client.put("default", "before", "v", Default::default()).await.unwrap();
    client.enable_placement(Default::default()).await.unwrap();
    client.shard_namespace("default", false).await.unwrap();
    let splits = async {
        // Each split moves the queue's keys to a new region.
        for key in ["a", "b", "c", "d", "e", "{queue}"] {
            while !client.split_namespace("default", key).await.unwrap().is_finished {}
            tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        }
    };
    let (path, urls) = ("testing/e2e/tests/redis_clients/bullmq.js", stores.urls_from(0));
    let args = [path, &urls[0], &urls[1], &urls[2], "{queue}"];
    tokio::join!(splits, tool.run(&args, b""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn socket_io_works() {
    run_application(NODE, "socket_io.js").await;
}
