//! Token, password and certificate files: reading them, replacing them, and commands that run while they are replaced.

use super::real_stores::{TIMEOUT, endpoints, prepare};
use super::{flaredb, run};
use rdb_testkit::cluster::Cluster;
use rdb_testkit::ports::Port;
use rdb_testkit::security::{Authority, ROOT_TOKEN};
use rdb_testkit::wait::{ensure, eventually};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;
use std::process::Stdio;
use tokio::process::Command;

/// Gives a file unusual permissions, and another owner if this process may.
fn share(path: &Path) -> (u32, u32, u32) {
    if rustix::process::geteuid().is_root() {
        chown(path, Some(1234), Some(4321)).unwrap();
    }
    fs::set_permissions(path, Permissions::from_mode(0o440)).unwrap();
    access(path)
}

fn access(path: &Path) -> (u32, u32, u32) {
    let metadata = path.metadata().unwrap();
    (metadata.uid(), metadata.gid(), metadata.mode() & 0o7777)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_and_a_locked_job_survive_a_rotation_that_keeps_the_files_owner() {
    let mut cluster = prepare(1, &[]);
    let authority = Authority::create(cluster.dir().join("certs")).unwrap();
    authority.secure(cluster.node_mut(0)).unwrap();
    authority.require_token(cluster.node_mut(0));
    cluster.launch(0).unwrap();
    let command = |token: &str, line: &str| {
        let mut command = Command::from(flaredb(&endpoints(&cluster)));
        command.current_dir(authority.path("")).kill_on_drop(true);
        command.args(["--tls-ca", "ca.crt", "--timeout", "30s", "--token-file", token]);
        command.args(line.split(' '));
        command
    };
    let as_root = async |line: &str| {
        let output = command("root.token", line).output().await.unwrap();
        ensure(output.status.success(), format!("{output:?}"))
    };
    let create = async || as_root("token create app --grant write:default --save app.token").await;
    eventually(TIMEOUT, "the store serves", create).await.unwrap();
    let (token, seen) = (authority.path("app.token"), authority.path("seen"));
    assert_eq!(access(&token).2, 0o600);
    let (before, old_secret) = (share(&token), fs::read(&token).unwrap());

    let output = fs::File::create(&seen).unwrap();
    let _watch = command("app.token", "watch --from-revision 1").stdout(output).spawn().unwrap();
    let mut job = command("app.token", "lock job --ttl 6s -- cat");
    let mut job = job.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let lines = |key: &str| fs::read_to_string(&seen).unwrap().matches(key).count();
    let shows = async |key: &str, count: usize| {
        let shown = async || ensure(lines(key) >= count, fs::read_to_string(&seen).unwrap());
        eventually(TIMEOUT, "the watch shows it", shown).await.unwrap();
    };
    shows("job", 1).await;

    as_root("token rotate app --overlap 0 --save app.token").await.unwrap();
    assert_ne!(fs::read(&token).unwrap(), old_secret);
    assert_eq!(access(&token), before);
    as_root("put late 1").await.unwrap();
    shows("late", 1).await;
    // The lock is renewed with the new secret.
    shows("job", lines("job") + 1).await;
    drop(job.stdin.take());
    let job = job.wait_with_output().await.unwrap();
    assert!(job.status.success(), "{job:?}");
}

/// Runs a line of bash in the cluster's directory, and checks its exit code and a part of its output.
async fn shell(cluster: &Cluster, line: &str, code: i32, part: &str) -> Result<(), String> {
    let script = format!("flaredb() {{ \"$CLI\" \"$@\"; }}; {line}");
    let mut bash = Command::new("bash");
    bash.args(["-c", &script]).current_dir(cluster.dir());
    bash.env("CLI", rdb_e2e::process::cli()).env("FLAREDB_ENDPOINTS", endpoints(cluster));
    let output = bash.output().await.unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    ensure(output.status.code() == Some(code) && said.contains(part), format!("{line}: {said}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_and_tls_files_may_be_pipes_or_come_from_an_editor() {
    let mut cluster = prepare(1, &[]);
    let authority = Authority::create(cluster.dir().join("certs")).unwrap();
    authority.secure(cluster.node_mut(0)).unwrap();
    authority.require_token(cluster.node_mut(0));
    cluster.launch(0).unwrap();
    let put = "flaredb --tls-ca certs/ca.crt --token-file certs/root.token put k stored";
    eventually(TIMEOUT, "the store serves", async || shell(&cluster, put, 0, "").await)
        .await
        .unwrap();

    // This command creates a second client.
    let piped =
        "flaredb --tls-ca <(cat certs/ca.crt) --token-file <(cat certs/root.token) auth enable";
    shell(&cluster, piped, 0, "already enabled").await.unwrap();

    let utf16 = |text: String| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    for (bytes, code, part) in [
        (format!("\u{feff}{ROOT_TOKEN}\r\n").into_bytes(), 0, "stored"),
        (utf16(format!("\u{feff}{ROOT_TOKEN}")), 2, "save it as UTF-8"),
        (utf16(ROOT_TOKEN.to_owned()), 2, "save it as UTF-8"),
        (format!("{ROOT_TOKEN}\nmore\n").into_bytes(), 2, "only the secret"),
        (Vec::new(), 2, "it is empty"),
    ] {
        fs::write(cluster.dir().join("token"), bytes).unwrap();
        let get = "flaredb --tls-ca certs/ca.crt --token-file token get k";
        shell(&cluster, get, code, part).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_credential_is_ignored_or_taken_for_data() {
    let mut cluster = prepare(1, &["--requirepass", "hunter2"]);
    cluster.launch(0).unwrap();
    fs::write(cluster.dir().join("pw"), "\u{feff}hunter2\r\n").unwrap();
    let put = "flaredb --password-file pw put k stored";
    eventually(TIMEOUT, "the store serves", async || shell(&cluster, put, 0, "").await)
        .await
        .unwrap();
    for (line, code, part) in [
        ("cat pw | flaredb --password-file /dev/stdin put k -", 2, "cannot hold both"),
        ("flaredb --password-file /dev/stdin put k - <pw", 2, "cannot hold both"),
        ("flaredb --password-file /dev/fd/0 put k --file /dev/stdin <pw", 2, "cannot hold both"),
        ("cat pw | flaredb --password-file /dev/stdin import -", 2, "cannot hold both"),
        ("cat pw | flaredb --password-file /dev/stdin get k", 0, "stored"),
        ("FLAREDB_PASSWORD=other FLAREDB_PASSWORD_FILE=pw flaredb get k", 2, "not both"),
        ("FLAREDB_PASSWORD=other flaredb --password-file pw get k", 0, "stored"),
        ("FLAREDB_TOKEN=other FLAREDB_PASSWORD=hunter2 flaredb get k", 2, "not both"),
        ("FLAREDB_USER=app flaredb get k", 2, "needs --password-file"),
        ("FLAREDB_USER= FLAREDB_PASSWORD=hunter2 flaredb get k", 0, "stored"),
        ("FLAREDB_PASSWORD=hunter2 flaredb --user app --token t get k", 2, "needs --password-file"),
        (
            "FLAREDB_USER=app FLAREDB_PASSWORD_FILE=missing flaredb --token t get k",
            2,
            "only over TLS",
        ),
    ] {
        shell(&cluster, line, code, part).await.unwrap();
    }
}

#[test]
fn a_renewed_certificate_keeps_its_owner_mode_and_link() {
    let dir = tempfile::tempdir().unwrap();
    let cert = |args: &[&str]| {
        let ran = run("x:1", &[&["cert"], args, &["--dir", dir.path().to_str().unwrap()]].concat());
        assert_eq!(ran.code, 0, "{}", ran.err);
    };
    cert(&["init"]);
    cert(&["client", "app"]);
    let [key, deployed] = ["client-app.key", "deployed.key"].map(|name| dir.path().join(name));
    assert_eq!(access(&key).2, 0o600);
    fs::rename(&key, &deployed).unwrap();
    symlink(&deployed, &key).unwrap();
    let (before, old_key) = (share(&deployed), fs::read(&deployed).unwrap());
    cert(&["client", "app"]);
    assert_ne!(fs::read(&deployed).unwrap(), old_key);
    assert_eq!(access(&deployed), before);
}

#[tokio::test]
async fn unusable_certificates_get_a_plain_message() {
    let dir = tempfile::tempdir().unwrap();
    let script = "set -e
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -keyout ca.key -out ca.crt -subj /CN=ca
        for curve in P-256 P-521; do
          openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:$curve -nodes -keyout $curve.key -subj /CN=db |
            openssl x509 -req -CA ca.crt -CAkey ca.key -set_serial 1 -sha512 -extfile <(echo subjectAltName=IP:127.0.0.1) -out $curve.crt
        done";
    let created = Command::new("bash").args(["-c", script]).current_dir(&dir).output().await;
    assert!(created.unwrap().status.success());
    let says = async |endpoint: &str, line: &str, cause: &str| {
        let mut command = Command::from(flaredb(endpoint));
        let output = command.args(line.split(' ')).current_dir(&dir).output().await.unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        ensure(!output.status.success() && text.contains(cause) && !text.contains('{'), text)
    };
    for line in [
        "cert client app --dir .",
        "--tls-ca ca.crt --tls-cert P-521.crt --tls-key P-521.key get k",
    ] {
        says("127.0.0.1:1", line, "unsupported key: use RSA").await.unwrap();
    }
    for (curve, cause) in [
        ("P-256", "is signed with ECDSA and SHA-512"),
        ("P-521", "no cipher or key type in common"),
    ] {
        let port = Port::take().unwrap();
        let address = port.addr().to_string();
        let args =
            format!("s_server -quiet -www -accept {address} -cert {curve}.crt -key {curve}.key");
        let mut server = Command::new("openssl");
        server.args(args.split(' ')).current_dir(&dir).stderr(Stdio::null());
        let _server = server.kill_on_drop(true).spawn().unwrap();
        let explains = async || says(&address, "--tls-ca ca.crt get k", cause).await;
        eventually(TIMEOUT, "the CLI explains it", explains).await.unwrap();
    }
}
