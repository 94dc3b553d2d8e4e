//! `flaredb backup follow`: asks for a point at every interval, stores it, and prunes the archive.
//!
//! [`Taker`] reads a point from the cluster, and [`Follower::follow`] stores it before it takes the next. After a failed write, both
//! start again from the last point that was stored.
//!
//! # Invariants
//!
//! - A file is written only after its parent.
//! - No file is replaced, and only those of this cluster are removed. Two followers therefore just write two chains.

mod chain;
mod taker;

use super::name::{Entry, source_of};
use super::{Archive, file};
use crate::args::{self, Shared};
use crate::exit::{self, Error};
use crate::location::{Keys, Location, NewFile, Recipients};
use crate::records::now_ms;
use crate::signals::Signals;
use chain::{Schedule, Tip};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use rdb_client::Client;
use rdb_proto::archive::Point;
use rdb_status::text::{age, bytes, utc};
use rdb_types::Reason;
use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use taker::{Taken, Taker};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

const MIN_INTERVAL: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the point that is being stored may delay the exit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Each report is a write to the meta region.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(500);
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// How many of the newest files are tried for the settings of an archive.
const MAX_HEADS: usize = 8;
const REMOVALS_IN_FLIGHT: usize = 16;

#[derive(Args, Debug)]
pub(crate) struct Follow {
    /// A directory, or s3://BUCKET/PREFIX
    #[arg(value_parser = Location::of_folder)]
    archive: Location,
    /// The time between points
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = args::duration)]
    every: Duration,
    /// Keep every time restorable for this long, and remove the files that only earlier times need
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = args::duration)]
    keep: Duration,
    /// Once a minute, pause writes briefly to read all strong namespaces at one instant
    #[arg(long)]
    aligned: bool,
    /// Accept a --keep that is shorter than the archive's, or an archive whose settings cannot be read
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    recipients: Recipients,
}

struct Follower<'a> {
    options: &'a Follow,
    shared: &'a Shared,
    archive: Archive,
    schedule: Schedule,
    /// The last point that was stored.
    stored: RefCell<Option<Tip>>,
    /// The source of the files that were there at the start.
    source: Cell<Option<u32>>,
    /// The files that this process has written or listed.
    known: RefCell<HashSet<u64>>,
    /// Whether this process has stored a point.
    has_begun: Cell<bool>,
    /// When a full point last failed. The changes may still fit, and pruning then makes space.
    full_failed_at: Cell<Option<Instant>>,
    /// The client of the last point.
    client: RefCell<Option<Client>>,
    wants_pruning: Notify,
    wants_reporting: Notify,
    taking: Trouble,
    reading: Trouble,
    storing: Trouble,
    pruning: Trouble,
    reporting: Trouble,
}

impl Follow {
    pub(crate) async fn run(self, shared: &Shared) -> Result<(), Error> {
        if !(MIN_INTERVAL..=MAX_INTERVAL).contains(&self.every) {
            return Err(Error::Usage("--every must be between 1ms and 1d".to_owned()));
        }
        if self.keep < self.every {
            return Err(Error::Usage("--keep must be at least as long as --every".to_owned()));
        }
        self.recipients.cipher(&self.archive)?;
        let follower = Follower {
            options: &self,
            shared,
            archive: Archive::open(&self.archive)?,
            schedule: Schedule::new(self.every, self.keep),
            stored: RefCell::default(),
            source: Cell::default(),
            known: RefCell::default(),
            has_begun: Cell::default(),
            full_failed_at: Cell::default(),
            wants_pruning: Notify::new(),
            wants_reporting: Notify::new(),
            client: RefCell::default(),
            taking: Trouble::default(),
            reading: Trouble::default(),
            storing: Trouble::default(),
            pruning: Trouble::default(),
            reporting: Trouble::default(),
        };
        follower.resume().await?;
        tokio::select! {
            ended = follower.follow(Signals::listen()?) => ended,
            never = follower.report_regularly() => match never {},
            failed = follower.prune_regularly() => failed.map(|never| match never {}),
        }
    }
}

fn note_unusable(file: &str, why: &str) {
    exit::note(&format!("flaredb: starting with a full point, because {file} is unusable: {why}"));
}

impl Follower<'_> {
    /// Continues from the latest point whose chain is complete.
    async fn resume(&self) -> Result<(), Error> {
        let index = self.archive.index().await?;
        if let Some(first) = index.entries().first() {
            self.source.set(Some(first.source));
            index.other_than(first.source).map_or(Ok(()), |_| Err(self.foreign()))?;
        }
        let mut unreadable = None;
        for entry in index.entries().iter().rev().take(MAX_HEADS) {
            match self.archive.head(entry).await {
                Ok(point) => {
                    unreadable = None;
                    self.adopt_settings(&point)?;
                    break;
                }
                Err(why) => unreadable = Some(why),
            }
        }
        if let Some(why) = unreadable.filter(|_| !self.options.yes) {
            return Err(Error::Io(format!(
                "cannot read the retention and the encryption of {}: {why}. To go on with these flags, add --yes",
                self.archive.location
            )));
        }
        self.known.replace(index.entries().iter().map(|it| it.id).collect());
        let Some(last) = &self.archive.last_point(&index, |it| index.is_restorable(it)).await
        else {
            return Ok(());
        };
        let (chain, archive) = (index.chain(last), &self.archive);
        let head =
            async |it: &Entry| archive.head(it).await.map_err(|why| (archive.path_of(it), why));
        match head(&chain[0]).await.and(head(last).await) {
            Ok(point) => {
                let mut tip = Tip::of_chain(&chain, point);
                // Without the secret key, an encrypted file cannot be checked.
                tip.is_unchecked = tip.point.recipients != 0;
                if !tip.is_unchecked
                    && let Some((file, why)) = self.first_unusable(&chain).await
                {
                    note_unusable(&file, &why);
                    tip.break_chain(last);
                }
                self.stored.replace(Some(tip));
            }
            Err((file, why)) => note_unusable(&file, &why),
        }
        Ok(())
    }

    /// Keeps a forgotten or mistyped flag from ending the encryption, or from pruning the history.
    fn adopt_settings(&self, last: &Point) -> Result<(), Error> {
        self.check_source(source_of(&last.cluster_id, self.shared.given_namespace()))?;
        let location = &self.archive.location;
        if last.recipients != 0 && self.options.recipients.is_empty() {
            return Err(Error::Usage(format!(
                "{location} is encrypted: give --encrypt-to, or choose a new place for an archive that is not"
            )));
        }
        if last.keep_ms > self.keep_ms() && !self.options.yes {
            let keep = age(last.keep_ms);
            exit::note(&format!(
                "flaredb: warning: {location} continues with its --keep of {keep}. To shorten that, add --yes"
            ));
            self.schedule.keep_ms.set(last.keep_ms);
        }
        Ok(())
    }

    /// Reads a chain. Returns the path of its first corrupt file, and the reason.
    async fn first_unusable(&self, chain: &[Entry]) -> Option<(String, String)> {
        let mut files = self.archive.files(chain);
        while let Some((entry, input)) = files.next().await {
            let read = |input| file::read(input, &entry, &Keys::new(), |_| Ok(()));
            if let Err(why) = input.map_err(|error| error.to_string()).and_then(read) {
                return Some((self.archive.path_of(entry), why));
            }
        }
        None
    }

    fn check_source(&self, source: u32) -> Result<(), Error> {
        if self.source.get().is_some_and(|it| it != source) { Err(self.foreign()) } else { Ok(()) }
    }

    fn foreign(&self) -> Error {
        Error::Stopped(format!(
            "{} is the archive of another cluster, or was written with another -n. It is unchanged: choose a new place",
            self.archive.location
        ))
    }

    /// Runs until a signal arrives, or until an error that a retry cannot end.
    ///
    /// A point is taken only when the last has been stored. So a slow target costs resolution, and the archive never falls further behind.
    async fn follow(&self, mut signals: Signals) -> Result<(), Error> {
        let mut taker = Taker::new(self);
        loop {
            let taken = tokio::select! {
                taken = taker.next() => taken?,
                _ = signals.next() => break,
            };
            let mut storing = std::pin::pin!(self.store_point(taken));
            let stored = tokio::select! {
                stored = &mut storing => stored,
                _ = signals.next() => {
                    timeout(DRAIN_TIMEOUT, storing).await.unwrap_or(Ok(()))?;
                    break;
                }
            };
            if let Err(error) = stored {
                self.storing.report(self.unless_final(error)?);
                taker.retry_after(RETRY_INTERVAL);
            }
        }
        exit::note("flaredb: stopping, because of a signal");
        Ok(())
    }

    /// Returns the error as a value if a retry may help.
    fn unless_final(&self, error: Error) -> Result<Error, Error> {
        let is_final = match &error {
            Error::Stopped(_) | Error::Usage(_) => true,
            Error::Client(it) if it.is_denied() => true,
            Error::Client(it) if it.reason == Some(Reason::Refused) => {
                // A --cluster-id that is not the archive's is just wrong.
                let given = self.shared.cluster_id.as_deref().filter(|it| !it.is_empty());
                let given = given.map(|id| source_of(id, self.shared.given_namespace()));
                if given.is_none() || given == self.source.get() {
                    exit::note(
                        "flaredb: a recovered cluster counts as another one: follow it into a new archive, and run `flaredb backup forget` for the old one",
                    );
                }
                true
            }
            // Until the archive has a point, the cause is probably a mistake in the command.
            _ => self.stored.borrow().is_none() && exit::code(&error) != exit::UNAVAILABLE,
        };
        if is_final { Err(error) } else { Ok(error) }
    }

    async fn store_point(&self, taken: Taken) -> Result<(), Error> {
        let (point, entry) = (taken.point.clone(), taken.entry);
        let entry = match entry {
            Some(entry) => {
                let bytes = self.store(&entry, taken).await;
                self.known.borrow_mut().insert(entry.id);
                if entry.parent == 0 {
                    self.full_failed_at.set(bytes.is_err().then(Instant::now));
                }
                Some(Entry { bytes: bytes?, ..entry })
            }
            None => None,
        };
        if let Some(entry) = entry.filter(|it| it.parent == 0 || !self.has_begun.get()) {
            self.claim(&entry).await?;
            let kind = if entry.parent == 0 { "a full point" } else { "a point" };
            let (time, size) = (utc(entry.time_ms), bytes(entry.bytes));
            exit::note(&format!("flaredb: stored {kind} of {time}, {size}"));
            self.has_begun.set(true);
            self.wants_pruning.notify_one();
        }
        self.stored.replace_with(|tip| Tip::after(tip.take(), point, entry));
        self.storing.end("storing points");
        self.wants_reporting.notify_one();
        Ok(())
    }

    /// Returns the size of the file.
    async fn store(&self, entry: &Entry, mut taken: Taken) -> Result<u64, Error> {
        let failed = |error| Error::Io(format!("cannot write {}: {error}", self.archive.location));
        self.check_source(entry.source)?;
        let mut file = self.archive.folder.create(&entry.to_string()).map_err(failed)?;
        let mut copy = async |file: &mut NewFile| {
            let mut size = 0;
            while let Some(bytes) = taken.next_bytes().await? {
                file.write(&bytes).await.map_err(failed)?;
                size += bytes.len() as u64;
            }
            Ok(size)
        };
        let copied = copy(&mut file).await;
        match copied {
            Ok(_) => file.finish().await.map_err(failed)?,
            Err(_) => file.discard().await,
        }
        copied
    }

    /// Gives up a new archive if another cluster has begun it at the same time. Of two such followers, at least one sees the
    /// other's file.
    async fn claim(&self, first: &Entry) -> Result<(), Error> {
        if self.source.get().is_none()
            && self.archive.index().await?.other_than(first.source).is_some()
        {
            drop(self.archive.folder.remove(&first.to_string()).await);
            return Err(self.foreign());
        }
        self.source.set(Some(first.source));
        Ok(())
    }

    /// Tells the cluster how far the archive is complete. A follower that fails at its start leaves no record to alert on.
    async fn report_regularly(&self) -> Infallible {
        let name = super::reported_name(&self.archive.location);
        let namespace = self.shared.given_namespace().unwrap_or_default();
        loop {
            drop(timeout(MAX_REPORT_INTERVAL, self.wants_reporting.notified()).await);
            let through_ms = self.stored.borrow().as_ref().map_or(0, |tip| tip.point.through_ms);
            let Some(client) = self.client.borrow().clone() else { continue };
            match client.report_archive(&name, namespace, through_ms, self.options.every).await {
                Ok(()) => self.reporting.end("reporting the lag"),
                Err(error) => self.reporting.report(error.into()),
            }
            sleep(MIN_REPORT_INTERVAL).await;
        }
    }

    async fn prune_regularly(&self) -> Result<Infallible, Error> {
        self.wants_pruning.notified().await;
        loop {
            match self.prune().await {
                Ok(()) => self.pruning.end("pruning"),
                Err(error) => self.pruning.report(self.unless_final(error)?),
            }
            tokio::select! {
                () = sleep(self.schedule.pruning_interval()) => {}
                () = self.wants_pruning.notified() => {}
                () = self.full_point_disappears() => {}
            }
        }
    }

    /// Notices sooner than a listing that the archive was emptied or unmounted.
    async fn full_point_disappears(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let full = self.stored.borrow().as_ref().map(|tip| tip.full);
            if let Some(full) = full
                && let Ok(size) = self.archive.folder.size(&full.to_string()).await
                && size != Some(full.bytes)
            {
                return;
            }
        }
    }

    fn keep_ms(&self) -> u64 {
        self.schedule.keep_ms.get()
    }

    /// Reads the newest intact file that another follower has written since the last listing.
    async fn adopt_others_retention(&self, entries: &[Entry]) -> Result<(), Error> {
        for entry in entries.iter().rev().filter(|it| !self.known.borrow().contains(&it.id)) {
            let path = self.archive.path_of(entry);
            let head = self.archive.fetch_head(entry).await;
            let head = head.map_err(|error| Error::Io(format!("cannot read {path}: {error}")))?;
            let Ok(Point { keep_ms, .. }) = head else { continue };
            if keep_ms > self.keep_ms() {
                let keep = age(keep_ms);
                exit::note(&format!(
                    "flaredb: warning: another follower has a --keep of {keep}, which now applies. To shorten it, stop both and start with --yes"
                ));
                self.schedule.keep_ms.set(keep_ms);
            }
            break;
        }
        self.known.replace(entries.iter().map(|it| it.id).collect());
        Ok(())
    }

    async fn prune(&self) -> Result<(), Error> {
        let stored = self.stored.borrow().as_ref().map(|tip| (tip.file, tip.bytes()));
        let Some((last, bytes)) = stored else { return Ok(()) };
        let index = self.archive.index_with(Some(last)).await?;
        let found = index.get(last.id).map(|it| index.chain(it).iter().map(|it| it.bytes).sum());
        if !index.is_restorable(&last) || found != Some(bytes) {
            exit::note(
                "flaredb: files of the archive have disappeared or changed, so the next point is a full one",
            );
            self.stored.borrow_mut().iter_mut().for_each(|tip| tip.break_chain(&last));
            return Ok(());
        }
        self.adopt_others_retention(index.entries()).await?;
        // One wrong clock must not empty the archive.
        let cutoff_ms = last.time_ms.min(now_ms()).saturating_sub(self.keep_ms());
        let mut expired = index.expired(cutoff_ms);
        expired.retain(|entry| entry.source == last.source);
        let folder = &self.archive.folder;
        let removals = stream::iter(expired).map(async |it| folder.remove(&it.to_string()).await);
        let removed = removals.buffered(REMOVALS_IN_FLIGHT).try_collect::<()>().await;
        let removed = removed.and(folder.remove_partial_files().await);
        removed
            .map_err(|error| Error::Io(format!("cannot prune {}: {error}", self.archive.location)))
    }
}

/// A failure that is retried. It is printed when it begins, then once a minute, and when it ends.
#[derive(Default)]
struct Trouble(Cell<Option<Instant>>);

impl Trouble {
    fn report(&self, error: Error) {
        if self.0.get().is_none_or(|printed| printed.elapsed() > Duration::from_secs(60)) {
            exit::note(&format!("flaredb: retrying: {error}"));
            self.0.set(Some(Instant::now()));
        }
    }

    fn end(&self, what: &str) {
        if self.0.take().is_some() {
            exit::note(&format!("flaredb: {what} works again"));
        }
    }
}
