//! `flaredb man DIR`: generates the manual pages of both programs from their help, for `make deb`.

use crate::exit::Error;
use clap::{Args, Command, CommandFactory};
use std::path::PathBuf;
use std::process::ExitCode;

/// Arguments of `man`.
#[derive(Args, Debug)]
pub(crate) struct Man {
    /// Output directory, created if missing
    dir: PathBuf,
}

impl Man {
    pub(crate) fn run(&self, flaredb: Command) -> Result<ExitCode, Error> {
        let write = || {
            std::fs::create_dir_all(&self.dir)?;
            for command in [flaredb, rdb_server::config::Cli::command()] {
                clap_mangen::generate_to(indent_list_items(command), &self.dir)?;
            }
            Ok(())
        };
        write().map_err(|error| {
            Error::io(&format!("cannot write manual pages to {}", self.dir.display()), &error)
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Indents list items, because roff joins lines unless they start with a space.
fn indent_list_items(command: Command) -> Command {
    command
        .mut_args(|arg| match arg.get_long_help().map(ToString::to_string) {
            Some(help) => arg.long_help(help.replace("\n- ", "\n  - ")),
            None => arg,
        })
        .mut_subcommands(indent_list_items)
}
