//! Starts a store as redis-server starts: from a `redis.conf`, and from directives on the command line.
//!
//! `rdb_redis_server::directives` has the table of directives. Such a start has the defaults of Redis, below every other source.
//!
//! Invariant: the data directory depends on the port only while no `dir` is given, so that stores on one host stay apart.

mod arguments;
mod file;

pub use arguments::{Arguments, hide_secrets};

use super::Config;
use super::error::{ConfigError, Origin, Problem};
use super::host::Host;
use super::keys::LARGEST_VALUE;
use super::layer::Builder;
use super::secret::Secret;
use super::value::Value;
use file::{Line, Reader};
use rdb_redis_server::directives::{self, MAX_SCRIPT_TIMEOUT, SaveRules, Setting};
use rdb_runtime::units::ByteSize;
use rdb_types::keyspace::Classes;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

const DEFAULT_PORT: u16 = 6379;
const DEFAULT_RDB_FILE: &str = "dump.rdb";
const DEFAULT_MAX_CLIENTS: u64 = 10_000;
const MAX_DATABASES: u64 = 1024;

/// The settings that have no key of their own, because only a start like that of redis-server needs them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Directives {
    /// The further addresses of `bind`, each with whether the machine may lack it.
    pub more_addrs: Vec<(SocketAddr, bool)>,
    /// `unixsocket` and `unixsocketperm`, which is 0 to follow the umask.
    pub unix_socket: Option<(PathBuf, u32)>,
    /// `dbfilename` in `dir`. A new store loads it, and saves write it.
    pub rdb_file: Option<PathBuf>,
    /// `save`.
    pub save: SaveRules,
    /// Whether `shutdown-on-sigterm` and `shutdown-on-sigint` ask for a last save, or for none.
    pub saves_on_signal: [Option<bool>; 2],
    /// Where Redis would keep its append-only files.
    pub aof_paths: Vec<PathBuf>,
    /// With `dir`: the data directory of the same start there without it.
    pub data_dir_without_dir: Option<PathBuf>,
    /// `maxmemory`, for each database.
    pub max_memory: Option<u64>,
    /// `maxmemory-policy`, as FlareDB's name.
    pub policy: Option<String>,
    /// `notify-keyspace-events`.
    pub events: Option<Classes>,
    /// `daemonize`.
    pub daemonize: bool,
    /// `pidfile`.
    pub pid_file: Option<PathBuf>,
    /// `logfile`.
    pub log_file: Option<PathBuf>,
}

impl Config {
    /// Whether only a Unix socket was asked for, so that the port at `addr` must not bypass its permissions.
    pub(crate) fn is_unwanted_port(&self, addr: SocketAddr) -> bool {
        let Directives { unix_socket, more_addrs, .. } = &self.resp.directives;
        unix_socket.is_some()
            && self.resp.addr.is_none()
            && more_addrs.is_empty()
            && addr.port() == 0
    }

    /// The file that `SAVE` writes.
    pub(crate) fn rdb_file(&self) -> PathBuf {
        let given = self.resp.directives.rdb_file.clone();
        given.unwrap_or_else(|| self.store.data_dir.join(DEFAULT_RDB_FILE))
    }
}

/// Applies a setting, and returns the key that it has set.
pub(crate) fn apply_setting(config: &mut Config, setting: Setting) -> &'static str {
    let (resp, limits, slowlog) = (&mut config.resp, &mut config.limits, &mut config.slowlog);
    match setting {
        Setting::IdleTimeout(it) => (resp.timeout = it, "resp.timeout").1,
        Setting::MaxClients(it) => (limits.max_connections = it, "limits.max_connections").1,
        Setting::ProtectedMode(it) => (resp.protected_mode = it, "resp.protected_mode").1,
        Setting::SlowThreshold(it) => (slowlog.threshold = it, "slowlog.threshold").1,
        Setting::SlowRequests(it) => (slowlog.max_len = it, "slowlog.max_len").1,
        Setting::LatencyThreshold(it) => (resp.latency_threshold = it, "resp.latency_threshold").1,
        Setting::LogLevel(it) => (config.log.level = it.to_owned(), "log.level").1,
        Setting::ScriptTimeout(it) => {
            resp.script_timeout =
                if it.is_zero() { MAX_SCRIPT_TIMEOUT } else { it.min(MAX_SCRIPT_TIMEOUT) };
            "resp.script_timeout"
        }
        Setting::MaxValue(it) => {
            limits.max_value = ByteSize::from_bytes(it).min(LARGEST_VALUE);
            "limits.max_value"
        }
        Setting::MaxMemory(it) => (resp.directives.max_memory = Some(it), "").1,
        Setting::Policy(it) => (resp.directives.policy = Some(it), "").1,
        Setting::Save(it) => (resp.directives.save = it, "").1,
        Setting::Events(it) => (resp.directives.events = Some(it), "").1,
    }
}

/// The values of the mapped directives that describe the process, for `CONFIG GET`.
pub(crate) fn mapped_values(config: &Config) -> Vec<(&'static str, String)> {
    let Directives { more_addrs, unix_socket, daemonize, pid_file, log_file, .. } =
        &config.resp.directives;
    let show = |path: Option<&Path>| path.map(|it| it.display().to_string()).unwrap_or_default();
    let rdb_file = std::path::absolute(config.rdb_file()).unwrap_or_default();
    let addrs = config.resp.addr.iter().chain(more_addrs.iter().map(|it| &it.0));
    let levels =
        [("off", "nothing"), ("error", "warning"), ("warn", "warning"), ("info", "notice")];
    let level =
        levels.iter().find(|it| config.log.level.starts_with(it.0)).map_or("debug", |it| it.1);
    vec![
        ("aclfile", show(config.auth.aclfile.as_deref())),
        ("availability-zone", config.store.zone.clone().unwrap_or_default()),
        ("bind", Vec::from_iter(addrs.map(|it| it.ip().to_string())).join(" ")),
        ("daemonize", if *daemonize { "yes" } else { "no" }.to_owned()),
        ("dbfilename", show(rdb_file.file_name().map(Path::new))),
        ("dir", show(rdb_file.parent())),
        ("logfile", show(log_file.as_deref())),
        ("loglevel", level.to_owned()),
        ("pidfile", show(pid_file.as_deref())),
        ("unixsocket", show(unix_socket.as_ref().map(|it| &*it.0))),
        ("unixsocketperm", format!("{:o}", unix_socket.as_ref().map_or(0, |it| it.1))),
    ]
}

/// The directives of a start, in order. The last of each name counts.
pub(super) struct Start(Vec<Line>);

impl Start {
    pub(super) fn read<T: AsRef<[u8]>>(
        arguments: &Arguments,
        read_file: &impl Fn(&Path) -> io::Result<T>,
        host: &dyn Host,
        builder: &mut Builder,
    ) -> Start {
        let read_file = &|path: &Path| read_file(path).map(|it| it.as_ref().to_vec());
        let mut reader =
            Reader { read_file, host, lines: Vec::new(), errors: &mut builder.errors, files: 0 };
        arguments.file.iter().for_each(|path| reader.read(path));
        for words in &arguments.directives {
            reader.add(words.clone(), Origin::Flag(format!("--{}", words[0])));
        }
        Start(reader.lines)
    }

    fn last(&self, name: &str) -> Option<&Line> {
        self.0.iter().rfind(|it| it.name == name)
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.last(name)?.values.first().map(String::as_str).filter(|it| !it.is_empty())
    }

    fn port(&self) -> u16 {
        self.value("port").and_then(|it| it.parse().ok()).unwrap_or(DEFAULT_PORT)
    }

    /// A path of Redis, which starts at `dir`.
    fn path(&self, path: &str) -> PathBuf {
        Path::new(self.value("dir").unwrap_or_default()).join(path)
    }

    /// The data directory for `dir`. Servers of Redis may share one if their files differ.
    fn data_dir(&self) -> PathBuf {
        self.path(&match self.value("dbfilename").filter(|it| *it != DEFAULT_RDB_FILE) {
            Some(name) => format!("flaredb-{}", name.strip_suffix(".rdb").unwrap_or(name)),
            None => "flaredb-data".to_owned(),
        })
    }

    fn default_data_dir(&self) -> String {
        match self.port() {
            DEFAULT_PORT => "data".to_owned(),
            port => format!("data-{port}"),
        }
    }

    /// The lines of `save` add up, and an empty one removes those before it.
    fn save_rules(&self) -> SaveRules {
        let lines = self.0.iter().filter(|it| it.name == "save").map(|it| it.values.join(" "));
        let text = lines.reduce(|all, line| if line.is_empty() { line } else { all + " " + &line });
        // An invalid line has been reported.
        text.as_deref().unwrap_or(SaveRules::DEFAULT).parse().unwrap_or_default()
    }

    /// A store that has its own `data_dir`, and names no place for an RDB file, does not write one into the working directory.
    /// Other stores may share that.
    pub(super) fn drop_default_saves(&self, builder: &mut Builder) {
        let wants_file = ["dir", "dbfilename", "save"].iter().any(|it| self.last(it).is_some());
        let [given, usual] = [&builder.config.store.data_dir, &self.data_dir()]
            .map(|it| std::path::absolute(it).ok());
        if !wants_file && builder.origins.0.contains_key("store.data_dir") && given != usual {
            builder.config.resp.directives.save = SaveRules::default();
        }
    }

    pub(super) fn apply_defaults(&self, builder: &mut Builder) {
        let (config, port) = (&mut builder.config, self.port());
        config.limits.max_connections = DEFAULT_MAX_CLIENTS;
        if port != DEFAULT_PORT {
            config.store.data_dir = Path::new(".").join(self.default_data_dir());
            config.store.addr.set_port(0);
            config.store.http_addr.set_port(0);
        }
    }

    pub(super) fn apply(&self, builder: &mut Builder, host: &dyn Host) {
        let is_last = |line: &&Line| self.last(line.name).is_some_and(|it| std::ptr::eq(it, *line));
        for line in &self.0 {
            // An overridden line is still checked, because its value may be a misplaced file.
            let applied = match line.name == "user" || is_last(&line) {
                true => self.apply_line(line, builder),
                false => self.apply_line(line, &mut Builder::default()).map(|_| ""),
            };
            match applied {
                Ok("") => {}
                Ok(key) => _ = builder.origins.0.insert(key.to_owned(), line.origin.clone()),
                Err(why) => builder.errors.push(line.error(why)),
            }
        }
        let directives = &mut builder.config.resp.directives;
        let path = |name, default| self.path(self.value(name).unwrap_or(default));
        directives.rdb_file = Some(path("dbfilename", DEFAULT_RDB_FILE));
        directives.save = self.save_rules();
        directives.saves_on_signal = ["shutdown-on-sigterm", "shutdown-on-sigint"].map(|name| {
            let words = self.last(name).map(|it| it.values.join(" ").to_ascii_lowercase());
            words?.split(' ').find(|it| it.ends_with("save")).map(|it| it == "save")
        });
        directives.aof_paths =
            vec![path("appenddirname", "appendonlydir"), path("appendfilename", "appendonly.aof")];
        if let Some(line) = self.last("dir").or(self.last("dbfilename")) {
            // Unlike in a TOML file, a relative path starts at the working directory.
            let (path, other) = (self.data_dir(), self.path(&self.default_data_dir()));
            directives.data_dir_without_dir = Some(other);
            builder.config.store.data_dir = std::path::absolute(&path).unwrap_or(path);
            builder.origins.0.insert("store.data_dir".to_owned(), line.origin.clone());
        }
        if let (Err(why), Some(line)) =
            (self.bind(builder, host), self.last("bind").or(self.last("port")))
        {
            builder.errors.push(line.error(why));
        }
    }

    /// Returns the key that it has set, or an empty one.
    fn apply_line(&self, line: &Line, builder: &mut Builder) -> Result<&'static str, String> {
        let (config, text) = (&mut builder.config, line.values.first().map_or("", String::as_str));
        if line.name != "save"
            && let Some(setting) = Setting::parse(line.name, text)?
        {
            let limit = match setting {
                Setting::ScriptTimeout(it) if it.is_zero() || it > MAX_SCRIPT_TIMEOUT => {
                    "a script is stopped after 60 s"
                }
                Setting::MaxValue(it) if it > LARGEST_VALUE.as_bytes() => {
                    "a value has at most 12 MiB"
                }
                _ => "",
            };
            builder.warnings.extend(
                (!limit.is_empty()).then(|| format!("{}: {}: {limit}", line.origin, line.name)),
            );
            return Ok(apply_setting(config, setting));
        }
        let path = (!text.is_empty())
            .then(|| self.path(text))
            .map(|it| std::path::absolute(&it).unwrap_or(it));
        let (given, directives) = (Value::Bare(text.to_owned()), &mut config.resp.directives);
        match line.name {
            "requirepass" => {
                config.auth.requirepass = Secret::password(&given).map_err(|it| it.to_string())?;
                return Ok("auth.requirepass");
            }
            "aclfile" => return Ok((config.auth.aclfile = path, "auth.aclfile").1),
            "user" if line.values.iter().any(|it| it.contains(char::is_whitespace)) => {
                return Err("a rule cannot hold a space: give such a password as #HASH".to_owned());
            }
            "user" => {
                return Ok((config.auth.users.push(line.values.join(" ").into()), "auth.users").1);
            }
            "availability-zone" if !text.is_empty() => {
                config.store.zone = given.zone().map_err(|it| it.to_string())?;
                return Ok("store.zone");
            }
            "databases" => {
                for number in 16..directives::number(text, 1..=MAX_DATABASES)? as u32 {
                    config.resp.databases.entry(number).or_insert_with(|| format!("db{number}"));
                }
            }
            "port" => _ = directives::number(text, 0..=u16::MAX.into())?,
            "dbfilename" if text.is_empty() || text.contains('/') => {
                return Err("it must be a file name".to_owned());
            }
            "dir" if text.is_empty() => return Err("it must be a directory".to_owned()),
            "unixsocketperm" => _ = permissions(text)?,
            "unixsocket" => {
                let mode = self.value("unixsocketperm").and_then(|it| permissions(it).ok());
                directives.unix_socket = path.map(|path| (path, mode.unwrap_or(0)));
            }
            "daemonize" => directives.daemonize = directives::switch(text)?,
            "pidfile" => directives.pid_file = path,
            "logfile" => directives.log_file = path.filter(|_| text != "stdout"),
            _ => {}
        }
        Ok("")
    }

    /// Sets the addresses of the Redis port, unless only another source has.
    fn bind(&self, builder: &mut Builder, host: &dyn Host) -> Result<(), String> {
        let given = self.last("bind").or(self.last("port"));
        if given.is_none() && builder.origin("resp.addr") != Origin::Default {
            return Ok(());
        }
        let names = self.last("bind").map_or("* -::*".to_owned(), |it| it.values.join(" "));
        let mut addrs = Vec::new();
        for name in names.split_whitespace().filter(|_| self.port() != 0) {
            let (name, is_optional) = name.strip_prefix('-').map_or((name, false), |it| (it, true));
            let ip = match name {
                "*" => Some(Ipv4Addr::UNSPECIFIED.into()),
                "::*" => Some(Ipv6Addr::UNSPECIFIED.into()),
                _ => name.parse::<IpAddr>().ok().or_else(|| {
                    let found = host.resolve(&format!("{name}:0")).ok()?;
                    found.into_iter().map(|it| it.ip()).min_by_key(IpAddr::is_ipv6)
                }),
            };
            match ip {
                Some(ip) => addrs.push((SocketAddr::new(ip, self.port()), is_optional)),
                None if is_optional => {}
                None => return Err(format!("{name:?} is not an address or a known host")),
            }
        }
        let resp = &mut builder.config.resp;
        if addrs.is_empty() && resp.directives.unix_socket.is_none() {
            return Err("the store would listen nowhere: give a port, or a unixsocket".to_owned());
        }
        let first = addrs.iter().position(|(_, is_optional)| !is_optional);
        resp.addr = first.map(|at| addrs.remove(at).0);
        resp.directives.more_addrs = addrs;
        builder.host_names.remove("resp.addr");
        builder.origins.0.extend(given.map(|it| ("resp.addr".to_owned(), it.origin.clone())));
        Ok(())
    }
}

fn permissions(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|it| *it <= 0o777);
    mode.ok_or_else(|| "it must be an octal mode, such as 700".to_owned())
}

impl Line {
    fn error(&self, why: String) -> ConfigError {
        let (origin, key) = (self.origin.clone(), self.name.to_owned());
        ConfigError { origin, key, problem: Problem::Inconsistent(why) }
    }
}
