//! Passwords, TLS, and servers that are no source. These are dry runs, which need no cluster.

use super::{Valkey, start};
use crate::cli::collections::run_all;
use crate::cli::real_stores::TIMEOUT;
use crate::cli::{flaredb, http_port, nowhere};
use rdb_testkit::ports::Port;
use rdb_testkit::security::{Authority, in_a_year};
use rdb_testkit::wait::{ensure, eventually};
use rdb_tls::Identity;

const SECRET: &str = "hunter2";
const ONE_KEY: &str = r#""records":"1""#;

/// Checks the exit code and a part of the output, and that the output lacks the password.
fn expect(args: &[&str], variable: &str, code: i32, part: &str) {
    let mut command = flaredb(&nowhere());
    command.args(["import", "--dry-run", "--timeout", "30s"]).args(args);
    let output = command.env("FLAREDB_SOURCE_PASSWORD", variable).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {text}");
    assert!(text.contains(part) && !text.contains(SECRET), "{args:?}: {text}");
}

#[test]
fn a_bad_url_is_not_repeated() {
    let (unused, http) = (nowhere(), http_port());
    for (url, code, part) in [
        (format!("redis://:{SECRET}@{unused}"), 1, "cannot connect"),
        (format!("redis://:{SECRET}@{http}"), 1, "Check the port"),
        (format!("redis://:{SECRET}@{unused}/x"), 2, "database"),
        (format!("redis://{unused}?password={SECRET}"), 2, "no options"),
        (format!("redis://user:{SECRET}"), 2, "port"),
        (format!("redis:/:{SECRET}@{unused}"), 2, "neither a file nor a URL"),
        (format!("reddis://:{SECRET}@{unused}"), 2, "not supported"),
    ] {
        expect(&[&url], "", code, part);
    }
    expect(&[&format!("redis://:{SECRET}@{unused}"), "--source-ca", "ca.crt"], "", 2, "rediss://");
    expect(&["--help"], SECRET, 0, "FLAREDB_SOURCE_PASSWORD");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_comes_from_the_url_or_the_environment() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    let url = source.url();
    let with = |login: &str| url.replace("//", &format!("//{login}@"));
    expect(&[&url], SECRET, 1, "has no password");
    let reader = format!("ACL SETUSER reader on >{SECRET}/@% ~* +@read");
    let password = format!("CONFIG SET requirepass {SECRET}");
    run_all(&mut source.redis, &["HSET k f v", &reader, &password]).await;
    expect(&[&url], "", 1, "requires a password");
    expect(&[&url], SECRET, 0, ONE_KEY);
    expect(&[&with(&format!(":{SECRET}"))], "other", 0, ONE_KEY);
    expect(&[&with(&format!(":{SECRET}3"))], "", 1, "rejected the user or the password");
    let reader = with(&format!("reader:{SECRET}/%40%25"));
    expect(&[&reader], "", 2, "needs INFO");
    expect(&[&format!("{reader}/0")], "", 0, ONE_KEY);
    expect(&[&format!("{}/0", with("reader"))], &format!("{SECRET}/@%"), 0, ONE_KEY);
    expect(&[&format!("{url}/99")], SECRET, 1, "cannot select database 99");

    // This server quotes the arguments of a command that it does not know.
    let quoting = Valkey::start(&[("--rename-command AUTH", "LOGIN")]).await.unwrap();
    expect(&[&quoting.url()], SECRET, 1, "rejected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_verifies_the_server_and_presents_a_certificate() {
    let (dir, port) = (tempfile::tempdir().unwrap(), Port::take().unwrap());
    let [ours, other] = ["ours", "other"].map(|it| Authority::create(dir.path().join(it)).unwrap());
    ours.issue("server", &Identity::Store(1), &["127.0.0.1".to_owned()], in_a_year()).unwrap();
    ours.issue("client", &Identity::Client("copier".to_owned()), &[], in_a_year()).unwrap();
    let [ca, server_cert, server_key, cert, key] =
        ["ca.crt", "server.crt", "server.key", "client.crt", "client.key"]
            .map(|name| ours.path(name).display().to_string());
    let number = port.addr().port().to_string();
    let flags = [
        ("--tls-port", &*number),
        ("--tls-ca-cert-file", &ca),
        ("--tls-cert-file", &server_cert),
        ("--tls-key-file", &server_key),
    ];
    let Some(mut source) = Valkey::start(&flags).await else { return };
    run_all(&mut source.redis, &["SET k v"]).await;
    let (url, other_ca) = (format!("rediss://{}", port.addr()), other.path("ca.crt"));
    let with_certificate = |url: &str, ca: &str, code, part| {
        let args = [url, "--source-ca", ca, "--source-cert", &cert, "--source-key", &key];
        expect(&args, "", code, part);
    };
    with_certificate(&url, &ca, 0, ONE_KEY);
    with_certificate(&url, other_ca.to_str().unwrap(), 1, "invalid peer certificate");
    with_certificate(&format!("rediss://localhost:{number}"), &ca, 1, "not valid for name");
    expect(&[&url], "", 1, "--source-ca");
    expect(&[&url, "--source-ca", &ca], "", 1, "--source-cert");
    expect(&[&url.replace("rediss", "redis")], "", 1, "use rediss://");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_copied_only_if_its_primaries_are_known() {
    let flags = [("--cluster-enabled", "yes"), ("--cluster-announce-ip", "127.0.0.1")];
    let Some(mut source) = Valkey::start(&flags).await else { return };
    run_all(&mut source.redis, &["CLUSTER ADDSLOTSRANGE 0 16383"]).await;
    let written = eventually(TIMEOUT, "the cluster is up", async || {
        let reply = source.redis.run("SET a 1").await;
        ensure(reply == "+OK", reply)
    });
    written.await.unwrap();
    run_all(&mut source.redis, &["SET b 1", "ACL SETUSER reader on >pw ~* +@read"]).await;
    let url = source.url();
    expect(&[&url], "", 0, r#""records":"2""#);
    expect(&[&url.replace("//", "//reader:pw@")], "", 1, "Redis Cluster");
    expect(&[&url, "--cluster-node"], "", 0, r#""records":"2""#);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_is_no_source() {
    let (_cluster, ports, _) = start(&[]).await;
    expect(&[&format!("redis://{}", ports[0].addr())], "", 1, "flaredb export");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sentinel_may_have_its_own_password() {
    let Some(mut source) = Valkey::start(&[]).await else { return };
    run_all(&mut source.redis, &["SET k v", &format!("CONFIG SET requirepass {SECRET}")]).await;
    let config = source.file("sentinel.conf");
    std::fs::write(
        &config,
        format!(
            "requirepass own\nsentinel monitor app {} 1\nsentinel auth-pass app {SECRET}\n",
            source.host_and_port()
        ),
    )
    .unwrap();
    let sentinel = Valkey::start_as(&[config, "--sentinel".to_owned()], &[]).await.unwrap();
    expect(&[&sentinel.url()], SECRET, 1, "FLAREDB_SENTINEL_PASSWORD");
    let mut command = flaredb(&nowhere());
    command.args(["import", "--dry-run", &sentinel.url()]);
    let output = command
        .envs([("FLAREDB_SOURCE_PASSWORD", SECRET), ("FLAREDB_SENTINEL_PASSWORD", "own")])
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(ONE_KEY), "{output:?}");
}
