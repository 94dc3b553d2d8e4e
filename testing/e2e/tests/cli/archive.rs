//! `flaredb backup follow`, `list` and `restore --at`, with a directory. [`super::s3`] has the same under faults.

use super::Ran;
use super::real_stores::{TIMEOUT, client, endpoints, prepare, put_all, records, start};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rdb_e2e::resp::{Resp, add_ports};
use rdb_e2e::tool::Tool;
use rdb_status::text::utc;
use rdb_testkit::cluster::{Cluster, DATA, META};
use rdb_testkit::mesh::Mesh;
use rdb_testkit::wait::{ensure, eventually};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

/// Runs commands in the directory of a cluster. `ARCHIVE` in a command stands for the archive.
pub(super) struct Shell {
    endpoints: String,
    dir: PathBuf,
    pub(super) archive: &'static str,
    pub(super) env: Vec<(&'static str, String)>,
}

impl Shell {
    pub(super) fn of(cluster: &Cluster) -> Shell {
        let (endpoints, dir) = (endpoints(cluster), cluster.dir().to_owned());
        Shell { endpoints, dir, archive: "archive", env: Vec::new() }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(rdb_e2e::process::cli());
        command.env_clear().envs(self.env.clone()).env("TMPDIR", &self.dir).current_dir(&self.dir);
        command.args(["--endpoints", &self.endpoints, "--timeout", "30s"]).kill_on_drop(true);
        command.args(line.replace("ARCHIVE", self.archive).split(' '));
        command
    }

    pub(super) async fn run(&self, line: &str) -> Ran {
        let output = self.command(line).output().await.unwrap();
        let err = String::from_utf8(output.stderr).unwrap();
        Ran { code: output.status.code().unwrap(), out: output.stdout, err }
    }

    /// Checks the exit code and a part of the output, and returns all of that.
    pub(super) async fn expect(&self, line: &str, code: i32, part: &str) -> String {
        let ran = self.run(line).await;
        let said = format!("{}{}", ran.out(), ran.err);
        assert!(ran.code == code && said.contains(part), "{line}: {}: {said}", ran.code);
        said
    }

    pub(super) fn follow(&self, flags: &str) -> Child {
        let mut command =
            self.command(format!("backup follow ARCHIVE --every 100ms {flags}").trim());
        command.stdin(Stdio::null()).spawn().unwrap()
    }

    /// The lines of `backup list` of this kind.
    pub(super) async fn listed(&self, kind: &str) -> Vec<Value> {
        let lines = self.run("backup list ARCHIVE").await;
        let lines = lines.out().lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines.filter(|line| line["kind"] == kind).collect()
    }

    async fn latest(&self, kind: &str) -> Option<String> {
        Some(self.listed(kind).await.pop()?["to"].as_str()?.to_owned())
    }

    /// Waits for a point that has every earlier write, and returns its time.
    pub(super) async fn settle(&self) -> String {
        self.run("ns create ticks").await;
        self.settle_as("restorable").await
    }

    async fn settle_as(&self, kind: &str) -> String {
        let mut time = None;
        // The first new point may have begun earlier.
        for _ in 0..2 {
            let before = Some(utc(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64));
            let is_newer = async || {
                self.run("put tick 1 -n ticks").await;
                time = self.latest(kind).await;
                ensure(time > before, format!("{time:?}"))
            };
            eventually(TIMEOUT, "a point is stored", is_newer).await.unwrap();
        }
        time.unwrap()
    }

    /// The points' files in the order of their times.
    fn files(&self) -> Vec<PathBuf> {
        let entries = |path: PathBuf| {
            std::fs::read_dir(path).into_iter().flatten().flatten().map(|it| it.path())
        };
        let all = entries(self.dir.join(self.archive)).flat_map(entries);
        let mut files =
            Vec::from_iter(all.filter(|it| it.extension().is_some_and(|it| it == "point")));
        files.sort();
        files
    }

    async fn export(&self, namespace: &str) -> Vec<Value> {
        let lines = self.expect(&format!("export -n {namespace} out.jsonl --yes"), 0, "").await;
        let text = std::fs::read_to_string(self.dir.join("out.jsonl")).expect(&lines);
        let without_version = |line| {
            let mut record: Value = serde_json::from_str(line).unwrap();
            record.as_object_mut().unwrap().remove("version");
            record
        };
        text.lines().map(without_version).collect()
    }
}

fn time_of(file: &std::path::Path) -> String {
    let (day, name) = (file.parent().unwrap().file_name().unwrap(), file.file_name().unwrap());
    format!("{}T{}", day.display(), name.to_str().unwrap()[..13].replace('-', ":"))
}

fn numbered(count: u32) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    (0..count).map(|number| (format!("k{number}").into(), number.to_string().into()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_type_is_restored_as_it_was_through_splits_switches_and_deletions() {
    let mut cluster = prepare(3, &[]);
    let ports = add_ports(&mut cluster);
    cluster.start_all().await.unwrap();
    let (shell, mut redis) = (Shell::of(&cluster), Resp::connect(ports[0].addr()).await);
    let _follower = shell.follow("--aligned");
    shell.settle().await;
    shell.expect("ns create shop --atomics local", 0, "").await;
    redis.expect(&[("SELECT shop", "+OK")]).await;
    let mut moments = Vec::new();
    for (step, commands) in [
        (
            "",
            "SET a 1 EX 9000,HSET h f 1 g 2,HEXPIRE h 9000 FIELDS 1 g,RPUSH l a b c,ZADD z 1 a,XADD x 1-1 f v",
        ),
        ("cluster enable-placement --yes", "LTRIM l 1 1,HDEL h f,PFADD p a,SADD s a b"),
        ("ns update shop --sharded --yes", "DEL large,SET zz 1"),
        ("ns split shop m", "DEL a,ZADD z 2 b"),
        ("ns set-mode shop eventual", "INCR n,HSET h e 1,SREM s a,DEL zz"),
        ("ns set-mode shop strong", "INCR n,RPUSH l d"),
    ] {
        if !step.is_empty() {
            shell.expect(step, 0, "").await;
        }
        // Its rows are deferred, and a later DEL sweeps them.
        let members = if moments.len() < 2 { 20_000 * moments.len() } else { 0 };
        redis.run_with("SADD large first", 0..members, |number| format!("{number:060}")).await;
        for command in commands.split(',') {
            let reply = redis.run(command).await;
            assert!(!reply.starts_with('-'), "{command}: {reply}");
        }
        shell.expect("verify shop", 0, "").await;
        moments.push((shell.settle().await, shell.export("shop").await));
    }
    shell.expect("ns delete shop --yes", 0, "").await;
    let gone = shell.settle().await;

    let drop = shell.listed("drop").await.pop().unwrap();
    assert_eq!((&drop["namespace"], &drop["deleted"]), (&"shop".into(), &true.into()), "{drop}");
    shell.expect(&format!("backup restore ARCHIVE --at {gone} -n shop"), 2, "no namespace").await;
    for (number, (time, expected)) in moments.iter().enumerate() {
        let restore = format!("backup restore ARCHIVE --at {time} -n shop --as copy{number}");
        shell.expect(&restore, 0, &format!("using the point of {time}")).await;
        assert!(shell.export(&format!("copy{number}")).await == *expected, "at step {number}");
    }
    shell.expect("ns describe copy4", 0, "eventual").await;
    let before = drop["from"].as_str().unwrap();
    shell.expect(&format!("backup restore ARCHIVE --at {before} -n shop --prefix h"), 0, "").await;
    assert_eq!(
        Vec::from_iter(shell.export("shop").await.iter().map(|it| it["key"].clone())),
        ["h"]
    );
    shell.expect("backup verify ARCHIVE --at latest --aligned", 0, "using the point").await;
    let is_scratch =
        |it: std::fs::DirEntry| it.file_name().to_string_lossy().starts_with("flaredb-restore");
    assert!(!std::fs::read_dir(cluster.dir()).unwrap().flatten().any(is_scratch));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_or_damaged_file_is_named_before_anything_is_written() {
    let cluster = start(1, &[]).await;
    let (shell, client) = (Shell::of(&cluster), client(&cluster));
    shell.expect("backup list ARCHIVE", 1, "has no points").await;
    let mut follower = shell.follow("");
    shell.settle().await;
    put_all(&client, "default", numbered(100)).await;
    shell.settle().await;
    let is_reported = async || {
        let status = shell.run("status").await;
        ensure(status.out().contains("/archive is "), status.out())
    };
    eventually(TIMEOUT, "the lag is reported", is_reported).await.unwrap();
    follower.kill().await.unwrap();
    shell.expect("backup forget ARCHIVE/", 0, "no longer reported").await;
    let files = shell.files();
    let [.., earlier, lost, _] = &files[..] else { panic!("{files:?}") };
    let (name, bytes) = (lost.file_name().unwrap().to_str().unwrap(), std::fs::read(lost).unwrap());
    let nearest = format!("nearest time that works is {}", time_of(earlier));

    std::fs::write(lost, &bytes[..bytes.len() - 1]).unwrap();
    for command in ["restore", "verify"] {
        let said = shell.expect(&format!("backup {command} ARCHIVE --at latest"), 1, name).await;
        assert!(said.contains(&nearest), "{said}");
    }
    std::fs::remove_file(lost).unwrap();
    for at in ["latest".to_owned(), time_of(lost)] {
        let restore = format!("backup restore ARCHIVE --at {at} -n default --as copy");
        let said = shell.expect(&restore, 1, &format!("{name}, which is missing")).await;
        assert!(said.contains(&nearest), "{said}");
    }
    assert_eq!(shell.listed("broken").await.len(), 1);
    shell.expect("backup verify ARCHIVE --at 2027-01-05T10:31:07", 2, "no time zone").await;
    shell.expect("backup verify ARCHIVE --at 2001-01-01T00:00:00Z", 1, &time_of(&files[0])).await;
    shell.expect("backup restore ARCHIVE", 1, "give --at").await;
    shell.expect("ns describe copy", 3, "").await;

    // The next follower continues from the last point that works.
    let mut follower = shell.follow("");
    shell.settle().await;
    let restore = "backup restore ARCHIVE --at latest -n default --as copy";
    shell.expect(restore, 0, "").await;
    assert_eq!(records(&client, "copy").await, records(&client, "default").await);
    let full_points =
        || shell.files().iter().filter(|it| it.to_string_lossy().contains("_full_")).count();
    assert_eq!(full_points(), 1);
    std::fs::write(&files[0], "").unwrap();
    let has_new_chain = async || ensure(full_points() == 2, "not yet");
    eventually(TIMEOUT, "a damaged full point is replaced", has_new_chain).await.unwrap();
    shell.expect("backup verify ARCHIVE --at latest", 0, "").await;

    // No follower continues a chain with a file that was truncated while none ran.
    shell.settle().await;
    follower.kill().await.unwrap();
    let middle = shell.files().into_iter().nth_back(1).unwrap();
    let bytes = std::fs::read(&middle).unwrap();
    std::fs::write(middle, &bytes[..bytes.len() - 1]).unwrap();
    let _follower = shell.follow("");
    shell.settle().await;
    shell.expect("backup verify ARCHIVE --at latest", 0, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_followers_an_unwritable_target_and_another_cluster_damage_nothing() {
    let (cluster, other) = tokio::join!(start(1, &[]), start(1, &[]));
    let (shell, client) = (Shell::of(&cluster), client(&cluster));
    let mut followers = [shell.follow("--keep 3s"), shell.follow("--keep 3s")];
    shell.settle().await;
    let first = shell.files().remove(0);
    let foreign = [first.with_extension("point.bak"), first.with_file_name("notes")];
    foreign.iter().for_each(|path| std::fs::write(path, "mine").unwrap());

    let stranger = Shell { endpoints: endpoints(&other), ..Shell::of(&cluster) };
    stranger.expect("backup follow ARCHIVE", 1, "another cluster").await;
    shell.expect("backup follow ARCHIVE -n default", 1, "another -n").await;
    let mistyped = "backup follow ARCHIVE --cluster-id 00000000-0000-4000-8000-000000000001";
    let said = shell.run(mistyped).await.err;
    assert!(said.contains("pinned to cluster") && !said.contains("recovered"), "{said}");

    // A file in the place of the directory makes every write fail. A follower may create the directory first.
    let (archive, aside) = (cluster.dir().join("archive"), cluster.dir().join("aside"));
    std::fs::rename(&archive, &aside).unwrap();
    while std::fs::write(&archive, "").is_err() {
        drop(std::fs::remove_dir_all(&archive));
    }
    put_all(&client, "default", numbered(500)).await;
    std::fs::remove_file(&archive).unwrap();
    while std::fs::rename(&aside, &archive).is_err() {
        drop(std::fs::remove_dir_all(&archive));
    }

    let is_pruned = async || ensure(!first.exists(), "the first point is still there");
    eventually(TIMEOUT, "the archive is pruned", is_pruned).await.unwrap();
    shell.settle().await;
    for follower in &mut followers {
        let pid = follower.id().unwrap().to_string();
        assert!(Command::new("kill").arg(pid).status().await.unwrap().success());
        assert!(follower.wait().await.unwrap().success());
    }
    assert!(foreign.iter().all(|path| path.exists()));
    let time = shell.latest("restorable").await.unwrap();
    shell.expect(&format!("backup restore ARCHIVE --at {time} -n default --as copy"), 0, "").await;
    assert_eq!(records(&client, "copy").await.len(), 500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_archive_is_continued_and_listed_without_its_secret_key() {
    let Some(keygen) = Tool::find("age-keygen") else { return };
    let cluster = start(1, &[]).await;
    let (shell, client) = (Shell::of(&cluster), client(&cluster));
    let key = cluster.dir().join("key").display().to_string();
    keygen.run(&["-o", &key], b"").await;
    let flag = format!("--encrypt-to {}", keygen.run(&["-y", &key], b"").await.trim());
    for round in 0..2 {
        let mut follower = shell.follow(&flag);
        shell.settle().await;
        shell.expect(&format!("put confidential{round} confidential"), 0, "").await;
        shell.settle().await;
        follower.kill().await.unwrap();
    }
    let files = shell.files();
    // The second follower cannot check the files of the first.
    assert_eq!(files.iter().filter(|it| it.to_string_lossy().contains("_full_")).count(), 2);
    for file in files {
        let text = String::from_utf8_lossy(&std::fs::read(file).unwrap()).into_owned();
        assert!(text.contains("age-encryption.org") && !text.contains("confidential"));
    }
    let restore = "backup restore ARCHIVE --at latest -n default --as copy";
    shell.expect("backup follow ARCHIVE", 2, "is encrypted").await;
    shell.expect(restore, 1, "--identity").await;
    shell.expect(&format!("{restore} --identity key"), 0, "").await;
    assert_eq!(records(&client, "copy").await.len(), 2);

    std::fs::write(shell.files().pop().unwrap(), "x").unwrap();
    shell.expect("backup follow ARCHIVE", 2, "is encrypted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_file_of_another_follower_does_not_stop_the_pruning() {
    let cluster = start(1, &[]).await;
    let (shell, other) = (Shell::of(&cluster), Shell { archive: "other", ..Shell::of(&cluster) });
    let _followers = [shell.follow("--keep 1s"), other.follow("")];
    shell.settle().await;
    other.settle().await;
    let foreign = other.files().pop().unwrap();
    let name = foreign.strip_prefix(cluster.dir().join("other")).unwrap();
    let corrupt = cluster.dir().join("archive").join(name);
    std::fs::create_dir_all(corrupt.parent().unwrap()).unwrap();
    std::fs::write(corrupt, "x").unwrap();
    shell.settle().await;
    let newest = shell.files().pop().unwrap();
    eventually(TIMEOUT, "the archive is pruned", async || ensure(!newest.exists(), "not yet"))
        .await
        .unwrap();
}

#[test]
fn the_deployed_followers_shorten_the_keep_only_for_a_true_setting() {
    let unit = include_str!("../../../../deploy/systemd/flaredb-archive.service");
    let unit = unit.lines().find_map(|it| it.strip_prefix("ExecStart=/bin/sh -c '")).unwrap();
    let unit = unit.trim_end_matches('\'').replace("/usr/bin/", "").replace("$$", "$");
    for script in [&unit, include_str!("../../../../deploy/helm/flaredb/files/archive.sh")] {
        let has_yes = |value| {
            let mut shell = std::process::Command::new("sh");
            shell.args(["-c", &script.replace("exec flaredb", "echo")]).env("ARCHIVE_YES", value);
            shell.envs(["ARCHIVE_TO", "ARCHIVE_EVERY", "ARCHIVE_KEEP"].map(|it| (it, "x")));
            String::from_utf8(shell.output().unwrap().stdout).unwrap().contains("--yes")
        };
        let values = ["1", "true", "", "0", "false", "no"];
        assert_eq!(values.map(has_yes), [true, true, false, false, false, false]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shorter_keep_needs_consent() {
    let cluster = start(1, &[]).await;
    let shell = Shell::of(&cluster);
    let mut follower = shell.follow("");
    shell.settle().await;
    follower.kill().await.unwrap();
    let first = shell.files().remove(0);
    let mut follower = shell.follow("--keep 200ms");
    for _ in 0..5 {
        shell.settle().await;
    }
    follower.kill().await.unwrap();
    assert!(first.exists());
    let mut shorter = shell.follow("--keep 200ms --yes");
    eventually(TIMEOUT, "the archive is pruned", async || ensure(!first.exists(), "not yet"))
        .await
        .unwrap();

    let mut longer = shell.follow("");
    for _ in 0..5 {
        shell.settle().await;
    }
    let kept = shell.files();
    for _ in 0..5 {
        shell.settle().await;
    }
    longer.kill().await.unwrap();
    // The other follower now writes its full points by the longer retention too.
    let full_points =
        || shell.files().iter().filter(|it| it.to_string_lossy().contains("_full_")).count();
    eventually(TIMEOUT, "points are no longer full", async || {
        let before = full_points();
        for _ in 0..5 {
            shell.settle().await;
        }
        ensure(full_points() == before, "another full point")
    })
    .await
    .unwrap();
    shorter.kill().await.unwrap();
    shorter = shell.follow("--keep 200ms");
    for _ in 0..5 {
        shell.settle().await;
    }
    assert!(kept.iter().all(|it| it.exists()));
    shorter.kill().await.unwrap();
    shell.files().iter().for_each(|it| std::fs::write(it, "x").unwrap());
    shell.expect("backup follow ARCHIVE", 1, "cannot read the retention").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_without_a_reachable_replica_keeps_its_last_state() {
    let mut cluster = start(3, &[]).await;
    let shell = Shell::of(&cluster);
    shell.expect("cluster enable-placement --yes", 0, "").await;
    shell.expect("ns create lone --replicas 1", 0, "").await;
    put_all(&client(&cluster), "lone", numbered(10)).await;
    let holder = eventually(TIMEOUT, "it has one replica", async || {
        let listed: Value =
            serde_json::from_slice(&shell.run("region list -n lone -o json").await.out).unwrap();
        ensure(
            listed[0]["state"] == "ok" && listed[0]["stores"].as_array().unwrap().len() == 1,
            &listed,
        )?;
        Ok(listed[0]["stores"][0].as_u64().unwrap() as usize - 1)
    });
    let (holder, _follower) = (holder.await.unwrap(), shell.follow(""));
    shell.settle().await;
    cluster.kill(holder);
    let time = shell.settle_as("partial").await;
    shell.expect(&format!("backup verify ARCHIVE --at {time} -n ticks"), 0, "").await;
    let verify = format!("backup verify ARCHIVE --at {time} -n lone");
    shell.expect(&verify, 1, "could not be read then").await;
    shell.expect(&format!("{verify} --accept-missing -o jsonl"), 0, r#""records":"10""#).await;
    cluster.restart(holder).await.unwrap();
    let time = shell.settle().await;
    shell
        .expect(
            &format!("backup verify ARCHIVE --at {time} -n lone -o jsonl"),
            0,
            r#""records":"10""#,
        )
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_restarts_at_a_store_that_is_cut_off_does_not_go_back_in_time() {
    let mut cluster = prepare(3, &[]);
    let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await.unwrap();
    cluster.start_all().await.unwrap();
    let majority = Shell { endpoints: cluster.endpoints()[1..].join(","), ..Shell::of(&cluster) };
    mesh.isolate(0);
    cluster.leader_among(META, &[1, 2]).await.unwrap();
    let mut follower = majority.follow("");
    let is_written = async || ensure(majority.run("put k v -n fresh").await.code == 0, "not yet");
    eventually(TIMEOUT, "the majority has leaders", is_written).await.unwrap();
    majority.settle().await;
    follower.kill().await.unwrap();

    let _follower = Shell::of(&cluster).follow("");
    majority.settle().await;
    assert_eq!(majority.listed("drop").await, [Value::Null; 0]);
    assert_eq!(majority.listed("partial").await, [Value::Null; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_archive_leaves_a_source_that_lacks_the_writes_of_a_reachable_replica() {
    let mut cluster = prepare(3, &["--namespace-mode", "cart=eventual"]);
    let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await.unwrap();
    cluster.start_all().await.unwrap();
    for region in [META, DATA] {
        cluster.move_leader(region, 0).await.unwrap();
    }
    let shell = Shell::of(&cluster);
    let follower = shell.follow("-n cart");
    let lag_is = |range| await_lag(&cluster, range);
    lag_is(0..3000).await;
    // Store 1 is the source, and store 3 coordinates.
    drop(follower);
    let _follower =
        Shell { endpoints: cluster.addr(2).to_string(), ..Shell::of(&cluster) }.follow("-n cart");
    cluster.move_leader(META, 2).await.unwrap();
    mesh.partition(0, 1);
    client(&cluster).on_endpoint(1).put("cart", "other", "v", Default::default()).await.unwrap();
    let has_write = async || {
        let ran = shell.run("backup verify ARCHIVE --at latest --prefix other -o json").await;
        ensure(ran.out().contains(r#""records": "1""#), ran.err)
    };
    eventually(TIMEOUT, "store 3 supplies the write", has_write).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lag_grows_while_the_source_has_never_heard_from_a_reachable_replica() {
    let mut cluster = prepare(3, &[]);
    let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await.unwrap();
    cluster.start_all().await.unwrap();
    cluster.move_leader(DATA, 0).await.unwrap();
    cluster.move_leader(META, 2).await.unwrap();
    mesh.partition(0, 1);
    let shell = Shell { endpoints: cluster.addr(2).to_string(), ..Shell::of(&cluster) };
    shell.run("ns create cart --mode eventual").await;
    let _follower = shell.follow("-n cart");
    await_lag(&cluster, 5000..u64::MAX).await;
    mesh.heal();
    await_lag(&cluster, 0..3000).await;
}

/// Writes to `cart` on the second store until the lag of the only archive is in the range.
async fn await_lag(cluster: &Cluster, range: std::ops::Range<u64>) {
    let is_within = async || {
        let at = Shell { endpoints: cluster.addr(1).to_string(), ..Shell::of(cluster) };
        at.run("put k v -n cart").await;
        let status: Value = serde_json::from_slice(&at.run("status -o json").await.out).unwrap();
        let lag = status["archives"][0]["lag_ms"].as_str().and_then(|it| it.parse().ok());
        ensure(lag.is_some_and(|it| range.contains(&it)), format!("{lag:?}"))
    };
    eventually(TIMEOUT, "the lag is in the range", is_within).await.unwrap();
}

pub(super) fn random_mebibytes(prefix: u8, count: u8) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let mut rng = StdRng::seed_from_u64(prefix.into());
    (0..count).map(move |number| {
        let mut value = vec![0; 1 << 20];
        rng.fill_bytes(&mut value);
        (vec![prefix, number], value)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_stored_while_no_full_point_fits() {
    let cluster = start(1, &[]).await;
    let (shell, client) = (Shell::of(&cluster), client(&cluster));
    put_all(&client, "default", random_mebibytes(1, 2)).await;
    let mut follower = shell.follow("");
    shell.settle().await;
    follower.kill().await.unwrap();

    // A full point is always due, and no file may reach 1 MiB.
    let script = r#"trap '' XFSZ; ulimit -f 1000; exec "$0" --endpoints "$1" backup follow archive --every 100ms --keep 1s --yes"#;
    let mut limited = Command::new("sh");
    limited.args(["-c", script]).arg(rdb_e2e::process::cli()).arg(endpoints(&cluster));
    let mut limited = limited
        .current_dir(cluster.dir())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut log = BufReader::new(limited.stderr.take().unwrap()).lines();
    while !log.next_line().await.unwrap().unwrap().contains("retrying: cannot write") {}
    shell.settle().await;
    shell.expect("backup verify ARCHIVE --at latest", 0, "").await;
}
