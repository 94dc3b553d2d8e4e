//! The ACL rules of a user: the commands that it may run, and the keys and channels that they may name.
//!
//! A rule that could not be enforced exactly is rejected. Passwords and `on` or `off` are the store's concern.

pub mod categories;
pub mod key_flags;
#[cfg(test)]
mod tests;

use crate::args::word;
use crate::command::Command;
use crate::commands::sort;
use crate::glob::Glob;
use bytes::Bytes;
use categories::Categories;
use std::fmt;

const UNKNOWN_NAME: &str = "Unknown command or category name in ACL";
const SYNTAX_ERROR: &str = "Syntax error";

/// The permissions of a user. The default allows nothing.
#[derive(Clone, Default)]
pub struct Rules {
    keys: Vec<KeyPattern>,
    channels: Vec<Pattern>,
    /// The verdict for a command that no rule names.
    allows_others: bool,
    /// The last rule that names a command decides.
    commands: Vec<(bool, Target)>,
}

#[derive(Clone)]
struct Pattern {
    text: String,
    glob: Glob,
}

#[derive(Clone)]
struct KeyPattern {
    pattern: Pattern,
    reads: bool,
    writes: bool,
}

#[derive(Clone, PartialEq)]
enum Target {
    Category(String, Categories),
    Command(String),
    /// A subcommand, or another command with this first argument.
    Argument(String, String),
}

/// Why a command may not run.
#[derive(Debug, PartialEq)]
pub enum Denial {
    /// The command, with its subcommand.
    Command(String),
    /// One of its keys.
    Key(Bytes),
    /// One of its channels or patterns.
    Channel(Bytes),
    /// `BY` or `GET` of `SORT`, which can read any key.
    SortOption(&'static str),
}

impl Denial {
    /// The error, with its code. It names no key, because the log of a client may be public.
    pub fn error(&self, user: &str) -> String {
        match self {
            Denial::Command(_) => format!("NOPERM {}", self.explain(user)),
            Denial::Key(_) => "NOPERM No permissions to access a key".to_owned(),
            Denial::Channel(_) => "NOPERM No permissions to access a channel".to_owned(),
            Denial::SortOption(_) => format!("ERR {}", self.explain(user)),
        }
    }

    /// The text of `ACL DRYRUN`.
    pub fn explain(&self, user: &str) -> String {
        let (name, kind) = match self {
            Denial::Command(name) => {
                return format!("User {user} has no permissions to run the '{name}' command");
            }
            Denial::SortOption(option) => {
                return format!(
                    "{option} option of SORT denied due to insufficient ACL permissions."
                );
            }
            Denial::Key(key) => (key, "key"),
            Denial::Channel(channel) => (channel, "channel"),
        };
        let name = String::from_utf8_lossy(name);
        format!("User {user} has no permissions to access the '{name}' {kind}")
    }
}

impl Pattern {
    fn new(text: &str) -> Result<Pattern, &'static str> {
        if text.contains(|it: char| it == '\0' || it.is_ascii_whitespace() || it == '\x0b') {
            return Err(SYNTAX_ERROR);
        }
        let glob = Glob::new(&text.to_owned().into()).map_err(|_| "The pattern is too long")?;
        Ok(Pattern { text: text.to_owned(), glob })
    }

    fn matches(&self, name: &[u8]) -> bool {
        self.text == "*" || self.glob.matches(name)
    }
}

impl Rules {
    /// Reads what [`Rules`] has displayed. Rules that this release cannot read allow nothing.
    pub fn of(text: &str) -> Rules {
        let mut rules = Rules::default();
        match text.split(' ').try_for_each(|rule| rules.add(rule)) {
            Ok(()) => rules,
            Err(_) => Rules::default(),
        }
    }

    /// Applies one rule of `ACL SETUSER`. An error changes nothing.
    pub fn add(&mut self, rule: &str) -> Result<(), &'static str> {
        match (&*rule.to_ascii_lowercase(), rule.split_at_checked(1).unwrap_or_default()) {
            ("allkeys", _) => return self.add("~*"),
            ("allchannels", _) => return self.add("&*"),
            ("resetkeys", _) => self.keys.clear(),
            ("resetchannels", _) => self.channels.clear(),
            ("allcommands" | "+@all", _) => (self.allows_others, self.commands) = (true, vec![]),
            ("nocommands" | "-@all", _) => (self.allows_others, self.commands) = (false, vec![]),
            // Payloads are always checked.
            (
                "" | "alldbs" | "clearselectors" | "sanitize-payload" | "skip-sanitize-payload",
                _,
            ) => {}
            (lower, _) if lower == "resetdbs" || lower.starts_with("db=") => {
                return Err(
                    "FlareDB has no database rules: use `flaredb token create` with a grant on the namespace",
                );
            }
            (_, ("(", _)) => return Err("FlareDB has no selectors: create a user for each"),
            (_, ("~", pattern)) => self.add_keys("rw", pattern)?,
            (_, ("%", rest)) => {
                let (access, pattern) = rest.split_once('~').ok_or(SYNTAX_ERROR)?;
                self.add_keys(&access.to_ascii_lowercase(), pattern)?;
            }
            (_, ("&", pattern)) => self.add_channels(pattern)?,
            (lower, (sign @ ("+" | "-"), _)) => self.add_command(sign == "+", &lower[1..])?,
            _ => return Err(SYNTAX_ERROR),
        }
        Ok(())
    }

    fn add_keys(&mut self, access: &str, text: &str) -> Result<(), &'static str> {
        if !matches!(access, "r" | "w" | "rw" | "wr") {
            return Err(SYNTAX_ERROR);
        }
        let (pattern, reads, writes) =
            (Pattern::new(text)?, access.contains('r'), access.contains('w'));
        if text == "*" && reads && writes {
            self.keys.clear();
        } else if self.has_all_keys() {
            return Err(
                "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try 'resetkeys' to start with an empty list of patterns",
            );
        }
        match self.keys.iter_mut().find(|it| it.pattern.text == text) {
            Some(known) => {
                (known.reads, known.writes) = (known.reads | reads, known.writes | writes)
            }
            None => self.keys.push(KeyPattern { pattern, reads, writes }),
        }
        // `%R~*` and `%W~*` together are displayed as `~*`, which no pattern may follow.
        if self.has_all_keys() {
            self.keys.retain(|it| it.pattern.text == "*");
        }
        Ok(())
    }

    fn add_channels(&mut self, text: &str) -> Result<(), &'static str> {
        let pattern = Pattern::new(text)?;
        if text == "*" {
            self.channels.clear();
        } else if self.has_all_channels() {
            return Err(
                "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. Try 'resetchannels' to start with an empty list of channels",
            );
        }
        if self.channels.iter().all(|it| it.text != text) {
            self.channels.push(pattern);
        }
        Ok(())
    }

    fn add_command(&mut self, allows: bool, name: &str) -> Result<(), &'static str> {
        let target = match (name.strip_prefix('@'), name.split_once('|')) {
            (Some(name), _) => {
                Target::Category(name.to_owned(), Categories::named(name).ok_or(UNKNOWN_NAME)?)
            }
            (None, Some((command, argument))) => {
                let takes_any = allows
                    && categories::is_known(command)
                    && !categories::has_subcommands(command)
                    && !argument.is_empty()
                    && argument.bytes().all(|it| it.is_ascii_graphic() && it != b'|');
                if !takes_any && !categories::is_known(name) {
                    return Err(UNKNOWN_NAME);
                }
                Target::Argument(command.to_owned(), argument.to_owned())
            }
            (None, None) if categories::is_known(name) => Target::Command(name.to_owned()),
            (None, None) => return Err(UNKNOWN_NAME),
        };
        self.commands.retain(|(_, earlier)| {
            *earlier != target && !matches!(earlier, Target::Argument(it, _) if it == name)
        });
        self.commands.push((allows, target));
        Ok(())
    }

    fn has_all_keys(&self) -> bool {
        self.keys.iter().any(|it| it.pattern.text == "*" && it.reads && it.writes)
    }

    fn has_all_channels(&self) -> bool {
        self.channels.iter().any(|it| it.text == "*")
    }

    /// Whether the command may run with this first argument, which is in lower case.
    pub fn allows(&self, command: &str, argument: &str) -> bool {
        if self.commands.is_empty() {
            return self.allows_others;
        }
        let of_command = Categories::of(command, argument);
        let last = self.commands.iter().rfind(|(_, target)| match target {
            Target::Category(_, category) => of_command.includes(*category),
            Target::Command(name) => name == command,
            Target::Argument(name, first) => name == command && first == argument,
        });
        last.map_or(self.allows_others, |(allows, _)| *allows)
    }

    /// The first arguments that a rule names, and with which the command may run.
    pub fn allowed_arguments(&self, command: &str) -> impl Iterator<Item = &str> {
        self.commands.iter().filter_map(move |(_, target)| match target {
            Target::Argument(name, first) if name == command && self.allows(name, first) => {
                Some(&**first)
            }
            _ => None,
        })
    }

    /// Whether every command of a category may run, apart from those of the category `except`. `all` is a category too.
    pub fn allows_category(&self, name: &str, except: Option<&str>) -> bool {
        let except = except.and_then(Categories::named);
        categories::commands(name).is_some_and(|mut all| {
            all.all(|name| {
                let (command, argument) = name.split_once('|').unwrap_or((name, ""));
                self.allows(command, argument)
                    || except.is_some_and(|it| Categories::of(command, argument).includes(it))
            })
        })
    }

    /// The prefixes of which every key may be read, and whether it may be written too.
    pub fn readable_prefixes(&self) -> impl Iterator<Item = (&str, bool)> {
        self.keys.iter().filter(|it| it.reads).filter_map(|it| {
            let prefix = it.pattern.text.strip_suffix('*')?;
            (it.pattern.glob.prefix() == prefix.as_bytes()).then_some((prefix, it.writes))
        })
    }

    /// Whether a channel may be used. A pattern must be one of the rules' own.
    pub fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.channels.iter().any(|it| match is_pattern {
            true => it.text == "*" || it.text.as_bytes() == name,
            false => it.matches(name),
        })
    }

    /// Checks a call. The number of its arguments has been checked.
    pub fn check(&self, command: &Command, args: &[Bytes]) -> Result<(), Denial> {
        if matches!(command.name, "auth" | "hello" | "quit" | "reset") {
            return Ok(());
        }
        let argument = args.get(1).map(|it| word(it)).unwrap_or_default();
        if !self.allows(command.name, &argument) {
            let full = format!("{}|{argument}", command.name);
            let is_subcommand = categories::is_known(&full);
            return Err(Denial::Command(if is_subcommand { full } else { command.name.into() }));
        }
        if !self.has_all_keys() {
            self.check_keys(command, args)?;
        }
        let channels = match command.name {
            "publish" | "spublish" => &args[1..2],
            "subscribe" | "ssubscribe" | "psubscribe" => &args[1..],
            _ => &[],
        };
        let denied = |name: &&Bytes| !self.allows_channel(name, command.name == "psubscribe");
        channels.iter().find(denied).map_or(Ok(()), |name| Err(Denial::Channel(name.clone())))
    }

    fn check_keys(&self, command: &Command, args: &[Bytes]) -> Result<(), Denial> {
        for (key, flags) in key_flags::of(command, args) {
            let (reads, writes) = (key_flags::reads(flags), key_flags::writes(flags));
            let covers = |it: &KeyPattern| {
                (it.reads || !reads) && (it.writes || !writes) && it.pattern.matches(&key)
            };
            if !self.keys.iter().any(covers) {
                return Err(Denial::Key(key));
            }
        }
        let reads_all = || self.readable_prefixes().any(|(prefix, _)| prefix.is_empty());
        match command.name.starts_with("sort").then(|| sort::option_with_keys(args)).flatten() {
            Some(option) if !reads_all() => Err(Denial::SortOption(option)),
            _ => Ok(()),
        }
    }

    /// The rules for keys, for channels and for commands, as `ACL GETUSER` shows them.
    pub fn describe(&self) -> [String; 3] {
        let keys = self.keys.iter().map(|it| {
            let access = [["", "%W"], ["%R", ""]][usize::from(it.reads)][usize::from(it.writes)];
            format!("{access}~{}", it.pattern.text)
        });
        let channels = self.channels.iter().map(|it| format!("&{}", it.text));
        let sign = |allows: bool| if allows { '+' } else { '-' };
        let commands = self.commands.iter().map(|(allows, target)| match target {
            Target::Category(name, _) => format!("{}@{name}", sign(*allows)),
            Target::Command(name) => format!("{}{name}", sign(*allows)),
            Target::Argument(name, first) => format!("{}{name}|{first}", sign(*allows)),
        });
        let commands = [format!("{}@all", sign(self.allows_others))].into_iter().chain(commands);
        [Vec::from_iter(keys), channels.collect(), commands.collect()].map(|it| it.join(" "))
    }
}

impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [keys, channels, commands] = self.describe();
        let reset = if self.has_all_channels() { "" } else { "resetchannels" };
        let parts = [&*keys, reset, &channels, &commands].into_iter().filter(|it| !it.is_empty());
        f.write_str(&Vec::from_iter(parts).join(" "))
    }
}
