//! Groups the commands in `flaredb --help` by who needs them. clap has only one heading for commands.

use clap::Command;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Starter", &["demo", "status", "completion", "help"]),
    ("Key", &["get", "put", "del", "scan", "watch", "cas", "incr", "txn", "lock"]),
    ("Namespace", &["ns", "conflicts", "verify"]),
    ("Data transfer", &["import", "export", "backup"]),
    ("Monitoring", &["top", "events", "slowlog", "debug", "ready", "log-level", "bench"]),
    ("Cluster", &["member", "cluster", "region", "reload", "advance-clock"]),
    ("Security", &["cert", "auth", "token"]),
];

/// clap adds this command only when it parses.
const ABOUT_HELP: &str = "Print this message, or the help of a command";

pub(super) fn with_grouped_help(command: Command) -> Command {
    let (header, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title} commands:{header:#}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or(ABOUT_HELP.to_owned(), ToString::to_string);
            template += &format!("  {literal}{name:13}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Global options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn every_command_is_in_one_group() {
        let mut command = crate::cli::Args::command();
        command.build();
        let shown = command.get_subcommands().filter(|it| !it.is_hide_set());
        let mut names = Vec::from_iter(shown.map(|it| it.get_name()));
        let mut grouped = super::GROUPS.map(|(_, names)| names).concat();
        names.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, names);
    }
}
