//! `SAVE`, `BGSAVE` and `LASTSAVE`, and the part of the replication protocol by which `redis-cli --rdb` gets a file.
//!
//! Invariant: a replica gets no file, because no stream of changes would follow it.

use super::failure::{Outcome, err};
use super::session::Session;
use super::{Port, databases};
use crate::store::{Download, Save};
use bytes::Bytes;
use rand::RngExt;
use rdb_redis::args::word;
use rdb_redis::reply::{Reply, quoted, syntax_error};
use rdb_runtime::tasks::in_place;
use std::io::Read;

const CHUNK_BYTES: u64 = 256 << 10;
const NO_REPLICAS: &str =
    "FlareDB does not feed Redis replicas: use `flaredb export --follow redis://HOST:PORT`";

/// What a client has said with `REPLCONF`.
#[derive(Default)]
pub(super) struct Replication {
    is_replica: bool,
    only_functions: bool,
    /// The bytes that end the file, if the client accepts that instead of a size. Only then does redis-cli truncate the file
    /// that it overwrites.
    end_mark: Option<String>,
    /// Set once the client has been given a file.
    pub(super) on_end: Option<tokio_util::sync::DropGuard>,
}

impl Session {
    pub(super) async fn save(&self, name: &str, args: &[Bytes]) -> Outcome {
        let redis = &self.shared.redis;
        let how = match (name, &args[1..]) {
            ("lastsave", _) => return Ok(redis.control.saves().last_at.into()),
            ("save", _) => Save::Now,
            (_, []) => Save::InBackground,
            (_, [option]) if word(option) == "schedule" => Save::Scheduled,
            _ => syntax_error()?,
        };
        let has_started =
            redis.control.save(&self.context(), databases::all(redis).await?, how).await?;
        let state = if has_started { "started" } else { "scheduled" };
        Ok(if how == Save::Now {
            Reply::ok()
        } else {
            Reply::Status(format!("Background saving {state}"))
        })
    }

    pub(super) async fn replicate(&mut self, name: &str, args: &[Bytes]) -> Outcome {
        self.replication.is_replica |= name == "psync";
        if name == "replconf" {
            let (options, []) = args[1..].as_chunks() else { return Ok(syntax_error()?) };
            for [option, value] in options {
                match (&*word(option), &*word(value)) {
                    ("capa", "eof") => {
                        let random: u128 = rdb_runtime::tasks::random().random();
                        self.replication.end_mark = Some(format!("{random:040x}"));
                    }
                    ("capa" | "rdb-only" | "version", _) => {}
                    ("rdb-filter-only", "functions") => self.replication.only_functions = true,
                    ("listening-port" | "ip-address", _) => self.replication.is_replica = true,
                    _ => {
                        return err(format_args!(
                            "Unrecognized REPLCONF option: {}",
                            quoted(option)
                        ));
                    }
                }
            }
        }
        if self.replication.is_replica {
            return err(NO_REPLICAS);
        }
        if name == "sync" {
            self.start_download().await?;
            return Ok(Reply::Push(Vec::new()));
        }
        Ok(Reply::ok())
    }

    async fn start_download(&mut self) -> Outcome<()> {
        let (redis, context) = (&self.shared.redis, self.context());
        let mut databases = databases::all(redis).await?;
        // A Redis Cluster has one database, and would not load a file with more.
        databases.retain(|number, _| *number == 0 || self.shared.kind != Port::Cluster);
        let Download { file, on_end } =
            redis.control.dump(&context, databases, self.replication.only_functions).await?;
        let size = file
            .metadata()
            .or_else(|error| err(format_args!("cannot read the RDB file: {error}")))?
            .len();
        let mark = self.replication.end_mark.as_ref();
        let end = mark.map_or_else(|| size.to_string(), |mark| format!("EOF:{mark}"));
        self.output.push_encoded(format!("${end}\r\n").as_bytes());
        (self.download, self.replication.on_end) = (Some(file), on_end);
        Ok(())
    }

    /// Sends the next part of the file. The connection closes after the last, or early if its login has ended.
    pub(super) fn continue_download(&mut self) {
        let Some(file) = self.download.as_ref() else { return };
        let mut chunk = Vec::new();
        let read = in_place(true, || file.take(CHUNK_BYTES).read_to_end(&mut chunk));
        match read.ok().filter(|_| self.is_logged_in()) {
            Some(1..) => return self.output.push_encoded(&chunk),
            Some(0) => {
                let mark = self.replication.end_mark.take().unwrap_or_default();
                self.output.push_encoded(mark.as_bytes());
            }
            None => {}
        }
        (self.download, self.is_closing) = (None, true);
    }
}
