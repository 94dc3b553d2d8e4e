//! Runs the migration page, with a BullMQ application that moves from Valkey to three stores and back.

use super::{blocks, failed_commands, run_script};
use rdb_e2e::repository;
use rdb_e2e::tool::Tool;
use rdb_testkit::ports::Port;

/// A Valkey with a password, the application, and recorded output of `etcdctl` and `consul`.
const BEFORE: &str = r#"
valkey-server --bind 127.0.0.1 --port $OLD_PORT --requirepass 'se/cr#et' --save '' >old.log &
old() { valkey-cli -e -p $OLD_PORT -a 'se/cr#et' --no-auth-warning "$@"; }
until old ping; do sleep 0.1; done
old set greeting hello; old -n 1 hset user:1 name Ada; old save
echo 'se/cr#et' >redis.password
echo REDIS_URL=redis://:se%2Fcr%23et@127.0.0.1:$OLD_PORT >app.env
flaredb put sample 1
touch done.log
systemctl() {
  [[ $1 == start ]] && { env $(cat app.env) node-ioredis "$APP" & app=$!; }
  local goal=$(($(wc -l <done.log) + 20))
  while (($(wc -l <done.log) < goal)) && kill -0 $app; do sleep 0.1; done
  [[ $1 == start ]] || { kill $app; wait $app; }
}
systemctl start app
etcdctl() { echo '{"header":{"revision":2},"kvs":[{"key":"YS9i","create_revision":2,"mod_revision":2,"version":1,"value":"eA=="}],"count":1}'; }
consul() { echo '[{"key":"a/b","flags":0,"value":"eQ=="}]'; }
"#;

const AFTER: &str = r#"
systemctl stop app
env $(cat app.env) node-ioredis "$APP" finish
diff <(sort added.log) <(sort done.log)
test -z "$(cut -d ' ' -f 1 done.log | sort | uniq -d)"
echo "copied $(flaredb get greeting) $(flaredb -n restored get greeting) $(flaredb -n config get a/b) $(flaredb -n services get a/b)"
flaredb -n db1 get user:1
cat in.log out.log
kill $(jobs -pr)
wait
"#;

#[test]
fn an_application_moves_in_and_back_and_runs_each_job_once() {
    if ["valkey-server", "node-ioredis"].into_iter().any(|it| Tool::find(it).is_none()) {
        return;
    }
    let read = |page| blocks(&std::fs::read_to_string(repository().join(page)).unwrap());
    let port = Port::take().unwrap();
    let (old, app) =
        (port.addr().port(), repository().join("testing/e2e/tests/redis_clients/moving.js"));
    let cluster = read("docs/reference/cli.md")[0]
        .commands
        .replace("--data-dir", "--resp-addr 127.0.0.1:5005$((id + 3)) --data-dir");
    let page = String::from_iter(read("docs/start/migration.md").into_iter().map(|it| it.commands));
    let page = page.replace("old.internal:6379", &port.addr().to_string());
    let (_, output) = run_script(&format!(
        "trap 'echo \"failed: $BASH_COMMAND\" >&2' ERR\nOLD_PORT={old} APP={app:?}\n{cluster}{BEFORE}{page}{AFTER}"
    ));

    assert_eq!(failed_commands(&output), [""; 0], "{output}");
    let stops =
        output.lines().filter_map(|it| it.strip_prefix("stopped on port ")?.split_once(" with "));
    let stops = Vec::from_iter(stops.map(|(port, left)| (port == old.to_string(), left)));
    assert_eq!(
        stops,
        [(true, "jobs left"), (false, "jobs left"), (true, "jobs left"), (true, "none left")],
        "{output}"
    );
    assert_eq!(output.matches("both sides are equal").count(), 3, "{output}");
    assert!(output.contains("copied hello hello x y") && output.contains("Ada"), "{output}");
}
