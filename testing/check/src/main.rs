//! The `rdb-check` command.
//!
//! Exit codes: 0 every file was decided (even as a violation), 1 a file was unreadable, undecided or
//! contrary to `--expect`, 2 usage error.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use rdb_check::{Verdict, check_linearizable};
use rdb_jepsen as jepsen;

/// Checks recorded client histories.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Decide whether register histories in Jepsen's log format are linearizable.
    ///
    /// Prints "FILE linearizable" or "FILE not_linearizable" for each. Exits with 0 when every file
    /// was decided, whatever the verdict, and with 1 when one could not be.
    Jepsen {
        /// Log files to check, one register each.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Exit with 1 unless this is the verdict of every file.
        #[arg(long, value_name = "VERDICT")]
        expect: Option<Expected>,
        /// Say on standard error why a history is not linearizable.
        #[arg(long)]
        explain: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Expected {
    Linearizable,
    NotLinearizable,
}

fn main() -> ExitCode {
    let Command::Jepsen { files, expect, explain } = Cli::parse().command;
    match check_files(&files, expect, explain) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        // The output is closed or unwritable, so there is nowhere to report the error.
        Err(_) => ExitCode::FAILURE,
    }
}

/// Checks every file, continuing after failures. Returns whether all succeeded.
fn check_files(files: &[PathBuf], expect: Option<Expected>, explain: bool) -> io::Result<bool> {
    let (mut out, mut err) = (io::stdout().lock(), io::stderr().lock());
    let mut all_ok = true;
    for file in files {
        let calls = match jepsen::read_file(file) {
            Ok(calls) => calls,
            Err(error) => {
                writeln!(err, "rdb-check: {error}")?;
                all_ok = false;
                continue;
            }
        };
        let file = file.display();
        let found = match check_linearizable(&calls) {
            Verdict::Linearizable => Expected::Linearizable,
            Verdict::NotLinearizable(explanation) => {
                if explain {
                    writeln!(err, "{file}: {explanation}")?;
                }
                Expected::NotLinearizable
            }
            Verdict::Undecided { why } => {
                writeln!(err, "rdb-check: {file}: undecided: {why}")?;
                all_ok = false;
                continue;
            }
        };
        let name = match found {
            Expected::Linearizable => "linearizable",
            Expected::NotLinearizable => "not_linearizable",
        };
        writeln!(out, "{file} {name}")?;
        all_ok &= expect.is_none_or(|expected| expected == found);
    }
    out.flush()?;
    Ok(all_ok)
}
