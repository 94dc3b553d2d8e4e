//! The `CLIENT` command, and a connection's entry in the list of its store.

mod filters;

use super::failure::{Outcome, err};
use super::session::Session;
use crate::clients::{Settings, passes};
use bytes::Bytes;
use rdb_proto::raft::PauseClients;
use rdb_redis::args::word;
use rdb_redis::pubsub::Kind;
use rdb_redis::reply::{Reply, help, quoted, syntax_error, unknown_subcommand};
use rdb_types::counter::parse_integer;

const MAX_NAME_BYTES: usize = 1024;

const HELP: &[&str] = &[
    "GETNAME | ID | INFO",
    "    Show this connection's name, its id, or its line of LIST.",
    "KILL <ip:port>",
    "KILL <filter> <value> [<filter> <value> ...]",
    "    Close the matching connections on all stores. SKIPME defaults to YES.",
    "LIST [<filter> <value> ...]",
    "    Describe the matching connections of all stores. The filters are SKIPME, MAXAGE and IDLE, and with an",
    "    optional prefix NOT-: ID, TYPE, USER, ADDR, LADDR, IP, NAME, LIB-NAME, LIB-VER, DB and FLAGS.",
    "NO-EVICT (ON|OFF) | NO-TOUCH (ON|OFF)",
    "    Accepted, with no effect.",
    "PAUSE <milliseconds> [WRITE|ALL] | UNPAUSE",
    "    Hold back the commands of the Redis clients of all stores, or release them.",
    "REPLY (ON|OFF|SKIP)",
    "    Send replies, send none, or leave out that of the next command.",
    "SETINFO (LIB-NAME|LIB-VER) <value> | SETNAME <name>",
    "    Label this connection.",
    "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> ...] [OPTIN|OPTOUT] [NOLOOP]",
    "CACHING (YES|NO) | GETREDIR | TRACKINGINFO",
    "    Control client-side caching.",
    "UNBLOCK <id> [TIMEOUT|ERROR]",
    "    End the wait of a blocked connection to this store.",
];

/// The names that a client gives itself. Empty means none.
#[derive(Default)]
pub(super) struct Names {
    pub(super) client: String,
    pub(super) library: String,
    library_version: String,
}

/// The setting of `CLIENT REPLY`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Replies {
    /// They are sent after this many have been left out.
    After(u8),
    Off,
}

impl Replies {
    pub(super) const ON: Replies = Replies::After(0);

    /// Counts a reply, and returns whether it is sent.
    pub(super) fn pass(&mut self) -> bool {
        let is_on = *self == Replies::ON;
        if let Replies::After(count @ 1..) = self {
            *count -= 1;
        }
        is_on
    }
}

/// Checks a name. `what` is the subject of the error.
pub(super) fn parse_name(what: &str, name: &[u8]) -> Outcome<String> {
    if name.len() > MAX_NAME_BYTES || !name.iter().all(u8::is_ascii_graphic) {
        return err(format_args!("{what} cannot contain spaces, newlines or special characters."));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

impl Session {
    /// Updates the connection's entry in the list.
    pub(super) fn describe(&self) {
        let count = |kind| self.subscriber.as_ref().map_or(0, |it| it.topics(kind).len());
        self.listing.update(Settings {
            token: self.shared.redis.access.token_name(&self.context()),
            name: self.names.client.clone(),
            library: self.names.library.clone(),
            library_version: self.names.library_version.clone(),
            database: self.database,
            namespace: self.namespace.clone(),
            is_resp3: self.is_resp3,
            is_monitor: self.monitor.is_some(),
            redirect: self.tracking.as_ref().map(|it| it.redirect()),
            subscriptions: [Kind::Channel, Kind::Pattern, Kind::Shard].map(count),
        });
    }

    pub(super) async fn client(&mut self, args: &[Bytes]) -> Outcome {
        self.describe();
        match (&*word(&args[1]), &args[2..]) {
            ("id", []) => return Ok(Reply::Integer(self.id)),
            ("getname", []) if self.names.client.is_empty() => return Ok(Reply::Nil),
            ("getname", []) => return Ok(Reply::text(&self.names.client)),
            ("info", []) => return Ok(Reply::Verbatim(self.listing.line() + "\n")),
            ("list", filter) => return self.list_clients(filter).await,
            ("kill", [address]) => {
                if self.kill_clients(&["addr".into(), address.clone()], false).await? == 0 {
                    return err("No such client");
                }
            }
            ("kill", filter @ [_, ..]) => return Ok(self.kill_clients(filter, true).await?.into()),
            ("help", []) => return Ok(help("CLIENT", HELP)),
            ("unblock", [id, reason @ ..]) if reason.len() <= 1 => return self.unblock(id, reason),
            ("setname", [name]) => self.names.client = parse_name("Client names", name)?,
            ("setinfo", [attribute, value]) => match &*word(attribute) {
                "lib-name" => self.names.library = parse_name("lib-name", value)?,
                "lib-ver" => self.names.library_version = parse_name("lib-ver", value)?,
                _ => return err(format_args!("Unrecognized option {}", quoted(attribute))),
            },
            ("tracking", [switch, options @ ..]) => self.set_tracking(switch, options).await?,
            ("caching", [answer]) => self.set_caching(answer)?,
            ("trackinginfo", []) => return Ok(self.tracking_info()),
            ("getredir", []) => {
                return Ok(Reply::Integer(self.tracking.as_ref().map_or(-1, |it| it.redirect())));
            }
            ("reply", [mode]) => {
                self.replies = match &*word(mode) {
                    "on" => Replies::ON,
                    // This command gets no reply either.
                    "skip" if self.replies != Replies::Off => Replies::After(2),
                    "off" | "skip" => Replies::Off,
                    _ => syntax_error()?,
                }
            }
            ("pause", [timeout, mode @ ..]) if mode.len() <= 1 => {
                let Some(timeout_ms) = parse_integer(timeout).and_then(|it| it.try_into().ok())
                else {
                    return err("timeout is not an integer or out of range");
                };
                let only_writes = match mode.first().map(|it| word(it)).as_deref() {
                    None | Some("all") => false,
                    Some("write") => true,
                    Some(_) => return err("CLIENT PAUSE mode must be WRITE or ALL"),
                };
                let pause = PauseClients { timeout_ms, only_writes, ends: false };
                self.shared.redis.control.pause_clients(&self.context(), pause).await?;
            }
            ("unpause", []) => {
                let resume = PauseClients { ends: true, ..PauseClients::default() };
                self.shared.redis.control.pause_clients(&self.context(), resume).await?;
            }
            ("no-evict" | "no-touch", [_]) => {}
            _ => return Ok(unknown_subcommand(args)?),
        }
        Ok(Reply::ok())
    }

    fn unblock(&self, id: &[u8], reason: &[Bytes]) -> Outcome {
        let is_error = match reason.first().map(|reason| word(reason)).as_deref() {
            None | Some("timeout") => false,
            Some("error") => true,
            Some(_) => return err("CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
        };
        let Some(id) = parse_integer(id) else {
            return err("value is not an integer or out of range");
        };
        Ok(self.shared.redis.unblock(&self.context(), id, is_error)?.into())
    }

    async fn list_clients(&self, args: &[Bytes]) -> Outcome {
        let filters = filters::parse(args, self.id, false)?;
        let lines = self.shared.redis.control.list_clients(&self.context(), filters).await?;
        Ok(Reply::Verbatim(lines.into_iter().map(|line| line + "\n").collect()))
    }

    /// Returns the number of connections that it closed. This one closes after its reply.
    async fn kill_clients(&mut self, args: &[Bytes], skips_caller: bool) -> Outcome<u64> {
        let mut filters = filters::parse(args, self.id, skips_caller)?;
        let kills_caller = passes(&self.listing.line(), &filters);
        filters.extend(kills_caller.then(|| filters::other_than(self.id)));
        let others = self.shared.redis.control.kill_clients(&self.context(), filters).await?;
        self.is_closing |= kills_caller;
        Ok(others + u64::from(kills_caller))
    }
}
