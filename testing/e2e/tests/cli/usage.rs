//! Help, usage errors, completions and manual pages.

use super::run;
use std::process::Command;

#[test]
fn help_names_every_command_and_the_exit_codes() {
    let help = run("x:1", &["--help"]);
    assert_eq!(help.code, 0);
    for part in [
        "get",
        "put",
        "del",
        "cas",
        "scan",
        "ns",
        "status",
        "top",
        "log-level",
        "conflicts",
        "verify",
        "reload",
        "demo",
        "completion",
        "Exit codes: 0 done",
    ] {
        assert!(help.out().contains(part), "no {part} in:\n{}", help.out());
    }
    for command in [
        "get",
        "put",
        "del",
        "cas",
        "scan",
        "ns",
        "status",
        "top",
        "log-level",
        "conflicts",
        "verify",
        "reload",
        "demo",
        "completion",
    ] {
        let help = run("x:1", &[command, "--help"]);
        assert_eq!((help.code, help.out().contains("--endpoints")), (0, true), "{command}");
    }
    assert_eq!(run("x:1", &["--version"]).code, 0);
    let head = Command::new("git").args(["rev-parse", "--short=12", "HEAD"]).output();
    if let Some(head) = head.ok().filter(|git| git.status.success()) {
        let (version, commit) = (env!("CARGO_PKG_VERSION"), String::from_utf8_lossy(&head.stdout));
        // The build may have been given another.
        let commit = option_env!("RDB_COMMIT").unwrap_or(&commit);
        assert_eq!(
            run("x:1", &["--version"]).out(),
            format!("flaredb {version} ({})\n", commit.trim())
        );
    }
}

#[test]
fn usage_errors_exit_2_with_empty_stdout() {
    let wrong: &[&[&str]] = &[
        &[],
        &["gte", "k"],
        &["get"],
        &["get", "k", "--stale", "--linearizable"],
        &["get", "k", "-o", "xml"],
        &["get", "k", "--timeout", "5"],
        &["get", "k", "--endpoints", "localhost"],
        &["get", "k", "--endpoints", "https://localhost:1"],
        &["get", "??", "--base64-key"],
        &["put", "k"],
        &["put", "k", "v", "--file", "x"],
        &["put", "k", "v", "--ttl", "0s"],
        &["cas", "k", "one", "v"],
        &["cas", "k", "1"],
        &["cas", "k", "1", "v", "--delete"],
        &["scan", "--prefix", "a", "--start", "b"],
        &["ns", "create", "n", "--mode", "loose"],
        &["ns", "delete"],
        &["completion", "tcsh"],
        &["man"],
        &["verify"],
        &["conflicts"],
        &["conflicts", "n", "restore"],
        &["conflicts", "n", "restore", "--all", "--overwrite", "--if-untouched"],
        &["conflicts", "n", "restore", "1-2-3", "--all"],
        &["conflicts", "n", "--prefix", "??", "--base64-key"],
        &["top", "--interval", "0s"],
        // `top` needs a terminal, and checks that before it contacts a store.
        &["top"],
    ];
    for args in wrong {
        let ran = run("127.0.0.1:1", args);
        assert_eq!((ran.code, ran.out()), (2, ""), "{args:?}: {}", ran.err);
        assert!(!ran.err.is_empty(), "{args:?}");
    }
}

#[test]
fn invalid_flag_error_names_the_flag() {
    let cases: &[(&[&str], &str)] = &[
        (&["put", "k", "v", "--ttl", "-5s"], "--ttl"),
        (&["ns", "create", "n", "--conflict-log", "0"], "switched off"),
        (&["get", "k", "--timeout", "-5s"], "--timeout"),
        (&["get", "k", "--timeout", "5"], "the unit is missing"),
        (&["put", "k", "v", "--ttl", "1M"], "ambiguous"),
        (&["ns", "create", "n", "--conflict-log", "1G"], "ambiguous"),
        (&["ns", "create", "n", "--max-lag", "-5s"], "--max-lag"),
        (&["get", "k", "--endpoints", ""], "it is empty"),
    ];
    for (args, named) in cases {
        let ran = run("127.0.0.1:1", args);
        assert_eq!(ran.code, 2, "{args:?}: {}", ran.err);
        assert!(ran.err.contains(named), "{args:?}: {}", ran.err);
        assert!(!ran.err.contains("unexpected argument"), "{}", ran.err);
    }
}

#[test]
fn completion_scripts() {
    for shell in ["bash", "zsh", "fish"] {
        let ran = run("x:1", &["completion", shell]);
        assert_eq!((ran.code, ran.err.as_str()), (0, ""));
        assert!(ran.out().contains("flaredb") && ran.out().contains("scan"), "{shell}");
    }
}

#[test]
fn manual_pages() {
    let dir = tempfile::tempdir().unwrap();
    let pages = dir.path().join("new/man");
    let ran = run("x:1", &["man", pages.to_str().unwrap()]);
    assert_eq!((ran.code, ran.out(), ran.err.as_str()), (0, "", ""));
    let page = |name: &str| {
        let page = std::fs::read_to_string(pages.join(format!("{name}.1")));
        page.unwrap_or_else(|error| panic!("{name}: {error}"))
    };
    // Every command in the help has a page.
    let help = run("x:1", &["--help"]);
    let listed = help.out().split(" commands:\n").skip(1);
    let listed = listed.flat_map(|group| group.lines().take_while(|line| !line.is_empty()));
    // Lines with a deeper indent continue the previous line.
    let commands: Vec<&str> = listed
        .filter(|line| !line.starts_with("   "))
        .filter_map(|line| line.split_whitespace().next())
        .filter(|command| *command != "help")
        .collect();
    assert!(commands.len() > 10 && !commands.contains(&"man"), "{commands:?}");
    for command in commands {
        let text = page(&format!("flaredb-{command}"));
        assert!(text.contains("\\-\\-endpoints"), "{command}: {text}");
    }
    assert!(page("flaredb").contains("Exit codes: 0 done"));
    assert!(page("flaredb-ns-set-mode").contains("\\-\\-dry\\-run"));
    assert!(
        page("flaredb-get").contains("\n  \\- json "),
        "a list has its lines: {}",
        page("flaredb-get")
    );
    let server = page("rdb-server");
    assert!(server.contains("\\-\\-data\\-dir") && server.contains("SIGHUP"));

    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let ran = run("x:1", &["man", file.join("man").to_str().unwrap()]);
    assert_eq!((ran.code, ran.out()), (1, ""));
    assert!(ran.err.contains("cannot write manual pages to"), "{}", ran.err);
}

/// Returns bash's completions for the last of `words`, in a directory that contains one file.
fn bash_completions(words: &[&str]) -> Vec<String> {
    let script = run("x:1", &["completion", "bash"]);
    let (dir, file) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(dir.path().join("a-file"), "").unwrap();
    // `compopt` works only during interactive completion, so it is stubbed. `complete` needs no stub.
    let mut asked = String::from("compopt() { :; }\n");
    asked += script.out();
    asked += "\nCOMP_WORDS=(\"$@\"); COMP_CWORD=$(($# - 1)); COMPREPLY=()\n";
    asked += "_flaredb flaredb \"${@: -1}\" \"${@: -2:1}\"\nprintf '%s\\n' \"${COMPREPLY[@]}\"\n";
    std::fs::write(&file, asked).unwrap();
    let output = Command::new("bash")
        .arg(file.path())
        .arg("flaredb")
        .args(words)
        .current_dir(dir.path())
        .output()
        .unwrap();
    let offers = String::from_utf8(output.stdout).unwrap();
    let offers = offers.lines().filter(|offer| !offer.is_empty());
    offers.map(str::to_owned).collect()
}

#[test]
fn completion_offers_enum_values_and_files_only_for_path_arguments() {
    assert_eq!(bash_completions(&["ns", "create", "logs", "--mode", ""]), ["strong", "eventual"]);
    assert_eq!(bash_completions(&["ns", "create", "logs", "--mode", "e"]), ["eventual"]);
    assert_eq!(
        bash_completions(&["ns", "update", "logs", "--durability", ""]),
        ["sync", "relaxed"]
    );
    assert_eq!(bash_completions(&["get", "k", "-o", ""]), ["table", "json", "jsonl", "raw"]);
    assert_eq!(bash_completions(&["scan", "--output", "r"]), ["raw"]);
    for no_file in [
        &["get", "k", "--timeout", ""][..],
        &["get", "k", "--endpoints", ""],
        &["scan", "--prefix", ""],
        &["put", "k", "v", "--ttl", ""],
    ] {
        assert_eq!(bash_completions(no_file), [""; 0], "{no_file:?}");
    }
    assert_eq!(bash_completions(&["put", "k", "--file", ""]), ["a-file"]);
    assert!(bash_completions(&["ns", "set-mode", "logs", "ev"]).contains(&"eventual".to_owned()));

    let zsh = run("x:1", &["completion", "zsh"]);
    assert!(zsh.out().contains(":MODE:(strong eventual)"), "{}", zsh.out());
    assert!(!zsh.out().contains("DURATION:_default"), "{}", zsh.out());
    let fish = run("x:1", &["completion", "fish"]);
    let line = |option: &str| {
        let line = fish.out().lines().find(|line| line.contains(option));
        line.unwrap_or_else(|| panic!("no {option}: {}", fish.out()))
    };
    for words in [
        "-l mode -d 'The mode; defaults to the one that all stores declare for it, or else the cluster default' -r -f -a \"strong\\t''\neventual\\t''\"",
        "__fish_seen_subcommand_from set-mode\" -f -a \"strong eventual\"",
        "using_subcommand completion\" -f -a \"bash zsh fish\"",
        "\ncomplete -c flaredb -f\n",
    ] {
        assert!(fish.out().contains(words), "no {words} in: {}", fish.out());
    }
    for (option, files) in [("-l mode ", false), ("-l timeout ", false), ("-l file ", true)] {
        let offers_files = !line(option).contains(" -f") || line(option).contains(" -F");
        assert_eq!(offers_files, files, "{}", line(option));
    }
}
