//! Logs in to one server, and finds out what it is.
//!
//! Invariant: the reply to `AUTH` is never shown, because a server can quote the arguments of a command.

use super::connection::{Connection, INDIVISIBLE_BYTES};
use super::reply::{Failure, Reply};
use super::{Access, Address};
use rdb_redis::dump::Version;
use std::os::unix::ffi::OsStringExt;

pub(super) struct Node {
    pub(super) access: Access,
    pub(super) connection: Connection,
    pub(super) info: Info,
    /// `standalone`, `sentinel` or `cluster`.
    pub(super) mode: String,
    pub(super) is_replica: bool,
    pub(super) has_field_expiry: bool,
}

impl Node {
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
            has_field_expiry,
        };
        node.survey()?;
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
    match (text.split(' ').next(), login.is_empty()) {
        (Some("DENIED"), _) => {
            fatal("the server is in protected mode, and accepts only local clients")
        }
        (Some("NOAUTH"), true) => fatal(&format!(
            "the server requires a password. Set {variable}, or write redis://USER:PASSWORD@HOST"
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
        _ => fatal("the server rejected the user or the password. In a URL, write % as %25"),
    }
}

/// The reply of `INFO`, which is empty if the command was denied.
#[derive(Default)]
pub(super) struct Info(String);

impl Info {
    fn of(connection: &mut Connection, section: &str) -> Result<Info, Failure> {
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
