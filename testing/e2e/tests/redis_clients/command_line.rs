//! Runs redis-cli and redis-benchmark.

use super::{Stores, Tool};
use rdb_e2e::resp::{Resp, encode};

/// Runs a tool against the first store. The arguments are separated by spaces.
async fn run(tool: &Tool, stores: &Stores, args: &str, input: &[u8]) -> String {
    let addr = stores.ports[0].addr();
    let args = format!("-h {} -p {} {args}", addr.ip(), addr.port());
    tool.run(&Vec::from_iter(args.split_whitespace()), input).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_cli_works() {
    let Some(tool) = Tool::find("redis-cli") else {
        return;
    };
    let stores = Stores::start(&[]).await;
    let cli = async |args: &str, input: &[u8]| run(&tool, &stores, args, input).await;

    for (args, output) in [
        ("PING", "PONG\n"),
        ("SET greeting hello", "OK\n"),
        ("--no-raw MGET greeting none", "1) \"hello\"\n2) (nil)\n"),
        ("-r 3 INCR n", "1\n2\n3\n"),
        ("-n 1 SET item 2", "OK\n"),
        ("-n 1 KEYS *", "item\n"),
        ("-3 --no-raw MGET greeting none", "1) \"hello\"\n2) (nil)\n"),
        ("-3 --no-raw CONFIG GET appendonly", "1# \"appendonly\" => \"yes\"\n"),
    ] {
        assert_eq!(cli(args, b"").await, output, "{args}");
    }
    assert!(cli("-n 1 INCR item", b"").await.starts_with("WRONGMODE"));
    assert!(cli("-3 INFO server", b"").await.contains("server_name:flaredb"));
    let transaction = cli("", b"MULTI\nINCR n\nGET greeting\nEXEC\n").await;
    assert_eq!(transaction, "OK\nQUEUED\nQUEUED\n4\nhello\n");

    let keys = Vec::from_iter((0..1000).map(|n| format!("key:{n:04}")));
    let sets = Vec::from_iter(keys.iter().flat_map(|key| encode(&["SET", key, "value"])));
    for database in [0, 1] {
        let piped = cli(&format!("-n {database} --pipe"), &sets).await;
        assert!(piped.contains("errors: 0, replies: 1000"), "{piped}");
        let scanned = cli(&format!("-n {database} --scan --pattern key:*"), b"").await;
        let mut found = Vec::from_iter(scanned.lines());
        found.sort_unstable();
        assert_eq!(found, keys);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_benchmark_runs_without_warnings() {
    let Some(tool) = Tool::find("redis-benchmark") else {
        return;
    };
    let stores = Stores::start(&[]).await;
    let mut connection = Resp::connect(stores.ports[1].addr()).await;
    for pipeline in [1, 16] {
        let args = format!("-n 640 -c 8 -P {pipeline} -t ping,set,get,incr,mset --csv");
        let output = run(&tool, &stores, &args, b"").await;
        // A warning or an error would be another line.
        let tests = output.lines().map(|line| line.split(',').next().unwrap().trim_matches('"'));
        let expected =
            ["test", "PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET (10 keys)"];
        assert_eq!(Vec::from_iter(tests), expected, "{output}");
        assert_eq!(connection.run("GETDEL counter:__rand_int__").await, r#""640""#);
    }
}
