//! Tests when `dump.rdb` is written and read. Each story runs on Valkey too, where it can.

use super::{START, Server, Tool, ensure, eventually};

fn both() -> impl Iterator<Item = Server> {
    Server::valkey().into_iter().chain([Server::flaredb()])
}

impl Server {
    fn has_saved(&self, text: &str) -> bool {
        let file = std::fs::read(self.path("dump.rdb")).unwrap_or_default();
        String::from_utf8_lossy(&file).contains(text)
    }

    /// Stops it with a signal, or with a command.
    async fn stop(&mut self, how: &str) {
        if how.starts_with("SHUTDOWN") {
            self.connect().await.expect(&[(how, "closed")]).await;
        } else {
            let pid = self.process.as_ref().unwrap().id().unwrap().to_string();
            let sent = tokio::process::Command::new("kill").args([how, &pid]).status().await;
            assert!(sent.unwrap().success());
        }
        assert!(self.exit().await.success(), "{}", self.log());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rules_and_a_shutdown_write_the_file_unless_they_are_off() {
    for mut server in both() {
        std::fs::write(server.path("off.conf"), "save 1 1\nsave \"\"\n").unwrap();
        let mut client = server.start("--save 1 1").await;
        for key in ["by-rule", "again"] {
            client.expect(&[(&format!("SET {key} v"), "+OK")]).await;
            eventually(START, "the rule applies", async || ensure(server.has_saved(key), key))
                .await;
        }
        server.kill().await;
        for (at, (args, how, saves)) in [
            ("", "-TERM", true),
            ("", "-INT", true),
            ("", "SHUTDOWN", true),
            ("", "SHUTDOWN NOSAVE", false),
            ("--shutdown-on-sigterm nosave", "-TERM", false),
            ("off.conf", "-TERM", false),
            ("off.conf", "SHUTDOWN", false),
            ("off.conf", "SHUTDOWN SAVE", true),
        ]
        .into_iter()
        .enumerate()
        {
            let key = format!("case{at}");
            server.start(args).await.expect(&[(&format!("SET {key} v"), "+OK")]).await;
            server.stop(how).await;
            assert_eq!(server.has_saved(&key), saves, "{args} {how}: {}", server.log());
        }
        let steps = [
            ("CONFIG GET save", r#"["save", "3600 1 300 100 60 10000"]"#),
            ("CONFIG SET save ", "+OK"),
            ("SET unsaved v", "+OK"),
        ];
        server.start("").await.expect(&steps).await;
        server.stop("-TERM").await;
        assert!(!server.has_saved("unsaved"));
        let is_durable = server.program == super::server();
        let expected = if is_durable { ":2" } else { ":0" };
        server.start("").await.expect(&[("EXISTS unsaved case3", expected)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_is_put_back_stops_the_start_and_the_named_command_restores_it() {
    for (args, keeps_time) in [("--dir .", false), ("--save 60 1", true)] {
        let mut store = Server::flaredb();
        let mut client = store.start(args).await;
        client.expect(&[("SET k v", "+OK"), ("SAVE", "+OK")]).await;
        let copy = std::fs::read(store.path("dump.rdb")).unwrap();
        let modified = store.path("dump.rdb").metadata().unwrap().modified().unwrap();
        client.expect(&[("FLUSHALL", "+OK")]).await;
        store.stop("SHUTDOWN NOSAVE").await;
        std::fs::write(store.path("dump.rdb"), &copy).unwrap();
        if keeps_time {
            std::fs::File::open(store.path("dump.rdb")).unwrap().set_modified(modified).unwrap();
        }
        store.refuses(args, "has been put back").await;
        let log = store.log();
        let command = log.split('`').find(|it| it.starts_with("mv ")).unwrap();
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", command]).current_dir(store.dir.path());
        assert!(shell.status().await.unwrap().success());
        store.start(args).await.expect(&[("GET k", r#""v""#)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_download_into_the_directory_does_not_stop_the_next_start() {
    let Some(tool) = Tool::find("redis-cli") else { return };
    for mut server in both() {
        let args = "--dir . --repl-diskless-sync-delay 0";
        server.start(args).await.expect(&[("SET k v", "+OK")]).await;
        server.cli(&tool, &format!("--rdb {}", server.path("dump.rdb").display())).await;
        server.kill().await;
        server
            .start(args)
            .await
            .expect(&[("GET k", r#""v""#), ("SET last v", "+OK"), ("SHUTDOWN", "closed")])
            .await;
        assert!(server.has_saved("last") && server.exit().await.success());
        // This file has every write, so it does not matter who has touched it.
        std::fs::write(server.path("dump.rdb"), std::fs::read(server.path("dump.rdb")).unwrap())
            .unwrap();
        server.start(args).await.expect(&[("DBSIZE", ":2")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_download_that_is_put_back_at_once_is_not_overwritten() {
    let Some(tool) = Tool::find("redis-cli") else { return };
    let mut store = Server::flaredb();
    let mut client = store.start("--dir .").await;
    client.expect(&[("SET k v", "+OK")]).await;
    store.cli(&tool, &format!("--rdb {}", store.path("nightly.rdb").display())).await;
    client.expect(&[("FLUSHALL", "+OK"), ("SAVE", "+OK")]).await;
    std::fs::copy(store.path("nightly.rdb"), store.path("dump.rdb")).unwrap();
    store.stop("-TERM").await;
    let [copy, file] = ["nightly.rdb", "dump.rdb"].map(|it| std::fs::read(store.path(it)).unwrap());
    assert!(copy == file, "{}", store.log());
    store.refuses("--dir .", "only a new store loads it").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_with_another_port_or_without_dir_serves_no_empty_database() {
    let [mut moved, mut bare] = [(); 2].map(|()| Server::flaredb());
    moved.start("").await.expect(&[("SET k v", "+OK")]).await;
    moved.kill().await;
    moved.port = super::Port::take().unwrap();
    bare.start("--dir .").await.expect(&[("SET k v", "+OK")]).await;
    bare.kill().await;
    for mut store in [moved, bare] {
        store.refuses("", "would lack its data").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_with_their_own_data_directories_share_no_file() {
    let mut store = Server::flaredb();
    for (name, keys) in [("one", ":0"), ("two", ":0"), ("one", ":1"), ("two", ":1")] {
        let steps = [("DBSIZE", keys), ("SET k v", "+OK")];
        store.start(&format!("--data-dir {name}")).await.expect(&steps).await;
        store.stop("-TERM").await;
    }
    // The image names this one.
    store.start("--data-dir flaredb-data").await.expect(&[("SET in-image v", "+OK")]).await;
    store.stop("-TERM").await;
    assert!(store.has_saved("in-image"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_download_over_a_larger_file_leaves_none_of_it() {
    let Some(tool) = Tool::find("redis-cli") else { return };
    for mut server in both() {
        let args = "--dir . --repl-diskless-sync-delay 0 --rdbcompression no";
        let set = format!("SET gone {}secret", "0123456789".repeat(99));
        let steps = [(&*set, "+OK"), ("SET k v", "+OK"), ("SAVE", "+OK"), ("DEL gone", ":1")];
        server.start(args).await.expect(&steps).await;
        let (path, before) =
            (server.path("dump.rdb"), server.path("dump.rdb").metadata().unwrap().len());
        server.cli(&tool, &format!("--rdb {}", path.display())).await;
        assert!(path.metadata().unwrap().len() < before);
        server.kill().await;
        server.start(args).await.expect(&[("DBSIZE", ":1")]).await;

        // Such a tail is in the files of servers that send a size.
        let mut other = Server::of(&server.program);
        std::fs::write(
            other.path("dump.rdb"),
            [std::fs::read(path).unwrap(), b"old tail".to_vec()].concat(),
        )
        .unwrap();
        other.start(args).await.expect(&[("GET k", r#""v""#)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_the_data_directory_does_not_hide_a_file_that_is_put_back() {
    let mut store = Server::flaredb();
    store.start("--dir .").await.expect(&[("SET k v", "+OK")]).await;
    store.stop("-TERM").await;
    let copy = std::fs::read(store.path("dump.rdb")).unwrap();
    let mut cp = tokio::process::Command::new("cp");
    cp.args(["-a", "flaredb-data", "flaredb-data.bak"]).current_dir(store.dir.path());
    assert!(cp.status().await.unwrap().success());
    store.start("--dir .").await.expect(&[("FLUSHALL", "+OK")]).await;
    store.stop("-TERM").await;
    std::fs::write(store.path("dump.rdb"), copy).unwrap();
    store.refuses("--dir .", "only a new store loads it").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_does_not_start_beside_the_later_writes_of_redis() {
    let mut store = Server::flaredb();
    store.start("--dir . --appendonly yes").await;
    store.stop("-TERM").await;
    std::fs::create_dir(store.path("appendonlydir")).unwrap();
    std::fs::write(store.path("appendonlydir/appendonly.aof.manifest"), "file").unwrap();
    store.refuses("--dir . --appendonly yes", "Redis has run here").await;
}
