//! Separates the arguments that are for redis-server from the flags of `rdb-server`.

use super::super::Cli;
use super::super::secret::HIDDEN;
use super::file::split;
use clap::CommandFactory;
use rdb_redis_server::directives;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

/// The flags that both programs have.
const SHARED: [&str; 2] = ["requirepass", "aclfile"];

/// The flags and directives whose values can hold a password.
const SECRET: [&str; 7] = [
    "acl-user",
    "masterauth",
    "primaryauth",
    "requirepass",
    "tls-client-key-file-pass",
    "tls-key-file-pass",
    "user",
];

/// The flags whose value may end in `.conf`. Most of them read the file, and so reject a misplaced configuration.
const MAY_BE_CONF: [&str; 10] = [
    "aclfile",
    "cluster-config-file",
    "config",
    "include",
    "requirepass-file",
    "root-token-file",
    "survivors",
    "tls-ca",
    "tls-cert",
    "tls-key",
];

/// The arguments of a start like that of redis-server.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Arguments {
    pub(super) file: Option<PathBuf>,
    /// Each directive, as its name and its values.
    pub(super) directives: Vec<Vec<String>>,
}

impl fmt::Debug for Arguments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Arguments").field("file", &self.file).finish_non_exhaustive()
    }
}

fn is_server(name: &OsString) -> bool {
    Path::new(name).file_name().is_some_and(|it| it == "redis-server" || it == "valkey-server")
}

fn is_flag(arg: &OsString) -> bool {
    arg.as_encoded_bytes().starts_with(b"--")
}

/// Finds a flag that lacks its value, and so would take the configuration file that follows it. `--flag=x.conf` is a value.
fn flag_before_conf_file(args: &[OsString]) -> Option<&str> {
    args.array_windows().find_map(|[flag, value]| {
        let name = flag
            .to_str()?
            .trim_end()
            .strip_prefix("--")
            .filter(|name| !name.contains(['=', ' ']))?;
        let may_be_conf = MAY_BE_CONF.iter().any(|known| known.eq_ignore_ascii_case(name));
        let is_conf = !is_flag(value) && value.as_encoded_bytes().ends_with(b".conf");
        (is_conf && !may_be_conf).then_some(name)
    })
}

/// A command line with a placeholder for every value that can hold a password.
pub fn hide_secrets(args: &[OsString]) -> Vec<OsString> {
    hide_values(args, &SECRET)
}

fn hide_values(args: &[OsString], names: &[&str]) -> Vec<OsString> {
    let (mut args, mut shown) = (args.iter().peekable(), Vec::new());
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy();
        let flag = text.split(['=', ' ']).next().unwrap_or_default();
        let name = flag.strip_prefix("--").unwrap_or_default();
        if !names.iter().any(|it| it.eq_ignore_ascii_case(name)) {
            shown.push(arg.clone());
            continue;
        }
        // A password may begin with dashes.
        args.next_if(|_| text == "--requirepass");
        while args.next_if(|it| !is_flag(it)).is_some() {}
        shown.extend([flag.into(), HIDDEN.into()]);
    }
    shown
}

impl Cli {
    /// Parses a command line, which may hold a `redis.conf` and directives of Redis.
    ///
    /// # Errors
    /// As [`clap::Parser::try_parse_from`].
    pub fn from_args(args: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
        let args = Vec::from_iter(args);
        // A value would take in the other flags, and the store would start without them. Only the password may look like that.
        let has_inner_flag = |arg: &OsString| {
            arg.to_string_lossy().split(char::is_whitespace).skip(1).any(|it| it.starts_with("--"))
        };
        let without_password = hide_values(&args, &["requirepass"]);
        if without_password.iter().skip(1).any(has_inner_flag) {
            let text = "one argument holds several flags: give each flag and each value as an argument of its own";
            return Err(Cli::command().error(clap::error::ErrorKind::InvalidValue, text));
        }
        if let Some(name) = flag_before_conf_file(&without_password) {
            let text = format!(
                "the argument after --{name} is a .conf file: give that as the first argument or, if it is the flag's value, join the two with ="
            );
            return Err(Cli::command().error(clap::error::ErrorKind::InvalidValue, text));
        }
        let mut args = args.into_iter().peekable();
        let mut own = Vec::from_iter(args.next());
        // A container's command may begin with the program's name.
        let is_named = args.next_if(is_server).is_some() || own.iter().any(is_server);
        own.extend(args.next_if(|it| it == "-v").map(|_| "--version".into()));
        let file = args.next_if(|it| !it.as_encoded_bytes().starts_with(b"-")).map(PathBuf::from);
        let mut redis = Arguments { file, directives: Vec::new() };
        let (command, mut has_own_flag) = (Cli::command(), false);
        while let Some(arg) = args.next() {
            let text = arg.to_string_lossy().into_owned();
            let (name, value) =
                text.split_once('=').map_or((&*text, None), |it| (it.0, Some(it.1)));
            let name = name.strip_prefix("--").unwrap_or_default();
            let flag = command.get_arguments().find(|it| it.get_long() == Some(name));
            // As in Redis, one argument may hold a directive with its values.
            let whole = name.contains(' ').then(|| split(&text.as_bytes()[2..])).flatten();
            let mut words = match whole.filter(|it| !it.is_empty()) {
                Some(words) => {
                    words.iter().map(|it| String::from_utf8_lossy(it).into_owned()).collect()
                }
                None => Vec::from_iter([name].into_iter().chain(value).map(str::to_owned)),
            };
            if flag.is_some() || directives::find(&words[0]).is_none() {
                has_own_flag |= !SHARED.contains(&name);
                own.push(arg);
                let takes_value = flag.is_some_and(|it| it.get_action().takes_values());
                let is_value = |it: &OsString| name == "requirepass" || !is_flag(it);
                own.extend(args.next_if(|it| takes_value && value.is_none() && is_value(it)));
                continue;
            }
            let values = std::iter::from_fn(|| args.next_if(|it| !is_flag(it)));
            words.extend(values.map(|it| it.to_string_lossy().into_owned()));
            redis.directives.push(words);
        }
        let only_shared = own.len() > 1 && !has_own_flag;
        let is_redis = is_named || only_shared || redis != Arguments::default();
        // Redis takes the last of a repeated directive.
        let command = command.mut_args(|it| match SHARED.contains(&it.get_id().as_str()) {
            true => it.clone().overrides_with(it.get_id()),
            false => it,
        });
        let matches = command.try_get_matches_from(own)?;
        let cli = <Cli as clap::FromArgMatches>::from_arg_matches(&matches)?;
        Ok(Cli { redis: is_redis.then_some(redis), ..cli })
    }
}
