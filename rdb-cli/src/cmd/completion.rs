//! `flaredb completion SHELL`

use crate::exit::Error;
use crate::output;
use clap::{Args, Command, ValueEnum, ValueHint};
use std::process::ExitCode;

/// Arguments of `completion`.
#[derive(Args, Debug)]
pub(crate) struct Completion {
    shell: Shell,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

impl Completion {
    pub(crate) fn run(&self, flaredb: Command) -> Result<ExitCode, Error> {
        let mut script = Vec::new();
        let mut command = complete_files_only_for_paths(flaredb);
        let generator = match self.shell {
            Shell::Bash => clap_complete::Shell::Bash,
            Shell::Zsh => clap_complete::Shell::Zsh,
            Shell::Fish => clap_complete::Shell::Fish,
        };
        clap_complete::generate(generator, &mut command, "flaredb", &mut script);
        if matches!(self.shell, Shell::Fish) {
            // The generator leaves positional arguments to fish, which would offer file names for them.
            script.extend_from_slice(b"complete -c flaredb -f\n");
            fish_words(&command, &[], &mut script);
        }
        output::raw(&script)?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Disables the shells' fallback to file names. An argument that is not a [`std::path::PathBuf`] completes to its
/// possible values, or to nothing.
fn complete_files_only_for_paths(command: Command) -> Command {
    command
        .mut_args(|arg| {
            let is_unknown = arg.get_value_hint() == ValueHint::Unknown;
            if is_unknown && arg.get_action().takes_values() {
                arg.value_hint(ValueHint::Other)
            } else {
                arg
            }
        })
        .mut_subcommands(complete_files_only_for_paths)
}

/// Appends fish completions for the possible values of positional arguments.
fn fish_words(command: &Command, path: &[&str], script: &mut Vec<u8>) {
    let condition = match path {
        [] => "__fish_flaredb_needs_command".to_owned(),
        [outer] => format!("__fish_flaredb_using_subcommand {outer}"),
        [outer, inner @ ..] => format!(
            "__fish_flaredb_using_subcommand {outer}; and __fish_seen_subcommand_from {}",
            inner.join(" ")
        ),
    };
    for arg in command.get_positionals() {
        let words = arg.get_possible_values();
        let words: Vec<&str> = words.iter().map(|word| word.get_name()).collect();
        if !words.is_empty() {
            let words = words.join(" ");
            let line = format!("complete -c flaredb -n \"{condition}\" -f -a \"{words}\"\n");
            script.extend_from_slice(line.as_bytes());
        }
    }
    for inner in command.get_subcommands() {
        let path: Vec<&str> = path.iter().copied().chain([inner.get_name()]).collect();
        fish_words(inner, &path, script);
    }
}
