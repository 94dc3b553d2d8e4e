//! Runs a cache, two session stores and a rate limiter through a partition, in an eventual namespace with local atomics.
//!
//! Each program gets the URL of one store on each side. It prints the name of each step that it has finished, and then
//! waits for a line: `ready` before the partition, `written` during it, and `merged` after it.

use super::{NODE, PYTHON, Stores, TIMEOUT, Tool};
use rdb_client::PolicyChange;
use rdb_e2e::cluster::START;
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::wait::ensure;
use rdb_types::Atomics;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caches_sessions_and_rate_limits_work_through_a_partition() {
    let programs = [(PYTHON, "partition.py"), (NODE, "partition.js")];
    let programs = programs.into_iter().filter_map(|(name, file)| Some((Tool::find(name)?, file)));
    let programs = Vec::from_iter(programs);
    if programs.is_empty() {
        return;
    }
    let stores = Stores::start(&[]).await;
    allow_local_atomics(&stores).await;
    let start = |(interpreter, file)| Program::start(&interpreter, file, &stores);
    let mut programs = Vec::from_iter(programs.into_iter().map(start));

    for program in &mut programs {
        program.finishes("ready").await;
    }
    stores.cluster.mesh().isolate(0);
    for program in &mut programs {
        program.resume().await;
        program.finishes("written").await;
    }
    stores.cluster.mesh().heal();
    for program in &mut programs {
        program.resume().await;
        program.finishes("merged").await;
    }
}

async fn allow_local_atomics(stores: &Stores) {
    let client = stores.cluster.client();
    eventually(START, "the cluster accepts the policy", async || {
        client
            .change_policies("cart", PolicyChange::default().with_atomics(Atomics::Local))
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    for port in &stores.ports {
        let mut store = Resp::connect(port.addr()).await;
        store.expect(&[("SELECT 1", "+OK")]).await;
        eventually(START, "the store knows the policy", async || {
            let reply = store.run("INCR probe").await;
            ensure(reply.starts_with(':'), &reply)
        })
        .await;
    }
}

struct Program {
    file: &'static str,
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Program {
    fn start(interpreter: &Tool, file: &'static str, stores: &Stores) -> Program {
        let path = format!("testing/e2e/tests/redis_clients/{file}");
        let urls = [0, 1].map(|store| format!("{}/1", stores.url(store)));
        let mut child = interpreter.command(&[&path]).args(urls).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Program { file, child, lines }
    }

    async fn resume(&mut self) {
        self.child.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
    }

    async fn finishes(&mut self, step: &str) {
        let file = self.file;
        let line = tokio::time::timeout(TIMEOUT, self.lines.next_line()).await;
        let line = line.unwrap_or_else(|_| panic!("{file} hangs before {step}")).unwrap();
        assert_eq!(line.as_deref(), Some(step), "{file} failed: see its stderr");
    }
}
