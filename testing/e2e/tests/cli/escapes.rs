//! Stored text that a terminal would obey.

use super::import_redis::start;
use super::real_stores::endpoints;
use super::run;
use super::terminal::Terminal;
use serde_json::Value;

/// ESC, BEL, a carriage return, DEL, the C1 control CSI and a right-to-left override.
const CONTROLS: [char; 6] = ['\x1b', '\x07', '\r', '\x7f', '\u{9b}', '\u{202e}'];
const TEXT: &str = "mark\x1b]0;title\x07\r\x7f\u{9b}2J\u{202e}end";
const BINARY: &[u8] = b"mark\x9b2J";

/// Runs a command, and returns what follows its echo on the screen.
async fn shown(terminal: &mut Terminal, command: &str) -> String {
    terminal.press(&format!("echo from-$((1)); {command}; echo to-$((1))\n"));
    terminal.expect("from-1").await;
    terminal.read_through("to-1").await.trim_end_matches("to-1").replace("\r\n", "\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminal_gets_escapes_and_a_pipe_the_exact_bytes() {
    let (cluster, _ports, mut redis) = start(&[]).await;
    let at = &endpoints(&cluster);
    let rule = format!("~{}", TEXT.replace('\r', ""));
    for command in [
        &["SET", "text", TEXT][..],
        &["SET", TEXT, "v"],
        &["SET", "override", "mark\u{202e}end"],
        &["ACL", "SETUSER", "app", "on", ">password", rule.as_str(), "+get"],
    ] {
        assert_eq!(redis.call(command).await, "+OK", "{command:?}");
    }
    assert_eq!(redis.call(&[&b"SET"[..], b"binary", BINARY]).await, "+OK");
    assert_eq!(redis.call(&["HSET", "hash", TEXT, TEXT]).await, ":1");
    let txn = r#"{"success": [{"get": {"key": "text"}}]}"#;
    std::fs::write(cluster.dir().join("txn.json"), txn).unwrap();
    std::fs::write(cluster.dir().join("name"), TEXT).unwrap();

    let mut terminal = Terminal::open(cluster.dir(), at);
    let mut commands = Vec::from(
        [
            "get binary",
            "get override -o table",
            "token list",
            "export - --prefix text",
            "export - --prefix text --format csv",
            "import \"$(cat name)\"",
        ]
        .map(str::to_owned),
    );
    for command in ["get text", "get hash", "scan", "txn txn.json"] {
        commands.extend(["table", "json", "jsonl", "raw"].map(|it| format!("{command} -o {it}")));
    }
    for command in commands {
        let screen = shown(&mut terminal, &format!("flaredb {command}")).await;
        // The harness replaces a byte that is not UTF-8.
        let is_safe = !screen.contains(CONTROLS) && !screen.contains(char::REPLACEMENT_CHARACTER);
        assert!(is_safe && screen.contains("mark"), "{command}: {screen:?}");
    }
    let json = shown(&mut terminal, "flaredb get text -o json").await;
    assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["value"], TEXT);
    // The CLI's own colours remain.
    assert!(shown(&mut terminal, "NO_COLOR= flaredb status").await.contains("\x1b[1;3"));

    terminal.press("flaredb watch text --from-revision 1 -o raw\n");
    let event = terminal.read_through("end\r\n").await;
    assert!(event.contains(r"mark\u001b]0;title\u0007\u000d\u007f\u009b2J\u202eend"), "{event:?}");
    terminal.press("\x03");

    assert_eq!(run(at, &["get", "text"]).out(), TEXT);
    assert_eq!(run(at, &["get", "binary"]).out, BINARY);
    assert_eq!(
        run(at, &["scan", "--prefix", "text", "-o", "raw"]).out(),
        format!("text\t{TEXT}\n")
    );
}
