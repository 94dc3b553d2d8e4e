//! `flaredb`, the FlareDB command-line client.
//!
//! `cli` parses the command line and dispatches to `cmd`, which has one file per command. `args` defines the
//! global flags.
//!
//! Invariants:
//! - Only data goes to stdout.
//! - Stored and remote text reaches a terminal only through `escape`.
//! - A failure prints its cause and remedy on stderr and exits with a code from `exit`.
//! - A closed pipe (`flaredb scan | head`) is not a failure.

mod args;
mod cli;
mod cmd;
mod demo;
mod escape;
mod exit;
mod location;
mod migration;
mod output;
mod records;
mod signals;
mod stdin;
mod text;

use std::process::ExitCode;

/// Parses the arguments, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    use cmd::lock::supervisor;
    if std::env::args_os().next().is_some_and(|name| name == supervisor::NAME) {
        return supervisor::main();
    }
    let args = cli::Args::of_process();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return exit::report(&exit::Error::io("cannot start", &error)),
    };
    runtime.block_on(cli::run(args)).unwrap_or_else(|error| exit::report(&error))
}
