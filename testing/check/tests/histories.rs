//! Verdicts and explanations for Jepsen logs.
//!
//! Generated logs are always checked. Recorded logs are checked too if `../shared/histories` exists next to the repository.
//! That directory holds `*.log` files and a `verdicts.txt` with a `NAME VERDICT` line for each.

use std::fs;
use std::path::Path;

use crate::support::Random;
use rdb_check::{Verdict, check_linearizable};
use rdb_jepsen as jepsen;

#[test]
fn recorded_histories_get_their_known_verdicts() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../shared/histories");
    if !dir.exists() {
        rdb_skip::skip(rdb_skip::Missing::Optional("../shared/histories"));
        return;
    }
    let verdicts = fs::read_to_string(dir.join("verdicts.txt")).expect("verdicts.txt");
    for line in verdicts.lines() {
        let (name, expected) = line.split_once(' ').expect("lines are NAME VERDICT");
        let log = fs::read_to_string(dir.join(name)).expect("a log");
        let found = first_violation(name, &log).map_or("linearizable", |_| "not_linearizable");
        assert_eq!(found, expected, "{name}");
    }
    let logs = fs::read_dir(dir)
        .expect("the directory")
        .flatten()
        .filter(|entry| entry.path().extension().is_some_and(|ext| ext == "log"))
        .count();
    assert!(logs > 0);
    assert_eq!(logs, verdicts.lines().count(), "every log needs a verdict");
}

#[test]
fn generated_histories_pass_until_a_read_is_corrupted() {
    for seed in 0..50 {
        let name = format!("seed {seed}");
        let mut random = Random(seed);
        let mut log = generate(&mut random);
        assert_eq!(first_violation(&name, &log.join("\n")), None, "{name}");

        let reads: Vec<_> = (0..log.len()).filter(|&at| log[at].contains(":ok :read")).collect();
        let at = reads[random.below(reads.len() as u64) as usize];
        log[at] += "9";
        assert_eq!(first_violation(&name, &log.join("\n")), Some(at + 1), "{name}");
    }
}

/// A linearizable log of five concurrent clients on a register of values below 5. Each call takes effect when it is
/// invoked and returns later. Some writes time out.
fn generate(random: &mut Random) -> Vec<String> {
    let mut log = vec!["0 :invoke :write 0".to_owned(), "0 :ok :write 0".to_owned()];
    let mut register = 0;
    let mut responses = [const { None }; 5];
    for process in 1..200 {
        let (old, new) = (random.below(5), random.below(5));
        let (write, cas) = (format!(":write {new}"), format!(":cas [{old} {new}]"));
        let (call, response, after) = match random.below(40) {
            0 => (&*write, ":info :write :timed-out".to_owned(), new),
            1..12 => (&*write, format!(":ok {write}"), new),
            12..24 if old == register => (&*cas, format!(":ok {cas}"), new),
            12..24 => (&*cas, format!(":fail {cas}"), register),
            _ => (":read nil", format!(":ok :read {register}"), register),
        };
        register = after;
        log.extend(responses[random.below(5) as usize].replace(format!("{process} {response}")));
        log.push(format!("{process} :invoke {call}"));
    }
    log.extend(responses.into_iter().flatten());
    log
}

/// The line that the checker blames, if any. Asserts that the log is linearizable before that line and not with it.
fn first_violation(name: &str, log: &str) -> Option<usize> {
    let lines: Vec<&str> = log.lines().collect();
    let check = |count: usize| {
        check_linearizable(&jepsen::parse(name, &lines[..count].join("\n")).expect("a valid log"))
    };
    let explanation = match check(lines.len()) {
        Verdict::Linearizable => return None,
        Verdict::NotLinearizable(explanation) => explanation,
        Verdict::Undecided { why } => panic!("{name}: {why}"),
    };
    let line = explanation.stuck.returned_ns.expect("a call that returned") as usize;
    assert!(check(line - 1).is_linearizable(), "{name} fails before line {line}: {explanation}");
    assert!(!check(line).is_linearizable(), "{name} passes through line {line}: {explanation}");
    Some(line)
}
