//! Tests that no way of giving a password starts the store without it, or shows it to other users.

use super::{START, Server, clean, ensure, eventually};
use rdb_e2e::resp::Resp;
use tokio::process::Command;

const LOGIN: [(&str, &str); 3] = [("GET k", "-NOAUTH"), ("AUTH hunter2", "+OK"), ("GET k", "$-1")];

impl Server {
    /// Runs a line of bash, in which `store` replaces the shell with the server.
    fn launch_by(&mut self, line: &str) {
        let (addr, log) = (self.port.addr(), std::fs::File::create(self.path("log")).unwrap());
        let store = format!(
            r#"store() {{ exec "$0" "$@" --bind {} --port {} --pidfile pid; }}; {line}"#,
            addr.ip(),
            addr.port()
        );
        let mut command = Command::from(clean("bash".as_ref()));
        command.args(["-c", &store]).arg(&self.program).current_dir(self.dir.path());
        command.stdin(std::process::Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.process = Some(command.kill_on_drop(true).spawn().unwrap());
    }

    /// Runs that line, and returns the store's process.
    async fn start_by(&mut self, line: &str) -> Running {
        self.launch_by(line);
        eventually(START, line, async || {
            let pid = std::fs::read_to_string(self.path("pid")).unwrap_or_default();
            ensure(pid.ends_with('\n'), self.log()).map(|()| Running(pid.trim().to_owned()))
        })
        .await
    }
}

/// A process that may have detached.
struct Running(String);

impl Running {
    fn signal(&self, name: &str) {
        std::process::Command::new("kill").args([name, &self.0]).status().unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.signal("-KILL");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_from_a_pipe_outlasts_a_relaunch_and_a_reload() {
    let conf = r"printf 'requirepass hunter2\nuser app on >pw ~* +@all\n'";
    let acl = r"printf 'user default on >hunter2 ~* +@all\nuser app on >pw ~* +@all\n'";
    let toml = r#"printf '[auth]\nrequirepass = "hunter2"\nusers = ["app on >pw ~* +@all"]\n'"#;
    let app = "--acl-user 'app on >pw ~* +@all'";
    for line in [
        format!("store <({conf}) --logfile own.log"),
        format!("store <({conf}) --logfile own.log --daemonize yes"),
        format!("{conf} >file; store /dev/stdin --logfile own.log --daemonize yes <file"),
        format!("mkfifo fifo; {conf} >fifo & store fifo --logfile own.log"),
        format!("store --config <({toml}) --logfile own.log"),
        format!("store --aclfile <({acl})"),
        format!(
            "store --requirepass-file /dev/stdin {app} --logfile own.log --daemonize yes <<<hunter2"
        ),
    ] {
        let mut store = Server::flaredb();
        let process = store.start_by(&line).await;
        store.connect().await.expect(&LOGIN).await;
        process.signal("-HUP");
        eventually(START, &line, async || {
            let log = std::fs::read_to_string(store.path("own.log")).unwrap_or(store.log());
            ensure(log.matches("checking the users").count() > 1, log)
        })
        .await;
        let mut client = store.connect().await;
        client.expect(&LOGIN).await;
        client.expect(&[("AUTH app pw", "+OK")]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_other_line_or_source_hides_the_password() {
    for line in [
        r"printf '# old\rrequirepass hunter2\r# new\n' >file; store file",
        r"printf '# users\ruser default on >hunter2 ~* +@all\r' >file; store --aclfile file",
        r"echo 'user default on >hunter2 ~* +@all' >file; store file --acl-user 'app on'",
        r"store --requirepass hunter2 --user default on '>old' nopass '~*' +@all",
    ] {
        let mut store = Server::flaredb();
        let _process = store.start_by(line).await;
        store.connect().await.expect(&LOGIN).await;
    }

    let mut store = Server::flaredb();
    let steps = [LOGIN[1], ("ACL SETUSER default nopass -flushall", "+OK")];
    store.start("--requirepass hunter2").await.expect(&steps).await;
    store.kill().await;
    store.start("--requirepass hunter2").await.expect(&LOGIN).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn input_that_may_have_lost_a_password_stops_the_start() {
    let mut store = Server::flaredb();
    std::fs::write(store.path("good.conf"), "requirepass hunter2\n").unwrap();
    for (line, words) in [
        ("store --appendonly yes good.conf", "it takes one value"),
        ("store --save 60 1 good.conf", "must be numbers"),
        ("store --hz good", "must be a number"),
        ("store --appendfsync good", "always everysec no"),
        ("store '--appendonly yes --requirepass hunter2'", "several flags"),
        ("store '--data-dir=data --requirepass hunter2'", "several flags"),
        ("store '--masterauth=x --requirepass=hunter2'", "several flags"),
        (r"store $'--data-dir=data\n--requirepass=hunter2'", "several flags"),
        ("store --supervised good", "no auto systemd"),
        ("store --maxmemory good --maxmemory 1mb", "must be a memory value"),
        ("store --logfile good.conf", "is a .conf file"),
        ("store --masterauth good.conf", "is a .conf file"),
        ("store --user good.conf", "is a .conf file"),
        ("store --zone good.conf", "is a .conf file"),
        ("store --audit-file good.conf", "is a .conf file"),
        ("store --tls-ciphers good.conf", "is a .conf file"),
        ("store '--masterauth ' good.conf", "is a .conf file"),
        ("echo 'auth.requirepass = hunter2' >a.toml; store --config a.toml", "must be quoted"),
        (r#"echo 'auth = "hunter2"' >a.toml; store --config a.toml"#, "expected a section"),
        ("store --bind 127.0.0.1 good.conf", "must be addresses"),
        (
            "FLAREDB_PASSWORD=hunter2 store --insecure --http-addr 0.0.0.0:0 --check-config",
            "set FLAREDB_AUTH__REQUIREPASS",
        ),
        (
            "FLAREDB_PASSWORD=hunter2 store --insecure --http-addr 0.0.0.0:0 --acl-user 'app on' --check-config",
            "set FLAREDB_AUTH__REQUIREPASS",
        ),
        ("store --appendonly 'yes requirepass hunter2'", "'yes' or 'no'"),
        ("echo appendonly yes requirepass hunter2 >file; store file", "it takes one value"),
        ("echo bind 127.0.0.1 requirepass hunter2 >file; store file", "must be addresses"),
        ("echo 'include good.conf/*' >file; store file", "Not a directory"),
        ("store <(cat missing.conf)", "nothing came through it"),
        ("store /dev/stdin", "nothing came through it"),
        ("store --aclfile <(cat missing.acl)", "nothing came through it"),
        ("store /dev/zero", "larger than 4 MiB"),
        ("store --tls-ca <(echo) --tls-cert a --tls-key b", "must be a regular file"),
        ("FLAREDB_AUTH_REQUIREPASS=hunter2 store", "did you mean FLAREDB_AUTH__REQUIREPASS?"),
        ("FLAREDB_REQUIREPASS=hunter2 store", "meant to protect the store"),
        ("FLAREDB_PASSWD=hunter2 store", "meant to protect the store"),
        ("FLAREDB_AUTH=hunter2 store", "meant to protect the store"),
        ("FLAREDB_SERVICE_PASSWORD=hunter2 store", "meant to protect the store"),
    ] {
        store.launch_by(line);
        assert!(!store.exit().await.success(), "{line}");
        let log = store.log();
        assert!(log.contains(words) && !log.contains("hunter2"), "{line}: {log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn variables_for_the_cli_or_from_kubernetes_do_not_stop_a_protected_store() {
    let mut store = Server::flaredb();
    store.launch_by(
        "FLAREDB_PASSWORD=hunter2 FLAREDB_AUTH_SERVICE_HOST=10.0.0.1 FLAREDB_USERS_PORT_80_TCP_PROTO=tcp \
         store --insecure --http-addr 0.0.0.0:0 --acl-user 'default on >hunter2 ~* +@all' --check-config",
    );
    assert!(store.exit().await.success(), "{}", store.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_are_not_saved_to_a_pipe() {
    let mut store = Server::flaredb();
    let _process =
        store.start_by("mkfifo fifo; echo user app on >fifo & store --aclfile fifo").await;
    store.connect().await.expect(&[("ACL SAVE", "-ERR cannot write the ACL file")]).await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_of_processes_shows_no_password() {
    for flags in [
        "--requirepass hunter2",
        "--requirepass=hunter2 --daemonize yes",
        "'--requirepass hunter2' --masterauth hunter2",
        "--user default on '>hunter2' '~*' +@all --logfile own.log",
        "--acl-user 'default on >hunter2 ~* +@all'",
    ] {
        let mut store = Server::flaredb();
        let process = store.start_by(&format!("store {flags}")).await;
        Resp::connect(store.port.addr()).await.expect(&LOGIN).await;
        let read = |name| std::fs::read_to_string(format!("/proc/{}/{name}", process.0)).unwrap();
        let shown = read("cmdline") + &read("environ");
        assert!(shown.contains("--pidfile") && !shown.contains("hunter2"), "{flags}: {shown}");
        assert_eq!(read("comm"), "rdb-server\n");
    }
}
