//! Logs in to one server, and finds out what it is.
//!
//! Invariant: the reply to `AUTH` is never shown, because a server can quote the arguments of a command.

use super::connection::{Connection, INDIVISIBLE_BYTES};
use super::reply::{Failure, Reply};
use super::{Access, Address, Role};
use rdb_redis::dump::Version;
use std::os::unix::ffi::OsStringExt;
use std::time::{Duration, Instant};

const SENTINEL_PASSWORD: &str = "FLAREDB_SENTINEL_PASSWORD";
/// The longest chain of replicas that is followed to its primary.
const MAX_CHAIN: usize = 8;
const POLL: Duration = Duration::from_millis(10);

pub(super) struct Node {
    pub(super) access: Access,
    pub(super) connection: Connection,
    pub(super) info: Info,
    /// `standalone`, `sentinel` or `cluster`.
    pub(super) mode: String,
    pub(super) is_replica: bool,
    /// The replication id and offset that cover what has been read from it, if they are known.
    pub(super) read_through: Option<(String, u64)>,
    /// Its calls of `SWAPDB` before this connection.
    swaps: u64,
    pub(super) has_field_expiry: bool,
}

impl Node {
    /// Whether it has all that was read from `old`: it is in the same replication history, and no further back.
    pub(super) fn continues(&self, old: &Node) -> bool {
        let Some((history, seen)) = &old.read_through else { return false };
        let is_swapped =
            self.info.get("run_id") == old.info.get("run_id") && self.swaps > old.swaps;
        let has =
            |(id, end)| self.info.get(id) == Some(history) && self.info.number(end) >= Some(*seen);
        !is_swapped
            && [("master_replid", "master_repl_offset"), ("master_replid2", "second_repl_offset")]
                .into_iter()
                .any(has)
    }

    /// Records that all that has been read so far is within its present replication offset. Fails after a `SWAPDB`, which has no report.
    pub(super) fn note_offset(&mut self) -> Result<(), Failure> {
        let info = Info::of(&mut self.connection, "all")?;
        if info.calls("swapdb") > self.swaps {
            return fatal("its databases were swapped");
        }
        self.read_through = info.offset();
        Ok(())
    }

    pub(super) fn open(access: Access) -> Result<Node, Failure> {
        let mut connection = Connection::open(&access).map_err(Failure::Fatal)?;
        log_in(&mut connection, &access)?;
        // A server that knows the command reports its missing arguments.
        let has_field_expiry = !matches!(connection.call(&[b"HPTTL"])?, Reply::Error(text) if text.starts_with("ERR unknown command"));
        let mut node = Node {
            access,
            connection,
            info: Info::default(),
            mode: String::new(),
            is_replica: false,
            read_through: None,
            swaps: 0,
            has_field_expiry,
        };
        node.survey()?;
        (node.read_through, node.swaps) = (node.info.offset(), node.info.calls("swapdb"));
        // It could be the other side, and a collection would be replaced while it is read.
        if node.info.get("server_name") == Some("flaredb") {
            return fatal(
                "this is a FlareDB store. To copy one of its namespaces, pipe `flaredb export` to `flaredb import -`",
            );
        }
        // Without this, a replica redirects every read.
        if node.mode == "cluster" && node.access.cluster_node {
            node.connection.call(&[b"READONLY"])?;
        }
        // Otherwise the copy would make every key of a cache look recently used.
        if node.access.role == Role::Source && node.info.eviction().is_some() {
            node.connection.call(&[b"CLIENT", b"NO-TOUCH", b"ON"])?;
        }
        node.connection.origin =
            node.info.get("run_id").map(|id| (node.access.clone(), id.to_owned()));
        Ok(node)
    }

    /// Updates what is known of it.
    pub(super) fn survey(&mut self) -> Result<(), Failure> {
        self.info = Info::of(&mut self.connection, "all")?;
        // An ACL may deny INFO. HELLO, which is always allowed, tells the mode and the role too.
        let mut ask = |known: Option<&str>, name| match known {
            Some(value) => Ok(value.to_owned()),
            None => self.connection.call(&[b"HELLO", b"2"]).map(|it| {
                it.field(name).map(|it| it.escape_ascii().to_string()).unwrap_or_default()
            }),
        };
        self.mode = ask(self.info.mode(), "mode")?;
        self.is_replica = ["slave", "replica"].contains(&&*ask(self.info.get("role"), "role")?);
        Ok(())
    }

    /// Changes when its data may have changed without a report. `SWAPDB` gives none.
    pub(super) fn identity(&self) -> String {
        let facts =
            ["run_id", "master_link_status", "cmdstat_swapdb"].map(|name| self.info.get(name));
        format!("{} {} {facts:?}", self.access.address, self.is_replica)
    }

    /// Unlike [`Node::survey`], this leaves its identity for a refresh to compare.
    pub(super) fn census(&mut self, database: u32) -> Result<Census, Failure> {
        let info = Info::of(&mut self.connection, "all")?;
        Ok(Census {
            keys: info.databases().find(|it| it.0 == database).map_or(0, |it| it.1),
            flushes: info.flushes(),
            swaps: info.calls("swapdb"),
        })
    }

    /// Names that it shares with its replicas, and that do not depend on its address if `INFO` is allowed.
    pub(super) fn names(&self) -> Vec<String> {
        let ids = ["run_id", "master_replid"]
            .into_iter()
            .filter_map(|it| Some(self.info.get(it)?.to_owned()));
        let ids = Vec::from_iter(ids);
        if ids.is_empty() { vec![self.access.address.of_database(0).to_string()] } else { ids }
    }

    /// Waits until a replica has applied all that its primary has by now.
    pub(super) fn await_primary(&self) -> Result<(), Failure> {
        let (mut replica, mut primary) = (Node::open(self.access.clone())?, None::<Node>);
        for _ in 0..MAX_CHAIN {
            let Some(address) = primary.as_ref().unwrap_or(&replica).primary() else { break };
            let opened = Node::open(self.access.at(address.clone()));
            primary =
                Some(opened.or_else(|it| {
                    fatal(&format!("its primary {address}: {}", it.into_message()))
                })?);
        }
        let (goal, began) = (primary.map(|it| it.info).unwrap_or_default(), Instant::now());
        while replica.is_replica {
            match (goal.number("master_repl_offset"), replica.info.number("slave_repl_offset")) {
                (Some(wanted), Some(applied))
                    if goal.get("master_replid") == replica.info.get("master_replid") =>
                {
                    if applied >= wanted {
                        break;
                    }
                    if began.elapsed() > self.access.timeout {
                        return fatal(&format!(
                            "it is still {} bytes behind after --timeout",
                            wanted - applied
                        ));
                    }
                }
                _ => return fatal("INFO does not show that it has its primary's history"),
            }
            std::thread::sleep(POLL);
            replica.survey()?;
        }
        Ok(())
    }

    pub(super) fn primary(&self) -> Option<Address> {
        self.access.address.of_node(self.info.get("master_host")?, self.info.get("master_port")?)
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = Address> {
        let lines = (0..).map_while(|number| self.info.get(&format!("slave{number}")));
        lines.filter_map(|it| self.access.address.of_node(part(it, "ip")?, part(it, "port")?))
    }

    /// The number of keys in a database, if the user may ask for it.
    pub(super) fn count(&mut self, database: u32) -> Result<Option<u64>, Failure> {
        self.connection.select(database)?;
        Ok(self.connection.call(&[b"DBSIZE"])?.integer().ok().map(i64::unsigned_abs))
    }

    /// Whether a hash of a database may have fields that expire. Redis and Valkey name that count differently.
    pub(super) fn may_have_deadlines(&mut self, database: u32) -> Result<bool, Failure> {
        let info = Info::of(&mut self.connection, "keyspace")?;
        let counts = info.get(&format!("db{database}")).unwrap_or_default();
        Ok(self.has_field_expiry
            && part(counts, "subexpiry").or(part(counts, "keys_with_volatile_items")) != Some("0"))
    }

    /// The newest version of a stream's payload that it is known to read.
    pub(super) fn dump_version(&self) -> Version {
        match self.info.version("redis_version") {
            Some(version) if version >= (7, 2) => Version::REDIS_7_2,
            Some((7, _)) => Version::REDIS_7,
            _ => Version::REDIS_5,
        }
    }

    /// A replica answers reads even before its first sync.
    pub(super) fn check_replica(&mut self) -> Result<(), Failure> {
        let why = match self.info.get("master_link_status") {
            Some("up") => return Ok(()),
            Some(_) => "this replica is not connected to its primary",
            None => "this is a replica, and the user may not run INFO to see whether it has synced",
        };
        match self.count(self.access.address.database.unwrap_or(0))? {
            Some(0) => fatal(&format!("{why}. It has no keys, so give the address of the primary")),
            _ if self.access.stale => Ok(()),
            _ => fatal(&format!(
                "{why}. Give the address of the primary, or --stale to copy what the replica has"
            )),
        }
    }
}

/// The size of a database, and the server's counts of what can remove many keys.
pub(super) struct Census {
    keys: u64,
    flushes: u64,
    swaps: u64,
}

impl Census {
    /// The server does not count flushes by database.
    pub(super) fn has_lost(&self, before: &Census) -> bool {
        self.swaps > before.swaps
            || (self.flushes > before.flushes && self.keys * 10 < before.keys * 9)
    }
}

pub(super) fn fatal<T>(why: &str) -> Result<T, Failure> {
    Err(Failure::Fatal(why.to_owned()))
}

fn log_in(
    connection: &mut Connection,
    Access { address, role, .. }: &Access,
) -> Result<(), Failure> {
    let variable = format!("FLAREDB_{role}_PASSWORD").to_uppercase();
    let password = std::env::var_os(&variable).filter(|it| !it.is_empty());
    let login = address.login(password.map(OsStringExt::into_vec));
    let name: &[u8] = if login.is_empty() { b"PING" } else { b"AUTH" };
    let command = Vec::from_iter([name].into_iter().chain(login.iter().map(Vec::as_slice)));
    let hint = match address.is_tls {
        true => {
            &format!("If it requires a client certificate, give --{role}-cert and --{role}-key")
        }
        false => "Check the port, and use rediss:// if it requires TLS",
    };
    let text = match connection.call(&command) {
        Err(Failure::Fatal(why)) => return fatal(&format!("{why}. {hint}")),
        Ok(Reply::Error(text)) => text,
        other => return other.map(drop),
    };
    let [user, password] = ["FLAREDB_SENTINEL_USER", SENTINEL_PASSWORD]
        .map(|it| std::env::var_os(it).filter(|it| !it.is_empty()).map(OsStringExt::into_vec));
    // A server does not say whether it is a Sentinel before the login.
    if password.is_some() && !text.starts_with("DENIED") {
        let command = Vec::from_iter(
            [&b"AUTH"[..]].into_iter().chain(user.as_deref()).chain(password.as_deref()),
        );
        if connection.call(&command).and_then(Reply::check).is_ok() {
            return Ok(());
        }
    }
    match (text.split(' ').next(), login.is_empty()) {
        (Some("DENIED"), _) => {
            fatal("the server is in protected mode, and accepts only local clients")
        }
        (Some("NOAUTH"), true) => fatal(&format!(
            "the server requires a password. Set {variable}, or write redis://USER:PASSWORD@HOST. A Sentinel can have its own, in {SENTINEL_PASSWORD}"
        )),
        (Some("NOPERM"), true) => Ok(()),
        (_, true) => Err(Reply::Error(text).failure()),
        // A Sentinel often has no password, although its servers have one.
        _ if Info::of(connection, "server").is_ok_and(|it| it.mode() == Some("sentinel")) => Ok(()),
        _ if text.contains("without any password configured")
            || text.contains("no password is set") =>
        {
            fatal(&format!("the server has no password. Remove it from the URL or {variable}"))
        }
        _ if text.starts_with("ERR max number of clients") => {
            fatal("the server has too many clients")
        }
        _ => fatal(&format!(
            "the server rejected the user or the password. In a URL, write % as %25. A Sentinel can have its own password, in {SENTINEL_PASSWORD}"
        )),
    }
}

/// The reply of `INFO`, which is empty if the command was denied.
#[derive(Default)]
pub(super) struct Info(String);

impl Info {
    pub(super) fn of(connection: &mut Connection, section: &str) -> Result<Info, Failure> {
        connection.max_string_bytes = INDIVISIBLE_BYTES;
        match connection.call(&[b"INFO", section.as_bytes()])? {
            Reply::Error(text) if text.starts_with("BUSY") => Err(Reply::Error(text).failure()),
            reply => Ok(Info(reply.text().unwrap_or_default())),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
    }

    /// The eviction policy, if there is one.
    pub(super) fn eviction(&self) -> Option<&str> {
        let is_name = |text: &str| text.bytes().all(|it| it.is_ascii_lowercase() || it == b'-');
        self.get("maxmemory_policy").filter(|it| *it != "noeviction" && is_name(it))
    }

    fn calls(&self, command: &str) -> u64 {
        self.get(&format!("cmdstat_{command}"))
            .and_then(|it| part(it, "calls")?.parse().ok())
            .unwrap_or(0)
    }

    pub(super) fn flushes(&self) -> u64 {
        self.calls("flushall") + self.calls("flushdb")
    }

    fn offset(&self) -> Option<(String, u64)> {
        self.get("master_replid").map(str::to_owned).zip(self.number("master_repl_offset"))
    }

    fn mode(&self) -> Option<&str> {
        self.get("redis_mode").or(self.get("server_mode"))
    }

    pub(super) fn version(&self, name: &str) -> Option<(u32, u32)> {
        let mut parts = self.get(name)?.split('.').map_while(|it| it.parse().ok());
        parts.next().zip(parts.next())
    }

    /// The databases that have keys, with their numbers of keys.
    pub(super) fn databases(&self) -> impl Iterator<Item = (u32, u64)> {
        self.0.lines().filter_map(|line| {
            let (number, counts) = line.strip_prefix("db")?.split_once(':')?;
            Some((
                number.parse().ok()?,
                part(counts, "keys")?.parse().ok().filter(|keys| *keys > 0)?,
            ))
        })
    }
}

/// A value from a list such as `keys=2,expires=1`.
fn part<'a>(list: &'a str, name: &str) -> Option<&'a str> {
    list.split(',').find_map(|it| it.strip_prefix(name)?.strip_prefix('='))
}
