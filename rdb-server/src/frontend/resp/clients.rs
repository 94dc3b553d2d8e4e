//! The `CLIENT` command, and a connection's entry in the list of its store.

use super::failure::{Outcome, err};
use super::session::Session;
use bytes::Bytes;
use rdb_redis::args::word;
use rdb_redis::pubsub::Kind;
use rdb_redis::reply::{Reply, quoted, syntax_error, unknown_subcommand};
use rdb_types::counter::parse_integer;
use std::collections::BTreeSet;

const MAX_NAME_BYTES: usize = 1024;

/// The names that a client gives itself. Empty means none.
#[derive(Default)]
pub(super) struct Names {
    pub(super) client: String,
    library: String,
    library_version: String,
}

/// Checks a name. `what` is the subject of the error.
pub(super) fn parse_name(what: &str, name: &[u8]) -> Outcome<String> {
    if name.len() > MAX_NAME_BYTES || !name.iter().all(u8::is_ascii_graphic) {
        return err(format_args!("{what} cannot contain spaces, newlines or special characters."));
    }
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// The value of a field in a line of `CLIENT LIST`.
fn field<'a>(line: &'a str, name: &str) -> &'a str {
    line.split(' ').find_map(|it| it.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

impl Session {
    /// Updates the connection's entry in the list.
    pub(super) fn describe(&self) {
        let count = |kind| self.subscriber.as_ref().map_or(0, |it| it.topics(kind).len());
        let Names { client, library, library_version } = &self.names;
        let fields = format!(
            "addr={} name={client} db={} namespace={} resp={} flags={} sub={} psub={} ssub={} lib-name={library} lib-ver={library_version}",
            self.origin.address,
            self.database,
            self.namespace,
            2 + u8::from(self.is_resp3),
            if self.subscriber.is_some() { 'P' } else { 'N' },
            count(Kind::Channel),
            count(Kind::Pattern),
            count(Kind::Shard),
        );
        self.listing.update(self.shared.api.token_name(&self.context()), fields);
    }

    pub(super) async fn client(&mut self, args: &[Bytes]) -> Outcome {
        self.describe();
        match (&*word(&args[1]), &args[2..]) {
            ("id", []) => return Ok(Reply::Integer(self.id)),
            ("getname", []) if self.names.client.is_empty() => return Ok(Reply::Nil),
            ("getname", []) => return Ok(Reply::text(&self.names.client)),
            ("info", []) => return Ok(Reply::Verbatim(self.listing.line() + "\n")),
            ("list", filter) => return self.list_clients(filter).await,
            ("unblock", [id, reason @ ..]) if reason.len() <= 1 => return self.unblock(id, reason),
            ("setname", [name]) => self.names.client = parse_name("Client names", name)?,
            ("setinfo", [attribute, value]) => match &*word(attribute) {
                "lib-name" => self.names.library = parse_name("lib-name", value)?,
                "lib-ver" => self.names.library_version = parse_name("lib-ver", value)?,
                _ => return err(format_args!("Unrecognized option {}", quoted(attribute))),
            },
            // Nothing here is evicted or has an access time.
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
        Ok(self.shared.api.unblock(&self.context(), id, is_error)?.into())
    }

    async fn list_clients(&self, filter: &[Bytes]) -> Outcome {
        let wanted: Option<(&str, BTreeSet<String>)> = match filter {
            [] => None,
            [by, kind] if word(by) == "type" => Some(match &*word(kind) {
                "normal" => ("flags", ["N".to_owned()].into()),
                "pubsub" => ("flags", ["P".to_owned()].into()),
                "master" | "primary" | "slave" | "replica" => ("flags", BTreeSet::new()),
                _ => return err(format_args!("Unknown client type {}", quoted(kind))),
            }),
            [by, ids @ ..] if word(by) == "id" && !ids.is_empty() => {
                let ids = ids.iter().map(|id| parse_integer(id).map(|id| id.to_string()));
                Some((
                    "id",
                    ids.collect::<Option<_>>().map_or_else(|| err("Invalid client ID"), Ok)?,
                ))
            }
            _ => return Ok(syntax_error()?),
        };
        let mut lines = self.shared.api.list_clients(&self.context()).await?;
        if let Some((name, values)) = wanted {
            lines.retain(|line| values.contains(field(line, name)));
        }
        Ok(Reply::Verbatim(lines.into_iter().map(|line| line + "\n").collect()))
    }
}
