//! Backs up to SeaweedFS, and in [`faults`] to a mock.
//!
//! Every command gets a loopback endpoint and static keys, so the S3 client contacts nothing else.

mod archive;
mod bad_service;
mod faults;

use super::real_stores::{client, endpoints, put_all, records, start};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rdb_e2e::tool::find_tool;
use rdb_testkit::http;
use rdb_testkit::ports::Port;
use rdb_testkit::wait::{ensure, eventually};
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};

const SECRET: &str = "test-secret";

struct Seaweed {
    /// The HTTP and gRPC ports of the master, the volume server, the filer and the S3 gateway.
    ports: [Port; 8],
    _process: Child,
}

impl Seaweed {
    async fn start(weed: &Path, dir: &Path) -> Seaweed {
        let identities = serde_json::json!({ "identities": [{
            "name": "test",
            "credentials": [{ "accessKey": "test", "secretKey": SECRET }],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        std::fs::write(dir.join("s3.json"), identities.to_string()).unwrap();
        let ports = [(); 8].map(|()| Port::take().unwrap());
        let names = ["master", "volume", "filer", "s3"];
        let flags =
            names.iter().flat_map(|name| [format!("-{name}.port"), format!("-{name}.port.grpc")]);
        let process = Command::new(weed)
            .args([
                "server",
                "-dir=.",
                "-ip=127.0.0.1",
                "-ip.bind=127.0.0.1",
                "-master.telemetry=false",
            ])
            .args([
                "-s3",
                "-s3.config=s3.json",
                "-s3.port.iceberg=0",
                "-master.volumeSizeLimitMB=64",
                "-volume.max=30",
            ])
            .args([
                "-filer.localSocket=filer.sock",
                "-s3.localSocket=s3.sock",
                "-volume.minFreeSpace=0",
            ])
            .args(flags.zip(&ports).map(|(flag, port)| format!("{flag}={}", port.addr().port())))
            .current_dir(dir)
            .env_clear()
            .env("TMPDIR", dir)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn();
        let ready = async || {
            // A directory under /buckets is a bucket.
            let stored =
                http::send(ports[4].addr(), "PUT", "/buckets/backups/probe", &[], b"x").await?;
            http::get(ports[6].addr(), "/status").await?;
            ensure(stored.status < 300, stored.body)
        };
        eventually(Duration::from_secs(120), "SeaweedFS is ready", ready).await.unwrap();
        Seaweed { ports, _process: process.unwrap() }
    }

    async fn flaredb(&self, stores: &str, secret: &str, args: &[&str]) -> Output {
        let mut command = Command::new(rdb_e2e::process::cli());
        command
            .env_clear()
            .env("AWS_ENDPOINT_URL", format!("http://{}", self.ports[6].addr()))
            .env("AWS_ACCESS_KEY_ID", "test")
            .env("AWS_SECRET_ACCESS_KEY", secret)
            .args(["--endpoints", stores, "--timeout", "30s"]);
        command.args(args).output().await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_goes_to_s3_and_back() {
    let Some(weed) = find_tool("weed") else { return };
    let dir = tempfile::tempdir().unwrap();
    let (s3, cluster) = tokio::join!(Seaweed::start(&weed, dir.path()), start(1, &[]));
    let (client, at) = (client(&cluster), endpoints(&cluster));
    // Incompressible, and enough for two parts.
    let mut rng = StdRng::seed_from_u64(1);
    let random = |number: u8| {
        let mut value = vec![0; 1 << 20];
        rng.fill_bytes(&mut value);
        (vec![number], value)
    };
    put_all(&client, "default", (0..18).map(random)).await;

    let url = "s3://backups/daily/flaredb.backup";
    for (secret, args, error) in [
        (SECRET, &["create", url][..], ""),
        // Neither failure replaces the good backup.
        (SECRET, &["create", url, "-n", "missing", "--yes"], "no namespace"),
        ("wrong", &["create", url, "--yes"], "SignatureDoesNotMatch"),
        (SECRET, &["verify", "s3://backups/absent"], "cannot read s3://backups/absent"),
        (SECRET, &["restore", url, "-n", "default", "--as", "copy"], ""),
    ] {
        let ran = s3.flaredb(&at, secret, &[&["backup"], args].concat()).await;
        let stderr = String::from_utf8_lossy(&ran.stderr);
        assert_eq!(ran.status.success(), error.is_empty(), "{args:?}: {stderr}");
        assert!(stderr.contains(error), "{args:?}: {stderr}");
    }
    assert!(records(&client, "copy").await == records(&client, "default").await);

    put_all(&client, "small", [("k".into(), "v".into())]).await;
    for (flags, code, saved) in [(&[][..], 2, "default"), (&["--yes"], 0, "small")] {
        let ran = s3
            .flaredb(&at, SECRET, &[&["backup", "create", url, "-n", "small"], flags].concat())
            .await;
        assert_eq!(ran.status.code(), Some(code), "{ran:?}");
        let ran = s3.flaredb(&at, SECRET, &["backup", "verify", url]).await;
        assert!(String::from_utf8_lossy(&ran.stdout).contains(saved), "{ran:?}");
    }

    let url = "s3://backups/small.csv.gz";
    for args in [["export", url, "-n", "small"], ["import", url, "-n", "imported"]] {
        assert!(s3.flaredb(&at, SECRET, &args).await.status.success(), "{args:?}");
    }
    assert_eq!(records(&client, "imported").await, records(&client, "small").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_object_that_cannot_be_examined_is_not_replaced() {
    use axum::http::{Method, StatusCode};
    let answer = async |method| {
        if method == Method::HEAD { StatusCode::BAD_REQUEST } else { StatusCode::OK }
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let answer = move |method: Method| async move {
        let upload =
            "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>";
        (answer(method).await, [("etag", "1")], upload)
    };
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(answer)).into_future());
    let cluster = start(1, &[]).await;
    let mut command = Command::new(rdb_e2e::process::cli());
    command.env_clear().env("AWS_ENDPOINT_URL", endpoint);
    command.envs([("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", SECRET)]);
    command.args(["--endpoints", &endpoints(&cluster), "backup", "create", "s3://backups/b"]);
    let stderr = String::from_utf8(command.output().await.unwrap().stderr).unwrap();
    assert!(stderr.contains("cannot write s3://backups/b"), "{stderr}");
}
