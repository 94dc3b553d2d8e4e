//! Runs unmodified job queues and socket.io, with producers and consumers on different stores.

use super::{NODE, PYTHON, Stores, Tool};

async fn run_application(interpreter: &str, file: &str) {
    let Some(tool) = Tool::find(interpreter) else {
        return;
    };
    let stores = Stores::start(&[]).await;
    let path = format!("rdb-server/tests/test_redis_clients/{file}");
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
async fn socket_io_works() {
    run_application(NODE, "socket_io.js").await;
}
