//! Scrapes a store through redis_exporter.

use super::{Stores, Tool};
use rdb_e2e::cluster::START;
use rdb_e2e::resp::Resp;
use rdb_e2e::wait::eventually;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::ensure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_exporter_reports_keys_lookups_and_commands() {
    let Some(exporter) = Tool::find("prometheus-redis-exporter") else {
        return;
    };
    let (stores, port) = (Stores::start(&[]).await, Port::take().unwrap());
    let steps = [("SET a 1", "+OK"), ("SET b 1 EX 1000", "+OK"), ("MGET a b c", "[")];
    Resp::connect(stores.ports[1].addr()).await.expect(&steps).await;
    let args = ["-redis.addr", &stores.url(1), "-web.listen-address", &port.addr().to_string()];
    let _exporter = exporter.command(&args).spawn().unwrap();
    let expected = [
        "redis_up 1",
        r#"redis_db_keys{db="db0"} 2"#,
        r#"redis_db_keys_expiring{db="db0"} 1"#,
        "redis_keyspace_hits_total 2",
        "redis_keyspace_misses_total 1",
        "redis_expired_keys_total 0",
        r#"redis_commands_total{cmd="set"} 2"#,
        r#"redis_latency_percentiles_usec_count{cmd="set"} 2"#,
    ];
    eventually(START, "the exporter has every series", async || {
        let page =
            rdb_e2e::http::get(port.addr(), "/metrics").await.map_err(|it| it.to_string())?.body;
        let check =
            |series| ensure(page.lines().any(|it| it == series), format!("no {series} in {page}"));
        expected.into_iter().try_for_each(check)
    })
    .await;
}
