//! Runs the shell examples of the quickstart, of [`PAGES`] and of the runbooks in order.
//! They use the real programs, with their own ports and directory.
//!
//! Invariant: every command on those pages is run, or is listed in [`LEFT_OUT`] with the reason.

mod migration;
mod sites;
mod undo;

use rdb_e2e::repository;
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Mutex;

/// Long enough for a heavily loaded machine.
const TIMEOUT_SECONDS: &str = "300";

/// The directory that contains `flaredb` and `rdb-server`.
fn programs() -> PathBuf {
    rdb_e2e::process::program("rdb-server").parent().unwrap().to_owned()
}

/// `PATH`, with this build's programs first.
fn search_path() -> String {
    let inherited = std::env::var("PATH").unwrap_or_default();
    format!("{}:{inherited}", programs().display())
}

/// A running script. Dropping it kills its process group.
struct Script(Option<Child>);

impl Script {
    fn start(command: &mut Command) -> Script {
        let command = command.stdin(Stdio::null()).process_group(0);
        let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
        Script(Some(command.spawn().unwrap()))
    }

    fn end(mut self) -> (Output, String) {
        let output = self.0.take().unwrap().wait_with_output().unwrap();
        let transcript = format!(
            "{}\n--- on standard error:\n{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        (output, transcript)
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        if let Some(child) = &self.0 {
            let group = format!("-{}", child.id());
            let _ = Command::new("kill").args(["-9", "--", &group]).status();
        }
    }
}

/// The shell commands of one code block.
struct Block {
    /// The heading of the block's section.
    heading: String,
    commands: String,
}

/// Extracts the shell blocks of a page. A console block contributes its commands but not their output.
fn blocks(text: &str) -> Vec<Block> {
    let (mut heading, mut blocks) = (String::new(), Vec::new());
    let mut open: Option<(bool, String)> = None;
    for line in text.lines() {
        match (&mut open, line) {
            (None, "```sh" | "```bash") => open = Some((false, String::new())),
            (None, "```console") => open = Some((true, String::new())),
            // These blocks have no commands, so they are treated as console blocks without a prompt.
            (None, "```ini" | "```text") => open = Some((true, String::new())),
            (None, fence) if fence.starts_with("```") => {
                panic!("{fence:?} in {heading:?}: a block is sh, bash, console, ini or text")
            }
            (Some((_, commands)), "```") => {
                blocks.push(Block { heading: heading.clone(), commands: std::mem::take(commands) });
                open = None;
            }
            (Some((console, commands)), line) => {
                let typed = match console {
                    true => line.strip_prefix("$ "),
                    false => Some(line),
                };
                for part in typed.into_iter().chain(typed.map(|_| "\n")) {
                    commands.push_str(part);
                }
            }
            (None, line) => {
                if let Some(title) = line.strip_prefix("## ") {
                    title.clone_into(&mut heading);
                }
            }
        }
    }
    assert!(open.is_none(), "a block has no end");
    blocks
}

/// Returns the leading digits of two free ranges of ten ports.
/// The ranges do not overlap those of other tests. They lie below the ephemeral range, so no outgoing connection takes
/// the port of a killed store.
fn free_ports() -> (u16, u16) {
    // Skip the ranges of other tests in this process, whose stores may not be listening yet.
    static NEXT: Mutex<u16> = Mutex::new(0);
    let mut next = NEXT.lock().unwrap();
    let free =
        |tens: u16| (1..=6).all(|last| TcpListener::bind(("127.0.0.1", tens * 10 + last)).is_ok());
    // Concurrent test processes have neighbouring process ids, and each takes two ranges.
    let start = 900 + (std::process::id() % 70) as u16 * 4;
    let mut tens = (start.max(*next)..1_200).filter(|tens| free(*tens));
    let found = (tens.next().unwrap(), tens.next().unwrap());
    *next = found.1 + 1;
    found
}

/// The failed commands that the script's `ERR` trap reported.
fn failed_commands(errors: &str) -> Vec<&str> {
    let lines = errors.lines();
    lines.filter_map(|line| line.strip_prefix("failed: ")).collect()
}

#[test]
fn quickstart_commands_work_as_documented() {
    let text = repository().join("specs/003-kvs-consistency/quickstart.md");
    let text = std::fs::read_to_string(text).unwrap();
    let mut script = "trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR\n".to_owned();
    let mut run = 0;
    for block in blocks(&text) {
        script.push_str(&block.commands);
        run += 1;
    }
    assert!(run >= 7, "{run} blocks");
    let (output, transcript) = run_script(&script);
    let errors = String::from_utf8_lossy(&output.stderr);
    let failed = failed_commands(&errors);
    // The page shows these commands failing.
    let expected = [
        "flaredb -n bank cas alice \"$version\" 80",
        "flaredb -n bank put carol 2",
        "flaredb status",
        "flaredb -n cart put item 3",
    ];
    assert_eq!(failed, expected, "{transcript}");
    let out = String::from_utf8_lossy(&output.stdout);
    for said in ["exit code 5", "exit code 4", "degraded"] {
        assert!(out.contains(said), "it does not say {said}: {transcript}");
    }
    // No cluster is healthy if the test machine's disk is filling.
    let healthy = ["healthy", " is filling ", " is nearly full "].iter().any(|it| out.contains(it));
    assert!(healthy, "it does not say healthy: {transcript}");
}

/// The pages whose examples run as one shell session.
const PAGES: [&str; 3] = ["README.md", "docs/start/install.md", "docs/reference/cli.md"];

/// Commands on those pages that are not run here (without their comments), and why.
const LEFT_OUT: &[(&str, &str)] = &[
    ("make demo", "a step of .ci/run"),
    ("make test", "it runs this test"),
    ("make install", "this build's programs are on PATH instead"),
    (
        "cargo install --locked --git \"file://$PWD\" --target-dir target/install rdb-server rdb-cli",
        "compiles RocksDB and a release build",
    ),
    ("make deb", "scripts/test-deb.sh, which installs what it makes in a chroot"),
    ("sudo apt install ./target/debian/flaredb_*.deb", "scripts/test-deb.sh"),
    ("sudoedit /etc/flaredb/flaredb.toml", "scripts/test-deb.sh"),
    ("sudo systemctl enable --now flaredb", "needs systemd"),
    ("systemctl status flaredb", "needs systemd"),
    ("flaredb top", "needs a terminal; rdb-cli has tests of its screen"),
    (
        "flaredb conflicts cart restore ID",
        "ID stands for a conflict, and there is none; testing/e2e/tests/cli.rs has one",
    ),
];

/// Steps given in prose after a section's blocks: the heading, the command, and the script that it runs.
const PROSE_STEPS: &[(&str, &str, &str)] = &[
    // This section uses the same ports as the cluster examples.
    ("Get started", "make down", "scripts/down.sh"),
    ("Without installing", "make down", "scripts/down.sh"),
];

/// A shell function that runs a watch, which never exits by itself, and interrupts it after its first output.
const WATCHED: &str = r#"
watched() {
  local watch status=0
  : >watched # the last one's
  "$@" >watched 2>&1 & watch=$!
  until grep -q -e seen-by-a-watch -e '^flaredb:' watched; do flaredb put seen-by-a-watch 1 >put 2>&1; sleep 0.1; done
  kill -INT "$watch"; wait "$watch" || status=$?
  cat watched
  return "$status"
}
"#;

/// Points `redis-cli` at the test's store and makes an error reply a failure. Without `redis-cli`, its commands are skipped.
const REDIS_CLI: &str = r#"
redis-cli() { ! type -P redis-cli >/dev/null || command redis-cli -e -u redis://127.0.0.1:6379 "$@"; }
"#;

fn without_comment(line: &str) -> &str {
    match line.split_once("  #") {
        Some((command, _)) => command.trim_end(),
        None => line.trim_end(),
    }
}

#[test]
fn manual_commands_work_as_documented() {
    let text = PAGES.map(|page| std::fs::read_to_string(repository().join(page)).unwrap()).concat();
    for (command, why) in LEFT_OUT {
        let mut lines = text.lines();
        assert!(
            lines.any(|line| without_comment(line) == *command),
            "{command:?} is no longer in {PAGES:?} ({why})"
        );
    }
    let mut script = "trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR\n".to_owned();
    // The default ports may be in use on this machine.
    script += "export FLAREDB_STORE__ADDR=127.0.0.1:50051 FLAREDB_STORE__HTTP_ADDR=127.0.0.1:50061 FLAREDB_ENDPOINTS=127.0.0.1:50051\n";
    script += WATCHED;
    script += REDIS_CLI;
    let blocks = blocks(&text);
    assert!(blocks.len() >= 11, "{} blocks", blocks.len());
    for (at, block) in blocks.iter().enumerate() {
        // This example assumes that two of the three stores are down.
        if block.commands.contains("put greeting again") {
            script += "kill -9 $(cat cluster/2/LOCK) $(cat cluster/3/LOCK)\nsleep 3\n";
        }
        let lines = block.commands.lines();
        for line in lines.filter(|line| {
            let command = without_comment(line);
            LEFT_OUT.iter().all(|(left, _)| *left != command)
        }) {
            // The programs are already built, so skip make and run its script.
            if without_comment(line) == "make up" {
                script += &format!("{}\n", repository().join("scripts/up.sh").display());
                continue;
            }
            if line.starts_with("flaredb watch") {
                script += "watched ";
            }
            script += line;
            script += "\n";
        }
        let is_last = blocks.get(at + 1).is_none_or(|next| next.heading != block.heading);
        for (heading, command, script_of) in PROSE_STEPS {
            if is_last && block.heading == *heading {
                assert!(text.contains(&format!("`{command}`")), "{command:?} is not said");
                script += &format!("{}\n", repository().join(script_of).display());
            }
        }
    }
    // Stop the remaining stores.
    script += "kill $(jobs -p)\nwait\ntrue\n";
    let (output, transcript) = run_script(&script);
    let errors = String::from_utf8_lossy(&output.stderr);
    let failed = failed_commands(&errors);
    // The pages show these commands failing.
    let expected = ["flaredb cas greeting 0 other", "flaredb put greeting again"];
    assert_eq!(failed, expected, "{transcript}");
    let out = String::from_utf8_lossy(&output.stdout);
    // In order: the value, the failed compare-and-swap, the watches, and the exit code without a quorum.
    let mut rest = &out[..];
    for said in [
        "hello",
        "PRECONDITION_FAILED",
        "seen-by-a-watch",
        "seen-by-a-watch",
        "seen-by-a-watch",
        "\n4\n",
    ] {
        let at = rest.find(said);
        let at = at.unwrap_or_else(|| panic!("it does not say {said:?} there: {transcript}"));
        rest = &rest[at + said.len()..];
    }
    assert!(errors.contains("NO_QUORUM"), "{transcript}");
}

#[test]
fn the_commands_for_users_of_redis_server_work_as_documented() {
    if rdb_e2e::tool::find_tool("redis-cli").is_none() {
        return;
    }
    let page = std::fs::read_to_string(repository().join("docs/start/like-redis.md")).unwrap();
    let page = String::from_iter(blocks(&page).into_iter().map(|it| it.commands));
    let ports = "export FLAREDB_STORE__ADDR=127.0.0.1:50051 FLAREDB_STORE__HTTP_ADDR=127.0.0.1:50061 FLAREDB_ENDPOINTS=127.0.0.1:50051";
    let trap = "trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR";
    let (_, transcript) = run_script(&format!("{trap}\n{ports}{REDIS_CLI}{page}wait\nls *.rdb"));
    assert_eq!(failed_commands(&transcript), [""; 0], "{transcript}");
    for said in ["hello", "dump.rdb", "nightly.rdb"] {
        assert!(transcript.contains(said), "it does not say {said}: {transcript}");
    }
}

/// Runs a script with its own ports and directory, and returns its output, also as one text.
fn run_script(script: &str) -> (Output, String) {
    let (stores, probes) = free_ports();
    let script = script
        .replace("--port 6379", &format!("--bind 127.0.0.1 --port {stores}6 --data-dir data"))
        .replace("127.0.0.1:6379", "127.0.0.1:50056")
        .replace("127.0.0.1:5005", &format!("127.0.0.1:{stores}"))
        .replace("127.0.0.1:5006", &format!("127.0.0.1:{probes}"));
    let home = tempfile::tempdir().unwrap();
    let mut bash = Command::new("timeout");
    bash.args([TIMEOUT_SECONDS, "bash", "-c", &script]);
    bash.current_dir(&home)
        .env("PATH", search_path())
        .env("HOME", home.path())
        .env("RDB_SERVER", programs().join("rdb-server"));
    let (output, transcript) = Script::start(&mut bash).end();
    assert!(output.status.success(), "{transcript}");
    (output, transcript)
}

/// Runs the examples of a page on the CLI page's cluster. `steps` adds commands before the sections that it names,
/// and after the last one under the name "". Returns the output, having checked that no command failed.
fn rehearse(page: &str, steps: &[(&str, &str)]) -> String {
    rehearse_over("http", page, steps)
}

/// Secures every store that the examples start, as `docs/operate/security.md` describes, and logs in as root.
const TLS_AND_AUTH: &str = r#"
flaredb cert init --dir certs
(umask 077; head -c 32 /dev/urandom | base64 >root.token)
mkdir bin
cat >bin/rdb-server <<'END'
#!/bin/bash
[[ $* =~ --store-id\ ([0-9]+) ]] || exec "$RDB_SERVER" "$@"
id=${BASH_REMATCH[1]}
[[ -e certs/store-$id.crt ]] || flaredb cert store $id --dir certs --host 127.0.0.1 >&2
exec "$RDB_SERVER" "$@" --root-token-file root.token \
  --tls-ca certs/ca.crt --tls-cert certs/store-$id.crt --tls-key certs/store-$id.key
END
chmod +x bin/rdb-server
export PATH=$PWD/bin:$PATH CURL_CA_BUNDLE=certs/ca.crt FLAREDB_TLS_CA=certs/ca.crt FLAREDB_TOKEN_FILE=root.token
"#;

/// Like [`rehearse`]. With `https`, the stores use TLS and auth, and `app.token` may read `default`.
fn rehearse_over(scheme: &str, page: &str, steps: &[(&str, &str)]) -> String {
    let read = |page| blocks(&std::fs::read_to_string(repository().join(page)).unwrap());
    let step =
        |heading: &str| steps.iter().find(|step| step.0 == heading).map_or("", |step| step.1);
    let mut script = "trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR\n".to_owned();
    let cluster = &read("docs/reference/cli.md")[0].commands;
    script += &match scheme {
        "https" => format!(
            "{TLS_AND_AUTH}{cluster}flaredb token create app --grant read:default --save app.token\n"
        ),
        _ => cluster.clone(),
    };
    script += "flaredb put balance 100; flaredb ns create cart --mode eventual; flaredb -n cart put item 1\n";
    script += "flaredb verify cart\n";
    for block in read(page) {
        script += &format!("{}\n{}", step(&block.heading), block.commands);
        script += "echo \"kept $(flaredb get balance) $(flaredb -n cart get item)\"\n";
    }
    script += &format!("{}\nkill $(jobs -pr)\nwait\n", step(""));
    let (_, transcript) = run_script(&script.replace("http://", &format!("{scheme}://")));
    assert_eq!(failed_commands(&transcript), [""; 0], "{transcript}");
    assert_eq!(transcript.matches("kept 100 1\n").count(), read(page).len(), "{transcript}");
    transcript
}

#[test]
fn the_membership_examples_add_change_and_remove_a_store() {
    let last =
        "wait $!; flaredb member list --all -o table; flaredb member demote 3; flaredb status";
    let output = rehearse("docs/operate/membership.md", &[("", last)]);
    for part in [
        r#""non_voting":true"#,
        "store 4 at 127.0.0.1:",
        "will be drained, so no write is lost",
        "store 4 is removed and can be switched off",
        "the cluster has two voters",
    ] {
        assert!(output.contains(part), "{part}: {output}");
    }
}

#[test]
fn the_transaction_examples_run() {
    let output = rehearse("docs/develop/transactions.md", &[]);
    assert!(output.contains(r#""succeeded":true"#), "{output}");
}

/// Commands that kill these stores and delete their directories.
fn destroy(ids: &str) -> String {
    format!(
        "for id in {ids}; do pid=$(cat cluster/$id/LOCK); kill -9 $pid; wait $pid || true; rm -r cluster/$id; done"
    )
}

/// Prints what an application gets with its token.
const APP_READS: &str = "echo \"app reads $(flaredb --token-file app.token get balance 2>&1 | grep -o '^100$\\|UNAUTHENTICATED')\"";

fn app_reads(output: &str) -> Vec<&str> {
    let lines = output.lines();
    lines.filter_map(|line| line.strip_prefix("app reads ")).collect()
}

#[test]
fn the_runbooks_recover_from_a_lost_disk_quorum_and_cluster() {
    rehearse_recovery("http", "true", "");
}

#[test]
fn the_runbooks_recover_with_tls_and_auth() {
    let last =
        format!("{APP_READS}; flaredb backup restore recovered.backup --tokens-only; {APP_READS}");
    let output = rehearse_recovery("https", APP_READS, &last);
    assert_eq!(app_reads(&output), ["100", "100", "UNAUTHENTICATED", "100"], "{output}");
}

#[test]
fn the_backup_examples_run_with_tls_and_auth() {
    let new_cluster = format!(
        "{}
rdb-server --store-id 1 --addr 127.0.0.1:50051 --http-addr 127.0.0.1:50061 --data-dir cluster/new 2>cluster/new.log &
until curl -fs http://127.0.0.1:50061/readyz; do sleep 0.2; done
export FLAREDB_ENDPOINTS=127.0.0.1:50051
{APP_READS}",
        destroy("1 2 3")
    );
    // A third cluster is already in use, so it takes only the tokens.
    let last = format!(
        "{APP_READS}
flaredb token create late --grant read:default --save app.token.late; flaredb backup create late.backup
{new}; flaredb put balance 100
mv app.token.late app.token; flaredb backup restore late.backup --tokens-only; {APP_READS}",
        new = new_cluster.replacen("1 2 3", "new", 1)
    );
    let output = rehearse_over(
        "https",
        "docs/operate/backup.md",
        &[("Restoring", &new_cluster), ("", &last)],
    );
    assert_eq!(
        app_reads(&output),
        ["UNAUTHENTICATED", "100", "UNAUTHENTICATED", "100"],
        "{output}"
    );
}

/// Runs `check` after the first two runbooks, and `last` after the third.
fn rehearse_recovery(scheme: &str, check: &str, last: &str) -> String {
    let lost_disk = destroy("3") + "; flaredb status || true";
    let steps = [
        ("Lost disk", &*lost_disk),
        ("Lost quorum", &*format!("{check}; {}", destroy("2 4"))),
        ("Lost cluster", &*format!("{check}; {}", destroy("1 5 6"))),
        ("", last),
    ];
    let output = rehearse_over(scheme, "docs/operate/recovery.md", &steps);
    for part in
        ["--store-id 4 --join 127.0.0.1:", "--replace 3", "was last heard at", "What may be lost"]
    {
        assert!(output.contains(part), "{part}: {output}");
    }
    output
}

#[test]
fn the_security_page_sets_up_a_cluster_whose_tokens_and_quotas_survive_a_restore() {
    let page = std::fs::read_to_string(repository().join("docs/operate/security.md")).unwrap();
    let mut script = "trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR\n".to_owned();
    script.extend(blocks(&page).into_iter().map(|block| block.commands));
    script += r#"
flaredb cert init --dir certs
flaredb token create app --grant root --save app.token
flaredb token create other --grant monitor --save root.token
flaredb ns create slow --max-rate 20
(echo key,value; seq 50 | sed 's/$/,v/') | flaredb -n slow import -
flaredb ns create paced --mode eventual --max-rate 20
(echo key,value; seq 50 | sed 's/.*/k&,v/') | flaredb -n paced import -
flaredb -n paced del --prefix k
flaredb --token-file app.token status
flaredb --token-file prometheus.token status
flaredb backup create all.backup
stat -c 'mode %a %n' certs/ca.key certs/store-1.key secure/2 all.backup
kill $(jobs -pr); wait
head -c 32 /dev/urandom | base64 >root.token
rdb-server --addr 127.0.0.1:50051 --http-addr 127.0.0.1:50061 --data-dir new --root-token-file root.token \
  --tls-ca certs/ca.crt --tls-cert certs/store-1.crt --tls-key certs/store-1.key 2>new.log &
until curl -fs --cacert certs/ca.crt https://127.0.0.1:50061/readyz; do sleep 0.2; done
export FLAREDB_ENDPOINTS=https://127.0.0.1:50051
flaredb backup restore all.backup -n shop --as copy
flaredb --token-file app.token auth status
flaredb backup restore all.backup -n shop --tokens
echo "restored $(flaredb --token-file app.token -n shop get greeting)"
flaredb ns describe shop
kill $(jobs -pr); wait
"#;
    let (_, output) = run_script(&script);
    let denied = [
        "flaredb cert init --dir certs",
        "flaredb token create app --grant root --save app.token",
        "flaredb token create other --grant monitor --save root.token",
        "flaredb --token-file app.token status",
        "flaredb --token-file prometheus.token status",
        "flaredb --token-file app.token auth status",
    ];
    assert_eq!(failed_commands(&output), denied, "{output}");
    for part in [
        "PERMISSION_DENIED: ClusterStatus needs the grant monitor",
        "UNAUTHENTICATED: the token is unknown or revoked",
        "mode 600 certs/ca.key\nmode 600 certs/store-1.key\nmode 700 secure/2\nmode 600 all.backup",
        "skipped: token root already exists",
        "restored hello",
        r#""records":"50""#,
        r#""deleted":"50""#,
        r#""max_bytes":"1073741824""#,
    ] {
        assert!(output.contains(part), "{part}: {output}");
    }
}
