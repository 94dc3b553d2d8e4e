//! Logs in to the source, selects its database, and checks that it is a server whose keys can be copied.
//!
//! Invariant: the reply to `AUTH` is never shown, because a server can quote the arguments of a command.

use super::connection::Connection;
use super::reply::{Failure, Reply};
use super::{Address, Flags, PASSWORD_VARIABLE};
use crate::text;
use std::os::unix::ffi::OsStringExt;

/// What is known of the source before its keys are read.
pub(super) struct Survey {
    /// The number of keys, if the user may ask for it.
    pub(super) keys: Option<u64>,
    /// Whether a hash may have fields that expire.
    pub(super) has_field_expiry: bool,
    /// Messages about data that this import does not cover.
    pub(super) notes: Vec<String>,
}

pub(super) fn prepare(
    connection: &mut Connection,
    address: &Address,
    flags: &Flags,
) -> Result<Survey, Failure> {
    log_in(connection, address)?;
    // An ACL may deny INFO. HELLO, which is always allowed, tells the mode and the role too.
    let info = Info(connection.call(&[b"INFO"])?.text().unwrap_or_default());
    let mut ask = |known: Option<&str>, name| match known {
        Some(value) => Ok(value.to_owned()),
        None => connection.call(&[b"HELLO", b"2"]).map(|it| field(it, name).unwrap_or_default()),
    };
    let mode = ask(info.get("redis_mode").or(info.get("server_mode")), "mode")?;
    let role = ask(info.get("role"), "role")?;
    match mode.as_str() {
        // It could be the target itself, and a collection would be replaced while it is read.
        _ if info.get("server_name") == Some("flaredb") => {
            return fatal(
                "this is a FlareDB store. To copy one of its namespaces, pipe `flaredb export` to `flaredb import -`",
            );
        }
        "sentinel" => {
            return fatal(
                "this is a Sentinel, which holds no data. Give the address of the primary, which `SENTINEL GET-MASTER-ADDR-BY-NAME` shows",
            );
        }
        "cluster" if !flags.cluster_node => {
            let nodes = connection.call(&[b"CLUSTER", b"NODES"])?.text().unwrap_or_default();
            return fatal(&format!(
                "this is a node of a Redis Cluster, which holds only a part of the keys. Run the import with --cluster-node once for each primary{}",
                primaries(&nodes)
            ));
        }
        // Without this, a replica redirects every read.
        "cluster" => drop(connection.call(&[b"READONLY"])?),
        _ => {}
    }
    let database = address.database.to_string();
    if address.database > 0
        && let Reply::Error(text) = connection.call(&[b"SELECT", database.as_bytes()])?
    {
        return fatal(&format!("cannot select database {database}: {text}"));
    }
    let keys = connection.call(&[b"DBSIZE"])?.integer().ok().map(i64::unsigned_abs);
    if ["slave", "replica"].contains(&role.as_str()) {
        check_replica(&info, keys, flags.stale)?;
    }
    // A server that knows the command reports its missing arguments.
    let probe = connection.call(&[b"HPTTL"])?;
    let is_unknown =
        matches!(&probe, Reply::Error(text) if text.starts_with("ERR unknown command"));
    let has_field_expiry = !is_unknown && info.expiring_hashes(address.database) != Some(0);
    Ok(Survey { keys, has_field_expiry, notes: info.notes(address.database) })
}

/// A replica answers reads even before its first sync.
fn check_replica(info: &Info, keys: Option<u64>, accepts_stale: bool) -> Result<(), Failure> {
    let why = match info.get("master_link_status") {
        Some("up") => return Ok(()),
        Some(_) => "this replica is not connected to its primary",
        None => "this is a replica, and the user may not run INFO to see whether it has synced",
    };
    match keys {
        Some(0) => fatal(&format!("{why}. It has no keys, so give the address of the primary")),
        _ if accepts_stale => Ok(()),
        _ => fatal(&format!(
            "{why}. Give the address of the primary, or --stale to copy what the replica has"
        )),
    }
}

fn fatal<T>(why: &str) -> Result<T, Failure> {
    Err(Failure::Fatal(why.to_owned()))
}

fn log_in(connection: &mut Connection, address: &Address) -> Result<(), Failure> {
    let variable = std::env::var_os(PASSWORD_VARIABLE).filter(|it| !it.is_empty());
    let login = address.login(variable.map(OsStringExt::into_vec));
    let name: &[u8] = if login.is_empty() { b"PING" } else { b"AUTH" };
    let command = Vec::from_iter([name].into_iter().chain(login.iter().map(Vec::as_slice)));
    let hint = match address.is_tls {
        true => "If it requires a client certificate, give --source-cert and --source-key",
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
            "the server requires a password. Set {PASSWORD_VARIABLE}, or write redis://USER:PASSWORD@HOST"
        )),
        (Some("NOPERM"), true) => Ok(()),
        (_, true) => Err(Reply::Error(text).failure()),
        _ if text.contains("without any password configured")
            || text.contains("no password is set") =>
        {
            fatal(&format!(
                "the server has no password. Remove it from the URL or {PASSWORD_VARIABLE}"
            ))
        }
        _ if text.starts_with("ERR max number of clients") => {
            fatal("the server has too many clients")
        }
        _ => fatal("the server rejected the user or the password. In a URL, write % as %25"),
    }
}

fn field(reply: Reply, wanted: &'static str) -> Option<String> {
    let mut pairs = reply.pairs().ok()?.into_iter();
    pairs.find(|(name, _)| *name == Reply::Text(wanted.into()))?.1.text().ok()
}

/// Lists the primaries that have slots, from the reply of `CLUSTER NODES`.
fn primaries(nodes: &str) -> String {
    let primary = |line: &str| match Vec::from_iter(line.split(' '))[..] {
        [_, address, flags, _, _, _, _, _, _, ..] if flags.contains("master") => {
            let address = address.split('@').next().filter(|it| !it.starts_with(':'));
            Some(address.map_or("this node".to_owned(), |it| text::cell(it.as_bytes())))
        }
        _ => None,
    };
    match Vec::from_iter(nodes.lines().filter_map(primary)).join(", ") {
        list if list.is_empty() => list,
        list => format!(": {list}"),
    }
}

/// The reply of `INFO`, which is empty if the command was denied.
struct Info(String);

impl Info {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    /// The number of hashes with fields that expire, under its name in Redis or in Valkey.
    fn expiring_hashes(&self, database: u32) -> Option<u64> {
        let counts = self.get(&format!("db{database}"))?;
        count(counts, "subexpiry").or(count(counts, "keys_with_volatile_items"))
    }

    fn notes(&self, database: u32) -> Vec<String> {
        let other = |line: &str| {
            let (number, counts) = line.strip_prefix("db")?.split_once(':')?;
            let number = number.parse::<u32>().ok().filter(|number| *number != database)?;
            let keys = count(counts, "keys").filter(|keys| *keys > 0)?;
            Some(format!("{number} ({})", super::keys(keys)))
        };
        let others = Vec::from_iter(self.0.lines().filter_map(other)).join(", ");
        let mut notes = Vec::new();
        if !others.is_empty() {
            notes.push(format!("other databases need an import of their own: {others}"));
        }
        if self.get("master_link_status") == Some("down") {
            notes.push("this replica has lost its primary, so its data may be old".to_owned());
        }
        notes
    }
}

/// A number from a list such as `keys=2,expires=1`.
fn count(counts: &str, name: &str) -> Option<u64> {
    counts.split(',').find_map(|it| it.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_primaries_with_slots_are_listed() {
        let nodes = "a 10.0.0.1:7000@17000,one myself,master - 0 0 1 connected 0-99 200\n\
                     b 10.0.0.2:7000@17000 slave a 0 0 1 connected\n\
                     c 10.0.0.3:7000@17000 master - 0 0 2 connected\n\
                     d 10.0.0.4:7000@17000 master - 0 0 3 connected 100-199\n";
        assert_eq!(primaries(nodes), ": 10.0.0.1:7000, 10.0.0.4:7000");
    }

    #[test]
    fn info_shows_what_the_import_does_not_cover() {
        let text = "master_link_status:down\r\ndb0:keys=5,subexpiry=2\r\ndb1:keys=1,keys_with_volatile_items=0\r\ndb10:keys=7\r\n";
        let info = Info(text.to_owned());
        assert_eq!([0, 1, 10].map(|it| info.expiring_hashes(it)), [Some(2), Some(0), None]);
        let notes = info.notes(0);
        assert!(notes[0].ends_with(": 1 (1 key), 10 (7 keys)") && notes[1].contains("replica"));
    }
}
