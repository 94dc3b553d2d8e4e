//! Uses a mock S3 service that breaks connections, hangs, and requires checksums as Object Lock does.

use crate::cli::real_stores::{TIMEOUT, endpoints, json, prepare, start};
use rdb_e2e::process::cli;
use rdb_testkit::wait::{ensure, eventually};
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Output, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::io::AsyncBufReadExt;
use tokio::process::Command;

const URL: &str = "s3://backups/daily";
const BACKUP: &[u8] = include_bytes!("../../../../../rdb-cli/tests/fixtures/format-1.backup");

#[derive(Clone, Copy, Debug, PartialEq)]
enum Request {
    Head,
    Get,
    Create,
    Part,
    Complete,
    Abort,
}

/// A bucket with one object, of at most one part.
#[derive(Default)]
struct Bucket {
    path: String,
    object: Vec<u8>,
    part: Vec<u8>,
    requests: Vec<Request>,
    /// These requests get no response.
    hangs: Vec<Request>,
    /// Each download breaks after this many bytes.
    breaks_after: Option<usize>,
    /// Each download finds another version of the object.
    is_rewritten: bool,
}

struct S3 {
    address: String,
    bucket: Arc<Mutex<Bucket>>,
}

impl S3 {
    fn start(bucket: Bucket) -> S3 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let bucket = Arc::new(Mutex::new(bucket));
        let shared = bucket.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let bucket = shared.clone();
                std::thread::spawn(move || serve(&stream, &bucket));
            }
        });
        S3 { address, bucket }
    }

    fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().unwrap()
    }

    /// Runs a program with this service as its endpoint, on a machine without CA certificates.
    fn command(&self, program: &str, stores: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env_clear()
            .env("AWS_ENDPOINT_URL", format!("http://{}", self.address))
            .env("AWS_ACCESS_KEY_ID", "test")
            .env("AWS_SECRET_ACCESS_KEY", "test")
            .env("SSL_CERT_FILE", "/dev/null")
            .env("FLAREDB_ENDPOINTS", stores)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    fn verify(&self) -> Command {
        let mut command = self.command(cli().to_str().unwrap(), &self.address);
        command.args(["backup", "verify", URL]);
        command
    }

    async fn wait_for(&self, request: Request) {
        let arrived = async || ensure(self.bucket().requests.contains(&request), "not yet");
        eventually(TIMEOUT, "the request arrives", arrived).await.unwrap();
    }
}

/// Serves one request.
fn serve(mut stream: &TcpStream, bucket: &Mutex<Bucket>) -> io::Result<()> {
    let mut input = BufReader::new(stream);
    let head = input.by_ref().lines().map_while(Result::ok);
    let head: Vec<String> = head.take_while(|line| !line.is_empty()).collect();
    let headers: BTreeMap<_, _> = head.iter().filter_map(|it| it.split_once(": ")).collect();
    let mut body = vec![0; headers.get("content-length").map_or(0, |it| it.parse().unwrap())];
    input.read_exact(&mut body)?;
    let line: Vec<&str> = head[0].split([' ', '?']).collect();
    let request = match line[0] {
        "HEAD" => Request::Head,
        "GET" => Request::Get,
        "PUT" => Request::Part,
        "DELETE" => Request::Abort,
        _ if line[2].starts_with("uploadId") => Request::Complete,
        _ => Request::Create,
    };
    let mut bucket = bucket.lock().unwrap();
    bucket.requests.push(request);
    if bucket.hangs.contains(&request) {
        drop(bucket);
        return input.read_to_end(&mut body).map(drop);
    }
    let version = if bucket.is_rewritten { bucket.requests.len() } else { 0 };
    let (mut status, mut extra) = (200, String::new());
    let reply: Vec<u8> = match request {
        Request::Head => {
            status = if bucket.object.is_empty() { 404 } else { 200 };
            Vec::new()
        }
        Request::Get => {
            let range = headers.get("range").and_then(|it| it.split(['=', '-']).nth(1));
            let (start, size) = (range.map_or(0, |it| it.parse().unwrap()), bucket.object.len());
            if range.is_some() {
                status = 206;
                extra = format!("content-range: bytes {start}-{}/{size}\r\n", size - 1);
            }
            bucket.object[start..].into()
        }
        Request::Create => b"<Result><UploadId>1</UploadId></Result>".into(),
        Request::Part if !headers.contains_key("x-amz-checksum-sha256") => {
            status = 400;
            b"a checksum is required with Object Lock".into()
        }
        Request::Part => {
            bucket.part = body;
            Vec::new()
        }
        Request::Complete => {
            (bucket.path, bucket.object) = (line[1].to_owned(), bucket.part.clone());
            b"<Result><ETag>0</ETag></Result>".into()
        }
        Request::Abort => Vec::new(),
    };
    let length = reply.len();
    write!(
        stream,
        "HTTP/1.1 {status} \r\nconnection: close\r\netag: \"{version}\"\r\ncontent-length: {length}\r\n{extra}\r\n"
    )?;
    stream.write_all(&reply[..bucket.breaks_after.unwrap_or(length).min(length)])
}

fn stderr(output: &Output) -> &str {
    std::str::from_utf8(&output.stderr).unwrap()
}

/// The library gives up on a request after three minutes or ten breaks. Only the second is quick to reach.
#[tokio::test]
async fn a_download_outlasts_the_retries_of_one_request_unless_the_object_changes() {
    let s3 = S3::start(Bucket {
        object: BACKUP.into(),
        breaks_after: Some(BACKUP.len() / 12),
        ..Bucket::default()
    });
    let verified = s3.verify().output().await.unwrap();
    assert!(verified.status.success(), "{}", stderr(&verified));
    assert!(s3.bucket().requests.len() >= 12);

    s3.bucket().is_rewritten = true;
    let mixed = s3.verify().output().await.unwrap();
    assert!(stderr(&mixed).contains("replaced during the download"), "{mixed:?}");
}

#[tokio::test]
async fn unusable_settings_get_a_plain_error() {
    let s3 = S3::start(Bucket::default());
    for (endpoint, error) in [
        (s3.address.clone(), "AWS_ENDPOINT_URL is not a URL"),
        (format!("ftp://{}", s3.address), "AWS_ENDPOINT_URL is not a URL"),
        (format!("https://{}", s3.address), "install the package ca-certificates"),
    ] {
        let ran = s3.verify().env("AWS_ENDPOINT_URL", endpoint).output().await.unwrap();
        assert_eq!(ran.status.code(), Some(1), "{ran:?}");
        assert!(stderr(&ran).contains(error), "{ran:?}");
    }
    assert_eq!(s3.bucket().requests, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signal_aborts_an_upload_at_any_stage() {
    let cluster = start(1, &[]).await;
    let at = endpoints(&cluster);
    json(&at, &["put", "k", "v"]);
    for (command, signal, hangs, error) in [
        (&["backup", "create"][..], "-TERM", vec![Request::Part], "is unchanged"),
        (&["export"], "-HUP", vec![Request::Part], "is unchanged"),
        (
            &["backup", "create"],
            "-INT",
            vec![Request::Complete, Request::Abort],
            "either unchanged or complete",
        ),
    ] {
        let stage = hangs[0];
        let s3 = S3::start(Bucket { hangs, ..Bucket::default() });
        // A test runner under `nohup` would pass on its ignored SIGHUP.
        let mut upload = s3.command("/usr/bin/env", &at);
        let upload = upload
            .args(["--default-signal", cli().to_str().unwrap()])
            .args(command)
            .arg(URL)
            .spawn()
            .unwrap();
        s3.wait_for(stage).await;
        let kill = Command::new("kill").args([signal, &upload.id().unwrap().to_string()]).status();
        assert!(kill.await.unwrap().success());
        s3.wait_for(Request::Abort).await;
        let ended =
            tokio::time::timeout(TIMEOUT, upload.wait_with_output()).await.unwrap().unwrap();
        assert_eq!(ended.status.code(), Some(1), "{ended:?}");
        assert!(stderr(&ended).contains(error), "{ended:?}");
        assert_eq!(s3.bucket().object, b"");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_timer_backs_up_at_boot_to_a_prefix_with_a_trailing_slash() {
    let unit = include_str!("../../../../../deploy/systemd/flaredb-backup.service");
    let script = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/bin/sh -c '"));
    let script =
        script.unwrap().trim_end_matches('\'').replace("/usr/bin/flaredb", cli().to_str().unwrap());
    let script = script.replace("$$", "$").replace("%%", "%");
    let (s3, mut cluster) = (S3::start(Bucket::default()), prepare(2, &[]));
    cluster.start_all().await.unwrap();
    cluster.kill_all(&[0, 1]);

    let mut backup = s3.command("/bin/sh", &cluster.addr(0).to_string());
    let backup = backup.args(["-c", &script]).env("BACKUP_TO", "s3://backups/flaredb/");
    let mut backup = backup.spawn().unwrap();
    let mut notes = tokio::io::BufReader::new(backup.stderr.take().unwrap()).lines();
    let note = notes.next_line().await.unwrap().unwrap();
    assert!(note.contains("waiting for the cluster"), "{note}");
    // The local store comes up first, without a quorum.
    cluster.launch(0).unwrap();
    let alone = async || {
        let ran = crate::cli::run(&cluster.addr(0).to_string(), &["backup", "create", "/dev/null"]);
        ensure(ran.err.contains("NO_QUORUM"), ran.err)
    };
    eventually(TIMEOUT, "it has no quorum", alone).await.unwrap();
    cluster.launch(1).unwrap();
    let ended = tokio::time::timeout(TIMEOUT, backup.wait()).await.unwrap();
    assert!(ended.unwrap().success(), "{:?}", notes.next_line().await);
    let path = s3.bucket().path.clone();
    assert!(path.starts_with("/backups/flaredb/flaredb-"), "{path}");
    assert!(s3.verify().output().await.unwrap().status.success());
}
