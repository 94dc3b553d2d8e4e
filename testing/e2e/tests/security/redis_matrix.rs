//! The administrative commands of Redis against every kind of caller, on the data, Sentinel and Cluster ports.

use super::Secure;
use super::redis::{connect_with, tunnel};
use rdb_e2e::resp;
use rdb_testkit::security::ROOT_TOKEN;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Tokens by name. `shop` is the only database that exists.
const TOKENS: [(&str, &str); 6] = [
    ("prefix", "admin:shop/k"),
    ("other", "admin:other"),
    ("read", "read:shop"),
    ("admin", "admin:shop"),
    ("monitor", "monitor"),
    ("operator", "root"),
];
const ANY_TOKEN: &str = "prefix other read admin monitor operator";
const MONITOR: &str = "monitor operator";
const ROOT: &str = "operator";

/// Each command, and the callers that may run it. Any other token gets `NOPERM`.
const COMMANDS: [(&str, &str); 31] = [
    ("ACL CAT", ANY_TOKEN),
    ("ACL GENPASS", ANY_TOKEN),
    ("ACL WHOAMI", ANY_TOKEN),
    ("ACL SETUSER u on ~k*", ROOT),
    ("ACL GETUSER u", ROOT),
    ("ACL DRYRUN u GET k", ROOT),
    ("ACL LIST", ROOT),
    ("ACL USERS", ROOT),
    ("ACL SAVE", ROOT),
    ("ACL DELUSER u", ROOT),
    ("COMMAND DOCS get", ANY_TOKEN),
    ("COMMAND GETKEYSANDFLAGS SET k v", ANY_TOKEN),
    ("COMMAND LIST FILTERBY ACLCAT hash", ANY_TOKEN),
    ("CONFIG GET timeout", ANY_TOKEN),
    ("CONFIG SET protected-mode yes", ANY_TOKEN),
    ("CONFIG SET timeout 10#", ROOT),
    ("CONFIG SET maxclients 10#", ROOT),
    ("CONFIG SET hz 10#", ROOT),
    ("CONFIG SET maxmemory 10#mb", ROOT),
    ("CLIENT PAUSE 1 WRITE", ROOT),
    ("CLIENT UNPAUSE", ROOT),
    ("LATENCY LATEST", MONITOR),
    ("LATENCY HISTOGRAM", MONITOR),
    ("LATENCY RESET", ROOT),
    ("MEMORY STATS", ANY_TOKEN),
    ("MODULE LIST", ANY_TOKEN),
    ("SCRIPT SHOW e0e1f9fabfc9d4800c877a703b823ac0578ff8db", ROOT),
    ("SAVE", ROOT),
    ("BGSAVE SCHEDULE", ROOT),
    ("LASTSAVE", ANY_TOKEN),
    ("SYNC", "read admin operator"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_administrative_command_needs_its_grant_on_every_redis_port() {
    let mut secure = Secure::prepare(1, &["--resp-db", "0=shop"]);
    secure.ca.require_token(&mut secure.cluster.nodes[0]);
    let [data, sentinel, cluster] =
        resp::DISCOVERY_FLAGS.map(|flag| resp::add_ports_as(&mut secure.cluster, flag).remove(0));
    secure.start(0..1).await;
    let files = secure.ca.files();
    let mut root = connect_with(&files, data.addr());
    let log_in = format!("AUTH {ROOT_TOKEN}");
    root.expect(&[(&log_in, "+OK"), ("SET k v", "+OK")]).await;
    root.call(&["SCRIPT", "LOAD", "return 1"]).await;
    let mut callers = vec![("nobody", None)];
    for (name, grants) in TOKENS {
        callers.push((name, Some(secure.token(name, grants).await)));
    }
    // `#` becomes a new number each time, because setting the present value needs no grant.
    let mut number = 0;
    for (port, has_data) in [(&data, true), (&cluster, true), (&sentinel, false)] {
        for (name, secret) in &callers {
            let mut redis = connect_with(&files, port.addr());
            if let Some(secret) = secret {
                redis.expect(&[(&format!("AUTH {secret}"), "+OK")]).await;
            }
            number += 1;
            let denied = [
                "SHUTDOWN NOSAVE",
                "CONFIG SET requirepass new",
                "CONFIG SET protected-mode no",
                "ACL LOAD",
            ];
            let denied = denied.into_iter().filter(|_| *name != ROOT).map(|it| (it, ROOT));
            for (command, allowed) in denied.chain(COMMANDS) {
                let expected = match secret {
                    _ if !has_data && !command.starts_with("CLIENT") => "-ERR",
                    None => "-NOAUTH",
                    Some(_) if allowed.split(' ').any(|it| it == *name) => "",
                    Some(_) => "-NOPERM",
                };
                if (command, expected) == ("SYNC", "") {
                    let mut stream = tunnel(&files, port.addr());
                    let request = format!("AUTH {}\r\nSYNC\r\n", secret.as_ref().unwrap());
                    stream.write_all(request.as_bytes()).await.unwrap();
                    let mut file = Vec::new();
                    stream.read_to_end(&mut file).await.unwrap();
                    assert!(String::from_utf8_lossy(&file).contains("\r\nREDIS"), "{name}");
                    continue;
                }
                let reply = redis.run(&command.replace('#', &number.to_string())).await;
                let error = reply.split(' ').next().filter(|it| it.starts_with('-')).unwrap_or("");
                let is_saving = command == "SAVE" && reply.contains("already in progress");
                assert!(
                    error == expected || is_saving && expected.is_empty(),
                    "{name}: {command}: {reply}"
                );
            }
        }
    }
}
