//! Tests the grants of the slow log, `CLIENT KILL` and `INFO`.

use super::Secure;
use super::redis::connect_with;
use rdb_e2e::resp;
use rdb_testkit::security::ROOT_TOKEN;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_requests_kills_and_statistics_are_under_grants() {
    let flags = ["--resp-db", "0=shop", "--slowlog-threshold", "1ms", "--script-timeout", "5ms"];
    let mut secure = Secure::prepare(1, &flags);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..1).await;
    let log_in = async |secret: &str| {
        let mut connection = connect_with(&secure.ca.files(), ports[0].addr());
        connection.expect(&[(&format!("AUTH {secret}"), "+OK")]).await;
        connection
    };
    let app_secret = secure.token("app", "write:shop/app:").await;
    let monitor_secret = secure.token("monitor", "monitor read:shop/public").await;
    let (mut root, mut app) = (log_in(ROOT_TOKEN).await, log_in(&app_secret).await);
    let mut monitor = log_in(&monitor_secret).await;
    let endless = |key| ["EVAL_RO", "while true do end", "1", key];
    root.call(&endless("private")).await;
    root.call(&endless("public")).await;
    root.call(&endless("app:root")).await;
    app.call(&endless("app:own")).await;

    for (connection, secret, scripts, keys) in [
        (&mut root, ROOT_TOKEN, 4, &["app:own", "app:root", "public", "private"][..]),
        (&mut monitor, &monitor_secret, 4, &["public"]),
        (&mut app, &app_secret, 1, &["app:own"]),
    ] {
        let logs = secure.with_token(0, secret).slow_requests(None).await.unwrap();
        let found = logs[0].requests.iter().filter(|request| request.operation == "eval_ro");
        assert_eq!(found.clone().count(), scripts);
        assert_eq!(Vec::from_iter(found.map(|it| &it.key).filter(|key| !key.is_empty())), keys);

        let entries = connection.run("SLOWLOG GET -1").await;
        assert_eq!(entries.matches("EVAL_RO").count(), scripts, "{entries}");
        let json = secure.curl(0, "/v1/slowlog", &["--oauth2-bearer", secret]).await.body;
        assert_eq!(json.matches("eval_ro").count(), scripts, "{json}");
        for key in ["app:own", "app:root", "public", "private"] {
            assert_eq!(entries.contains(key), keys.contains(&key), "{key} in {entries}");
            assert_eq!(json.contains(key), keys.contains(&key), "{key} in {json}");
        }
        assert!(![ROOT_TOKEN, &app_secret, &monitor_secret].iter().any(|it| entries.contains(it)));

        let (info, may_monitor) = (connection.run("INFO").await, scripts == 4);
        assert!(info.contains("redis_version:") && info.contains("maxmemory_policy:"), "{info}");
        for field in ["process_id:", "total_commands_processed:", "used_cpu_user:", "errorstat_"] {
            assert_eq!(info.contains(field), may_monitor, "{field} in {info}");
        }
    }

    let denied = [("SLOWLOG RESET", "-NOPERM"), ("CLIENT KILL USER root", "-NOPERM")];
    app.expect(&denied).await;
    monitor.expect(&denied).await;
    app.expect(&[("CLIENT LIST USER root", r#""""#)]).await;
    root.expect(&[("CLIENT KILL USER app", ":1"), ("SLOWLOG RESET", "+OK")]).await;
    assert_eq!(app.run("PING").await, "closed");
    let audit = secure.audit(0);
    for operation in ["KillClients", "ResetSlowLog"] {
        let records = audit.iter().filter(|record| record["operation"] == operation);
        let results = Vec::from_iter(records.map(|record| record["result"].as_str().unwrap()));
        assert_eq!(results, ["PERMISSION_DENIED", "PERMISSION_DENIED", "OK"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_root_monitors_commands_and_only_while_its_token_is_valid() {
    let mut secure = Secure::prepare(1, &[]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let ports = resp::add_ports(&mut secure.cluster);
    secure.start(0..1).await;
    let log_in = async |name, grants| {
        let mut connection = connect_with(&secure.ca.files(), ports[0].addr());
        let auth = format!("AUTH {}", secure.token(name, grants).await);
        connection.expect(&[(&auth, "+OK"), ("ACL WHOAMI", &format!("\"{name}\""))]).await;
        connection
    };
    let (mut app, mut ops) = (log_in("app", "monitor write:*").await, log_in("ops", "root").await);
    ops.expect(&[("MONITOR", "+OK")]).await;
    app.expect(&[("MONITOR", "-NOPERM"), ("CONFIG RESETSTAT", "-NOPERM"), ("GET a", "$-1")]).await;
    app.expect(&[("CONFIG SET maxmemory-policy allkeys-lru", "-NOPERM")]).await;
    assert!(ops.reply().await.ends_with(r#""GET" "a""#));
    secure.with_token(0, ROOT_TOKEN).revoke_token("ops").await.unwrap();
    app.expect(&[("GET b", "$-1")]).await;
    assert!(ops.reply().await.starts_with("-NOAUTH"));
    assert_eq!(ops.reply().await, "closed");
}
