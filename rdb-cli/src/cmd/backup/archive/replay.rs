//! Turns the point of an archive at some time into an ordinary backup, through a temporary database.
//!
//! Invariant: every file of the chain has been read and checked when the backup is returned.

use super::index::Index;
use super::name::Entry;
use super::time::Time;
use super::{Archive, file};
use crate::cmd::backup::format::Encoder;
use crate::exit::{self, Error};
use crate::location::{Identities, Input, Keys, Location};
use crate::records::now_ms;
use crate::signals::Signals;
use clap::Args;
use futures::StreamExt;
use rdb_proto::archive::{Namespace, Point};
use rdb_proto::backup::Block;
use rdb_region::archive::Replay;
use rdb_status::text::{age, utc};
use rdb_storage::{RocksEngine, RocksOptions};
use std::io::{BufWriter, Seek, Write};
use std::sync::Arc;
use tempfile::TempDir;

const DATABASE_MEMORY_BYTES: usize = 192 << 20;

/// The flags that select a point of an archive.
#[derive(Args, Debug)]
pub(crate) struct At {
    /// FILE is an archive: use its last point by this time, such as 2027-01-05T10:31:07Z, '10m ago' or latest
    #[arg(long, value_name = "TIME")]
    at: Option<Time>,
    /// Use only the keys that begin with this
    #[arg(long)]
    prefix: Option<String>,
    /// With --at, use only a point that has all strong namespaces from one instant
    #[arg(long, requires = "at")]
    aligned: bool,
}

impl At {
    pub(crate) fn is_archive(&self) -> bool {
        self.at.is_some()
    }

    pub(crate) fn prefix(&self) -> Option<&str> {
        self.prefix.as_deref()
    }

    /// Opens a backup file, or makes one from an archive. `only` names the namespace that is needed.
    pub(crate) async fn open(
        &self,
        location: &Location,
        identities: &Identities,
        (only, accepts_missing): (Option<&str>, bool),
    ) -> Result<Input, Error> {
        let Some(time) = self.at else {
            if matches!(location, Location::Path(path) if path.is_dir()) {
                return Err(Error::Io(format!(
                    "cannot read {location}: it is a directory. If it is an archive, give --at TIME or --at latest"
                )));
            }
            return location.open(identities).await;
        };
        let (archive, keys) = (Archive::open(location)?, identities.load()?);
        let (at_ms, index) = (time.unix_ms(now_ms()), archive.index_to_read().await?);
        let search = Search { archive, index, at_ms, wants_aligned: self.aligned };
        let chain = search.chain().await?;
        let last = &chain[chain.len() - 1];
        let point = search.archive.head(last).await.map_err(|why| search.unusable(last, &why))?;
        announce(&point, at_ms);
        let mut namespaces = select(&point, only)?;
        let check = |flaw: String| match accepts_missing {
            true => {
                exit::note(&format!("flaredb: {flaw}"));
                Ok(())
            }
            false => Err(Error::Io(format!(
                "{flaw}. Choose another time from `flaredb backup list`, or give --accept-missing to use this one"
            ))),
        };
        namespaces.iter().filter_map(|it| unread(it)).try_for_each(check)?;
        namespaces.retain(|it| !it.shards.is_empty());

        let scratch = scratch_directory()?;
        let options = RocksOptions::within(DATABASE_MEMORY_BYTES, usize::MAX);
        let options = RocksOptions { folds_long_keys: true, ..options };
        let engine = RocksEngine::open(&scratch.path().join("db"), options).map_err(temporary)?;
        let shards = namespaces.iter().flat_map(|it| &it.shards).map(|it| it.shard_id);
        let mut replay = Replay::new(Arc::new(engine), Some(shards.collect()));
        search.replay(&chain, &keys, &mut replay).await?;
        for namespace in &namespaces {
            for shard in &namespace.shards {
                if !replay
                    .matches_digest(shard.shard_id)
                    .map_err(|why| search.unusable(last, &why))?
                {
                    check(format!(
                        "the rows of namespace {:?} do not have the digest that its store had",
                        namespace.name
                    ))?;
                }
            }
        }
        let prefix = self.prefix.as_deref().unwrap_or_default();
        write_backup(&replay, &namespaces, prefix.as_bytes(), &point.missed_stores)
            .map_err(temporary)
    }
}

fn temporary(why: impl std::fmt::Display) -> Error {
    Error::Io(format!("cannot build a temporary copy of the data (TMPDIR sets its place): {why}"))
}

/// A directory that a signal removes too, because it holds the data unencrypted.
fn scratch_directory() -> Result<TempDir, Error> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let scratch =
        tempfile::Builder::new().prefix("flaredb-restore-").permissions(private).tempdir();
    let scratch = scratch.map_err(temporary)?;
    let (mut signals, path) = (Signals::listen()?, scratch.path().to_owned());
    // Listening has replaced the default handlers, so this task also ends the rest of the command.
    tokio::spawn(async move {
        let code = signals.next().await;
        // The database may create a file meanwhile.
        for _ in 0..3 {
            drop(std::fs::remove_dir_all(&path));
        }
        rdb_storage::exit_immediately(code)
    });
    Ok(scratch)
}

fn announce(point: &Point, at_ms: u64) {
    let earlier = match at_ms {
        u64::MAX => String::new(),
        _ => format!(", {} before the given time", age(at_ms - point.time_ms)),
    };
    let staleness = match point.staleness_ms {
        u64::MAX => "its stores could not tell which writes of other stores it lacks".to_owned(),
        ms => format!("it may lack writes from its last {}", age(ms)),
    };
    exit::note(&format!(
        "flaredb: using the point of {}{earlier}; {staleness}",
        utc(point.time_ms)
    ));
}

fn select<'p>(point: &'p Point, only: Option<&str>) -> Result<Vec<&'p Namespace>, Error> {
    let selected = point.namespaces.iter().filter(|it| only.is_none_or(|name| name == it.name));
    match (Vec::from_iter(selected), only) {
        (_, Some(name)) if point.restoring.iter().any(|it| it == name) => Err(Error::Usage(
            format!("namespace {name:?} was being restored then, so that point does not have it"),
        )),
        (selected, Some(name)) if selected.is_empty() => Err(Error::Usage(format!(
            "that point has no namespace {name:?}; `flaredb backup list` shows when one was deleted"
        ))),
        (selected, _) => Ok(selected),
    }
}

fn unread(namespace: &Namespace) -> Option<String> {
    let state = match namespace.shards.is_empty() {
        true => "is missing".to_owned(),
        false => format!("is as of {}", utc(namespace.read_at_ms)),
    };
    let (name, why) = (&namespace.name, namespace.unread.escape_debug());
    (!namespace.unread.is_empty())
        .then(|| format!("namespace {name:?} could not be read then ({why}), and {state}"))
}

fn write_backup(
    replay: &Replay,
    namespaces: &[&Namespace],
    prefix: &[u8],
    missed_stores: &[u32],
) -> Result<Input, String> {
    let text = |error: std::io::Error| error.to_string();
    let (mut out, mut encoder) =
        (BufWriter::new(tempfile::tempfile().map_err(text)?), Encoder::default());
    replay.back_up(namespaces, prefix, |mut kind| {
        if let rdb_proto::backup::block::Kind::Header(header) = &mut kind {
            header.missed_stores = missed_stores.to_vec();
        }
        out.write_all(&encoder.encode(&Block { kind: Some(kind) }).map_err(text)?).map_err(text)
    })?;
    let mut file = out.into_inner().map_err(|error| error.to_string())?;
    file.rewind().map_err(text)?;
    Input::new(file, Keys::new())
}

/// The search for the last point by a time.
struct Search {
    archive: Archive,
    index: Index,
    at_ms: u64,
    wants_aligned: bool,
}

impl Search {
    fn is_wanted(&self, entry: &Entry) -> bool {
        entry.flags.is_aligned || !self.wants_aligned
    }

    /// The point and its ancestors, the full one first.
    async fn chain(&self) -> Result<Vec<Entry>, Error> {
        let (entries, location) = (self.index.entries(), &self.archive.location);
        let later = &entries[entries.partition_point(|it| it.time_ms <= self.at_ms)..];
        let last = self
            .archive
            .last_point(&self.index, |it| it.time_ms <= self.at_ms && self.is_wanted(it))
            .await;
        // The point itself may be the one that is missing. Its child then names it.
        if let Some(next) =
            later.first().filter(|it| it.parent != 0 && self.index.get(it.parent).is_none())
            && let Ok(head) = self.archive.head(next).await
            && let Some(lost) = Entry::parse(&head.parent_file, 0)
            && lost.time_ms <= self.at_ms
        {
            return Err(self.missing(&self.archive.path_of(lost)));
        }
        let Some(last) = &last else {
            let what = if self.wants_aligned { "aligned point" } else { "point" };
            let advice = self.advice(&self.index);
            return Err(Error::Io(format!("{location} has no {what} by that time. {advice}")));
        };
        let chain = self.index.chain(last);
        if self.index.is_restorable(last) {
            return Ok(chain);
        }
        let head = self.archive.head(&chain[0]).await.ok();
        Err(self.missing(&match head.and_then(|it| Entry::parse(&it.parent_file, 0)) {
            Some(lost) => self.archive.path_of(lost),
            None => format!("the file before {}", self.archive.path_of(chain[0])),
        }))
    }

    async fn replay(&self, chain: &[Entry], keys: &Keys, replay: &mut Replay) -> Result<(), Error> {
        let mut files = self.archive.files(chain);
        while let Some((ref entry, input)) = files.next().await {
            let input = input.map_err(|error| self.unusable(entry, &error.to_string()))?;
            let mut failure = None;
            let add = |part| replay.add(part).map_err(|error| failure.insert(error).to_string());
            match (file::read(input, entry, keys, add), failure) {
                (_, Some(rdb_region::archive::Failure::Database(error))) => {
                    return Err(temporary(error));
                }
                (read, _) => read.map_err(|why| self.unusable(entry, &why))?,
            }
        }
        Ok(())
    }

    fn missing(&self, file: &str) -> Error {
        Error::Io(format!("that time needs {file}, which is missing. {}", self.advice(&self.index)))
    }

    fn unusable(&self, entry: &Entry, why: &str) -> Error {
        // Another time would need the secret key too.
        if why.contains("--identity") {
            return Error::Io(format!("cannot read {}: {why}", self.archive.path_of(entry)));
        }
        let (file, advice) =
            (self.archive.path_of(entry), self.advice(&self.index.without(entry.id)));
        Error::Io(format!("cannot use {file}: {why}. {advice}"))
    }

    /// Names the restorable times around the given one.
    fn advice(&self, index: &Index) -> String {
        let times = || index.restorable().filter(|it| self.is_wanted(it)).map(|it| it.time_ms);
        let earlier = times().rfind(|it| *it <= self.at_ms).map(utc);
        match (earlier, times().find(|it| *it > self.at_ms).map(utc)) {
            (Some(earlier), Some(later)) => {
                format!("The nearest times that work are {earlier} and {later}")
            }
            (Some(time), None) | (None, Some(time)) => {
                format!("The nearest time that works is {time}")
            }
            (None, None) => "No other time works".to_owned(),
        }
    }
}
