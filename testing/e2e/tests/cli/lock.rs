//! Tests `flaredb lock` with real stores, signals and terminals.

use super::real_stores::{TIMEOUT, client, endpoints, json, prepare, start};
use super::terminal::{Terminal, in_new_session};
use super::{flaredb, nowhere, run};
use rdb_client::{Client, ClientOptions, LockOptions, PutOptions};
use rdb_testkit::cluster::{Cluster, DATA};
use rdb_testkit::mesh::Mesh;
use rdb_testkit::wait::{ensure, eventually};
use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process};
use std::fs::{self, File};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

/// Never runs out in a test, so it cannot be what ends the work.
const LONG: &str = "10m";
const SHORT: &str = "3s";
/// Ignores every signal that it can, until the file `finish` appears or its directory is removed.
const WORKER: &str = "trap '' HUP INT TERM USR1 USR2 TSTP; echo $$ >worker.pid
    while [ -e worker ] && [ ! -e finish ]; do sleep 0.05; done";
/// `timeout` puts the worker in another process group.
const JOB: &str = "echo $PPID >supervisor.pid; timeout 600 sh worker; true";

/// A working directory with the script `worker`.
struct Scene {
    dir: TempDir,
    endpoints: String,
}

struct Holder(Child);

impl Scene {
    fn new(cluster: &Cluster) -> Scene {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("worker"), WORKER).unwrap();
        Scene { dir, endpoints: endpoints(cluster) }
    }

    fn spawn(&self, command: &mut Command) -> Holder {
        let errors = File::create(self.dir.path().join("stderr")).unwrap();
        command.current_dir(&self.dir).stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors);
        Holder(in_new_session(command).spawn().unwrap())
    }

    fn hold(&self, name: &str, ttl: &str, script: &str) -> Holder {
        self.spawn(
            flaredb(&self.endpoints).args(["lock", name, "--ttl", ttl, "--", "sh", "-c", script]),
        )
    }

    fn terminal(&self) -> Terminal {
        Terminal::open(self.dir.path(), &self.endpoints)
    }

    fn touch(&self, name: &str) {
        fs::write(self.dir.path().join(name), "").unwrap();
    }

    /// Waits until a file contains `text`, and returns all of it.
    async fn read(&self, name: &str, text: &str) -> String {
        let written = eventually(TIMEOUT, name, async || {
            let all = fs::read_to_string(self.dir.path().join(name)).unwrap_or_default();
            ensure(all.contains(text), &all).map(|()| all)
        });
        written.await.unwrap()
    }

    async fn pid(&self, name: &str) -> Pid {
        let text = self.read(&format!("{name}.pid"), "\n").await;
        Pid::from_raw(text.trim().parse().unwrap()).unwrap()
    }

    fn is_held(&self, name: &str) -> bool {
        run(&self.endpoints, &["lock", name, "--wait", "0", "--", "true"]).code == 5
    }

    /// Takes the lock next, and checks that the worker is gone by then.
    fn assert_no_overlap(&self, name: &str, worker: Pid) {
        let check = format!("! kill -0 {worker}");
        let next = run(&self.endpoints, &["lock", name, "--wait", "30s", "--", "sh", "-c", &check]);
        assert_eq!(next.code, 0, "{}", next.err);
    }
}

impl Holder {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    async fn exit_code(&mut self) -> Option<i32> {
        let ended = eventually(TIMEOUT, "the holder exits", async || {
            self.0.try_wait().unwrap().ok_or_else(|| "it runs".to_owned())
        });
        ended.await.unwrap().code()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A zombie counts as ended, because the init process of a container may never collect it.
async fn ended(pid: Pid) {
    let gone = eventually(TIMEOUT, "the process ends", async || {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        ensure(test_kill_process(pid).is_err() || stat.contains(") Z "), stat)
    });
    gone.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_excludes_others_and_ends_the_work_when_it_is_lost() {
    let cluster = start(1, &[]).await;
    let (scene, at) = (Scene::new(&cluster), &endpoints(&cluster));
    let first = run(at, &["lock", "job", "--", "sh", "-c", "echo $FLAREDB_FENCING_TOKEN; exit 7"]);
    assert_eq!(first.code, 7, "{}", first.err);
    for (program, code) in [("no-such-program", 127), ("/dev/null", 126)] {
        assert_eq!(run(at, &["lock", "job", "--wait", "0", "--", program]).code, code);
    }

    let mut holder = scene.hold("job", "6s", "echo $FLAREDB_FENCING_TOKEN >token; . ./worker");
    let worker = scene.pid("worker").await;
    let token = scene.read("token", "\n").await;
    assert!(token.trim().parse::<u64>().unwrap() > first.out().trim().parse().unwrap());
    let rival = run(at, &["lock", "job", "--wait", "100ms", "--", "echo", "ran"]);
    assert_eq!((rival.code, rival.out()), (5, ""));

    json(at, &["del", "job"]);
    assert_eq!(holder.exit_code().await, Some(4));
    assert!(test_kill_process(worker).is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_work_ends_when_the_holder_dies() {
    let cluster = start(1, &[]).await;
    for signal in [Signal::KILL, Signal::ALARM, Signal::PROF, Signal::VTALARM] {
        let scene = Scene::new(&cluster);
        let holder = scene.hold(&format!("{signal:?}"), LONG, JOB);
        let worker = scene.pid("worker").await;
        kill_process_group(Pid::from_child(&holder.0), signal).unwrap();
        ended(worker).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_work_ends_when_the_supervisor_dies() {
    let cluster = start(1, &[]).await;
    let scene = Scene::new(&cluster);
    let mut holder = scene.hold("alone", LONG, JOB);
    let worker = scene.pid("worker").await;
    kill_process(scene.pid("supervisor").await, Signal::KILL).unwrap();
    assert_eq!(holder.exit_code().await, Some(4));
    assert!(test_kill_process(worker).is_err());

    let scene = Scene::new(&cluster);
    let holder = scene.hold("both", LONG, "echo $PPID >supervisor.pid; . ./worker");
    let worker = scene.pid("worker").await;
    holder.signal(Signal::STOP);
    kill_process(scene.pid("supervisor").await, Signal::KILL).unwrap();
    ended(worker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_work_of_a_stopped_holder_ends_before_the_next_starts() {
    let cluster = start(1, &[]).await;
    let scene = Scene::new(&cluster);
    let mut holder = scene.hold("job", SHORT, JOB);
    let worker = scene.pid("worker").await;
    holder.signal(Signal::STOP);
    scene.assert_no_overlap("job", worker);
    holder.signal(Signal::CONT);
    assert_eq!(holder.exit_code().await, Some(4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_waits_for_workers_that_outlive_the_command() {
    let cluster = start(1, &[]).await;
    for (signal, worker) in [
        (Signal::TERM, "sh worker"),
        (Signal::TERM, "timeout 600 sh worker"),
        (Signal::INT, "sh worker &\nwait"),
        (Signal::TERM, "setsid -w sh worker"),
        (Signal::USR1, "setsid -w sh worker"),
        (Signal::USR1, "sh worker"),
        (Signal::USR2, "sh worker"),
    ] {
        let scene = Scene::new(&cluster);
        let mut holder = scene.hold("job", LONG, &format!("echo $$ >command.pid; {worker}; true"));
        scene.pid("worker").await;
        holder.signal(signal);
        ended(scene.pid("command").await).await;
        assert!(scene.is_held("job"), "{signal:?} {worker}");
        scene.touch("finish");
        assert_eq!(holder.exit_code().await, Some(128 + signal.as_raw()));
        assert!(!scene.is_held("job"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_does_not_keep_the_lock() {
    let cluster = start(1, &[]).await;
    let scene = Scene::new(&cluster);
    let mut holder = scene.hold("job", LONG, "setsid sh worker &");
    assert_eq!(holder.exit_code().await, Some(0));
    assert!(test_kill_process(scene.pid("worker").await).is_ok());
    assert!(!scene.is_held("job"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nohup_protects_the_holder_and_the_command() {
    let cluster = start(1, &[]).await;
    let scene = Scene::new(&cluster);
    let script = "echo $$ >command.pid; until [ -e finish ]; do sleep 0.05; done";
    let mut holder = scene.spawn(
        Command::new("nohup")
            .arg(rdb_e2e::process::cli())
            .args(["lock", "job", "--", "sh", "-c", script])
            .env("FLAREDB_ENDPOINTS", &scene.endpoints),
    );
    kill_process(scene.pid("command").await, Signal::HUP).unwrap();
    holder.signal(Signal::HUP);
    assert!(scene.is_held("job"));
    scene.touch("finish");
    assert_eq!(holder.exit_code().await, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_can_use_the_terminal() {
    let cluster = start(1, &[]).await;
    let scene = Scene::new(&cluster);
    let mut terminal = scene.terminal();
    for input in ["", "</dev/null"] {
        let prompt =
            "echo $$ >asker.pid; echo ask$((1))ing; read answer </dev/tty; echo got-$answer";
        terminal.press(&format!("flaredb lock job --ttl {LONG} -- sh -c '{prompt}' {input}\n"));
        terminal.expect("ask1ing").await;
        terminal.press("\x1a");
        terminal.expect("Stopped").await;
        // Until the command has stopped too, its read could take the first letter of `fg`.
        let stat = format!("/proc/{}/stat", scene.pid("asker").await);
        let has_stopped =
            async || ensure(fs::read_to_string(&stat).unwrap().contains(") T "), "no");
        eventually(TIMEOUT, "the command stops", has_stopped).await.unwrap();
        terminal.press("fg; echo code-$?\nyes\n");
        terminal.expect("got-yes").await;
        terminal.expect("code-0").await;
    }

    // A pager at the end of the pipeline keeps the terminal too.
    terminal.press("flaredb lock job -- sh -c 'echo; sh worker' | { read; echo pag$((1))ng; read key </dev/tty; touch finish; }; echo code-$?\n");
    terminal.expect("pag1ng").await;
    terminal.press("q\n");
    terminal.expect("code-0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_reaches_the_command_once() {
    let cluster = start(1, &[]).await;
    let scene = Scene::new(&cluster);
    let mut terminal = scene.terminal();
    let script = "trap 'echo int >>seen' INT; trap 'echo term >>seen; exit 9' TERM
        echo $PPID >supervisor.pid; cut -d' ' -f4 /proc/$PPID/stat >holder.pid
        while [ -e worker ]; do sleep 0.05; done";
    fs::write(scene.dir.path().join("count"), script).unwrap();
    terminal.press("flaredb lock job -- sh count </dev/null; echo code-$?\n");
    let holder = scene.pid("holder").await;
    // A second signal would now arrive separately, and not be merged with the first.
    let supervisor = scene.pid("supervisor").await;
    kill_process(supervisor, Signal::STOP).unwrap();
    terminal.press("\x03");
    scene.read("seen", "int\n").await;
    kill_process(supervisor, Signal::CONT).unwrap();
    kill_process(holder, Signal::TERM).unwrap();
    terminal.expect("code-9").await;
    assert_eq!(scene.read("seen", "term").await, "int\nterm\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspended_work_never_runs_beside_the_next_holder() {
    let cluster = start(1, &[]).await;
    for input in ["", "</dev/null"] {
        let scene = Scene::new(&cluster);
        let mut terminal = scene.terminal();
        terminal
            .press(&format!("flaredb lock job --ttl {SHORT} -- sh -c 'sh worker; true' {input}\n"));
        let worker = scene.pid("worker").await;
        terminal.press("\x1a");
        terminal.expect("Stopped").await;
        scene.assert_no_overlap("job", worker);
        terminal.press("fg; echo code-$?\n");
        terminal.expect("code-4").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_and_waiters_ride_out_a_restart() {
    let mut cluster = start(1, &[]).await;
    let (holding, waiting, late) =
        (Scene::new(&cluster), Scene::new(&cluster), Scene::new(&cluster));
    let mut holder = holding.hold("job", LONG, "sh worker");
    let worker = holding.pid("worker").await;
    let mut waiter = waiting.hold("job", LONG, "true");
    waiting.read("stderr", "waiting until").await;

    cluster.kill(0);
    let mut latecomer =
        late.spawn(flaredb(&late.endpoints).args(["lock", "job", "--wait", "1m", "--", "true"]));
    waiting.read("stderr", "retrying").await;
    late.read("stderr", "retrying").await;
    // The release begins during the outage.
    holding.touch("finish");
    ended(worker).await;
    cluster.launch(0).unwrap();
    for process in [&mut holder, &mut waiter, &mut latecomer] {
        assert_eq!(process.exit_code().await, Some(0));
    }

    for wait in [&[][..], &["--wait", "100ms"]] {
        let unreachable = run(&nowhere(), &[&["lock", "job"], wait, &["--", "true"]].concat());
        assert_eq!(unreachable.code, 4, "{}", unreachable.err);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_rides_out_a_rate_limit() {
    let cluster = start(1, &[]).await;
    json(&endpoints(&cluster), &["ns", "create", "slow", "--max-rate", "2"]);
    let (client, (waits, reports)) = (client(&cluster), std::sync::mpsc::sync_channel(1));
    let expiring = PutOptions::default().with_ttl(Duration::from_secs(2));
    client.put("slow", "job", "another holder", expiring).await.unwrap();
    let options = LockOptions::default().with_wait(TIMEOUT);
    let options = options.with_progress(move |error| {
        if error.is_some_and(|error| error.is_rate_limited()) {
            let _ = waits.try_send(());
        }
    });
    let lock = client.lock("slow", "job", options);
    assert!(lock.await.unwrap().unwrap().release().await.unwrap());
    assert!(reports.try_recv().is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_recognizes_a_lock_whose_response_was_lost() {
    let cluster = start(1, &[]).await;
    let options =
        ClientOptions::new(cluster.endpoints()).with_request_timeout(Duration::from_secs(1));
    let client = Client::new(options).unwrap();
    client.put("default", "warm", "up", PutOptions::default()).await.unwrap();
    // The request waits in the frozen store's socket. If it is applied, its key blocks the lock for an hour.
    cluster.node(0).signal("STOP").unwrap();
    let options = LockOptions::default().with_ttl(Duration::from_secs(3600)).with_wait(TIMEOUT);
    let (waits, mut reports) = tokio::sync::watch::channel(());
    let lock =
        client.lock("default", "job", options.with_progress(move |_| waits.send_replace(())));
    let thaw = async {
        reports.changed().await.unwrap();
        cluster.node(0).signal("CONT").unwrap();
    };
    assert!(tokio::join!(lock, thaw).0.unwrap().unwrap().release().await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_renews_through_another_store_when_its_own_is_cut_off() {
    let mut cluster = prepare(3, &[]);
    let mesh = Mesh::between(&mut cluster.nodes, Duration::ZERO).await.unwrap();
    cluster.start_all().await.unwrap();
    let follower = (cluster.leader_of(DATA).await.unwrap() + 1) % 3;
    let mut stores = cluster.endpoints();
    stores.swap(0, follower);
    let client = Client::new(ClientOptions::new(stores).with_discover(false)).unwrap();
    let options = LockOptions::default().with_ttl(Duration::from_secs(4)).with_wait(None);
    let lock = client.lock("default", "job", options).await.unwrap().unwrap();
    mesh.isolate(follower);
    let beyond = lock.held_until() + Duration::from_secs(2);
    assert!(lock.renewed_beyond(beyond).await.is_some());
}
