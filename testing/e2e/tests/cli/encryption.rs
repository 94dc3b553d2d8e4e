//! Encrypted backups and exports, beside the `age` program.

use super::real_stores::{endpoints, start};
use super::{Ran, flaredb};
use rdb_e2e::tool::Tool;

const SECRET: &str = "a-confidential-value";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_open_only_with_an_identity_and_whole() {
    let (Some(age), Some(keygen)) = (Tool::find("age"), Tool::find("age-keygen")) else { return };
    let cluster = start(1, &[]).await;
    let path = |name: &str| cluster.dir().join(name).display().to_string();
    let run = |line: &str| {
        let output = flaredb(&endpoints(&cluster))
            .current_dir(cluster.dir())
            .args(line.split(' '))
            .output()
            .unwrap();
        Ran {
            code: output.status.code().unwrap(),
            out: output.stdout,
            err: String::from_utf8(output.stderr).unwrap(),
        }
    };
    let expect = |line: &str, code, part: &str| {
        let ran = run(line);
        assert!(
            ran.code == code && format!("{}{}", ran.out(), ran.err).contains(part),
            "{line}: {}",
            ran.err
        );
    };
    let mut keys = Vec::new();
    for name in ["first", "second", "other"] {
        keygen.run(&["-o", &path(name)], b"").await;
        keys.push(keygen.run(&["-y", &path(name)], b"").await.trim().to_owned());
    }
    // The value spans several chunks of the cipher.
    expect(&format!("put key {}", SECRET.repeat(5000)), 0, "");

    for (format, write, read) in [
        ("backup", "backup create", "backup restore -n default --as"),
        ("jsonl", "export", "import -n"),
        ("csv.gz", "export", "import -n"),
        ("rdb", "export -n default", "import -n"),
    ] {
        let (file, name) = (format!("data.{format}.age"), &format[..3]);
        expect(&format!("{write} {file} --encrypt-to {} --encrypt-to {}", keys[0], keys[1]), 0, "");
        expect(&format!("{write} {file}"), 2, "would not be encrypted");
        let bytes = std::fs::read(path(&file)).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains(SECRET));
        std::fs::write(path("cut"), &bytes[..bytes.len() - 1]).unwrap();
        expect(&format!("{read} {name} {file}"), 1, "--identity");
        expect(&format!("{read} {name} {file} --identity other"), 1, "other keys");
        expect(&format!("{read} {name} cut --identity first"), 1, "");
        assert_ne!(run(&format!("get key -n {name}")).code, 0);

        expect(&format!("{read} {name} {file} --identity other --identity second"), 0, "");
        expect(&format!("get key -n {name}"), 0, SECRET);
        age.run(&["-d", "-i", &path("first"), "-o", &path("plain"), &path(&file)], b"").await;
        age.run(&["--armor", "-r", &keys[2], "-o", &path("armored"), &path("plain")], b"").await;
        expect(&format!("{read} {name}2 armored --identity other"), 0, "");
        expect(&format!("get key -n {name}2"), 0, SECRET);
    }
    expect("backup verify data.backup.age --identity first", 0, "default");

    let identity = std::fs::read_to_string(path("first")).unwrap();
    let secret_key = identity.lines().last().unwrap();
    for (text, code, part) in [
        (format!(" {secret_key} \r\n "), 0, "default"),
        (format!("\u{feff}{identity}"), 0, "default"),
        (String::new(), 1, "no key"),
    ] {
        std::fs::write(path("pasted"), text).unwrap();
        expect("backup verify data.backup.age --identity pasted", code, part);
    }
    for line in ["export new.jsonl --encrypt-to", "backup verify data.backup.age --identity"] {
        let ran = run(&format!("{line} {secret_key}"));
        assert!(ran.code == 2 && !ran.err.contains(secret_key), "{}", ran.err);
    }

    let unit = include_str!("../../../../deploy/systemd/flaredb-backup.service");
    let timer = unit.lines().find_map(|it| it.strip_prefix("ExecStart=/bin/sh -c '")).unwrap();
    let timer =
        timer.trim_end_matches('\'').replace("/usr/bin/", "").replace("$$", "$").replace("%%", "%");
    for script in [&timer, include_str!("../../../../deploy/helm/flaredb/files/backup.sh")] {
        let (dir, mut shell) = (tempfile::tempdir().unwrap(), std::process::Command::new("sh"));
        shell.args([
            "-c",
            &script.replace("exec flaredb", &format!("exec {:?}", rdb_e2e::process::cli())),
        ]);
        shell
            .env("FLAREDB_ENDPOINTS", endpoints(&cluster))
            .env("BACKUP_TO", dir.path())
            .env("BACKUP_NAME", "daily");
        assert!(shell.env("BACKUP_ENCRYPT_TO", keys[..2].join(",")).status().unwrap().success());
        let file = std::fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path();
        expect(&format!("backup verify {}", file.display()), 1, "--identity");
        expect(&format!("backup verify {} --identity second", file.display()), 0, "default");
    }
}
