//! Runs the programs in `examples/`, and the test suites for client libraries in this directory.

use super::{NODE, PYTHON, Stores, TIMEOUT, Tool, shop};
use rdb_e2e::cluster::DATA;
use std::collections::BTreeSet;
use tokio::io::{AsyncBufReadExt, BufReader};

/// What each example prints. A second run shows that the first one released its lock.
fn receipt(order: usize) -> String {
    format!(
        "order number: {order}\nsecond lock attempt: rejected\ncart: alice:apples = 3\ncart: alice:pears = 2\n"
    )
}

async fn run_example(interpreter: &str, path: &str) {
    let Some(tool) = Tool::find(interpreter) else {
        return;
    };
    let stores = Stores::start(&[]).await;
    for store in 0..2 {
        assert_eq!(tool.run(&[path, &stores.url(store)], b"").await, receipt(store + 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_python_example_runs() {
    run_example(PYTHON, "examples/python/shop.py").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_example_runs() {
    run_example(NODE, "examples/node/shop.js").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rust_example_runs() {
    let stores = Stores::start(&[]).await;
    for store in 0..2 {
        let mut output = Vec::new();
        tokio::task::block_in_place(|| shop::run(&stores.url(store), &mut output)).unwrap();
        assert_eq!(String::from_utf8(output).unwrap(), receipt(store + 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_job_queue_example_survives_a_killed_leader() {
    let Some(python) = Tool::find(PYTHON) else {
        return;
    };
    let mut stores = Stores::start(&[]).await;
    let leader = stores.cluster.leader_of(DATA).await;
    let urls = stores.urls_from(leader).join(",");
    let submit = async |jobs: &[&str]| {
        python.run(&[&["examples/python/jobs.py", &urls, "submit"], jobs].concat(), b"").await
    };
    let jobs = ["a", "b", "c", "d", "e", "f", "g", "h"];
    submit(&jobs[..5]).await;

    let mut worker =
        python.command(&["examples/python/jobs.py", &urls, "work", "w1"]).spawn().unwrap();
    let mut lines = BufReader::new(worker.stdout.take().unwrap()).lines();
    let mut next_line = async || {
        let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await;
        line.expect("a job is missing").unwrap().expect("the worker failed: see its stderr")
    };
    let mut finished = BTreeSet::from([next_line().await]);
    stores.cluster.kill(leader);
    submit(&jobs[5..]).await;
    while finished.len() < jobs.len() {
        finished.insert(next_line().await);
    }
    assert_eq!(finished, BTreeSet::from(jobs.map(|job| format!("finished {job}"))));
}

async fn run_suite(interpreter: &str, file: &str, args: &[&str]) {
    let Some(tool) = Tool::find(interpreter) else {
        return;
    };
    let stores = Stores::start(&[]).await;
    let path = format!("testing/e2e/tests/redis_clients/{file}");
    tool.run(&[&[path.as_str(), &stores.url(0)], args].concat(), b"").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_py_works_with_resp2() {
    run_suite(PYTHON, "redis_py.py", &["2"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_py_works_with_resp3() {
    run_suite(PYTHON, "redis_py.py", &["3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn djangos_cache_backend_works() {
    run_suite(PYTHON, "django_cache.py", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ioredis_works() {
    run_suite(NODE, "ioredis.js", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_cache_of_node_redis_works() {
    let Some(node) = Tool::find(NODE) else { return };
    let stores = Stores::start(&[]).await;
    node.run(
        &["testing/e2e/tests/redis_clients/client_cache.js", &stores.url(0), &stores.url(1)],
        b"",
    )
    .await;
}
