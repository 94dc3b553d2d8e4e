//! Writes the keys of one source to one namespace: a file, a server's database, or a backup that is merged.
//!
//! An empty target, or one that is replaced, gets a hidden namespace. Otherwise each key is written in place.
//!
//! Invariant: a key that exists changes only with `--overwrite` or `--replace`.

use super::database::{BATCH_BYTES, BATCH_KEYS, Batch};
use super::digest::Digests;
use super::evicted::Written;
use super::progress::Status;
use super::side::{Eviction, Pair, Side};
use super::table::{Id, Table};
use super::update::Update;
use crate::exit::Error;
use crate::records::Record;
use crate::records::now_ms;
use clap::Args;

/// A key that another client keeps creating and deleting is given up after this many attempts.
const MAX_ATTEMPTS: u32 = 8;

/// The flags that let an import change what exists.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Permit {
    /// Replace the keys that exist with other values [default: keep them, list them, and exit with 1]
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Replace the whole namespace, and keep its earlier data under a dated name
    #[arg(long, conflicts_with = "overwrite")]
    pub(crate) replace: bool,
}

/// What happens to a key that the target has.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Existing {
    /// It stays, and is listed if it differs.
    Listed,
    /// It stays, and is counted. The source's keys get no default TTL.
    Counted,
    Overwritten,
    /// It goes with its namespace. The source has about this many bytes.
    Replaced(u64),
}

impl Permit {
    pub(crate) fn existing(self, bytes: u64) -> Existing {
        match self {
            Permit { replace: true, .. } => Existing::Replaced(bytes),
            Permit { overwrite: true, .. } => Existing::Overwritten,
            _ => Existing::Listed,
        }
    }

    /// Says what becomes of the target's keys.
    pub(crate) fn effect(self) -> &'static str {
        match self {
            Permit { replace: true, .. } => "they are kept under a dated name",
            Permit { overwrite: true, .. } => {
                "those that the source has are overwritten, and the others stay"
            }
            _ => "they all stay as they are",
        }
    }
}

pub(crate) struct Importer<'a> {
    side: &'a mut dyn Side,
    pair: Pair,
    existing: Existing,
    /// `None` until it has begun.
    is_hidden: Option<bool>,
    status: Status,
    batch: Batch,
    written: Written,
    /// The collections so far, if the source can repeat a key.
    seen: Option<Table<()>>,
    is_repeat: bool,
    /// The number of keys that the target had, and has kept.
    kept: u64,
}

impl<'a> Importer<'a> {
    /// A dry run only counts.
    pub(crate) fn open(
        side: &'a mut dyn Side,
        pair: &Pair,
        existing: Existing,
        dry_run: bool,
        status: &Status,
    ) -> Result<Importer<'a>, Error> {
        let mut importer = Importer {
            side,
            pair: pair.clone(),
            existing: if dry_run { Existing::Overwritten } else { existing },
            is_hidden: dry_run.then_some(false),
            status: status.clone(),
            batch: Batch::default(),
            written: Written::default(),
            seen: None,
            is_repeat: false,
            kept: 0,
        };
        if matches!(existing, Existing::Replaced(_)) {
            importer.begin()?;
        }
        Ok(importer)
    }

    /// Chooses where the keys go. That waits for the first, so that a source without any changes nothing.
    fn begin(&mut self) -> Result<(), Error> {
        let hidden = match self.existing {
            _ if self.is_hidden.is_some() => return Ok(()),
            Existing::Counted => None,
            Existing::Replaced(bytes) => self.side.begin_load(&self.pair, Some(bytes))?,
            _ => self.side.begin_load(&self.pair, None)?,
        };
        self.is_hidden = Some(hidden.is_some());
        match hidden {
            Some(hidden) => (self.pair, self.existing) = (hidden, Existing::Overwritten),
            None => {
                if self.existing != Existing::Overwritten {
                    self.side.await_replicas(&self.pair, None)?;
                }
                (self.written, self.seen) =
                    (Written::new(self.side.eviction(&self.pair)? != Eviction::Never), None)
            }
        }
        Ok(())
    }

    /// For a source that can repeat a key, as `SCAN` does.
    pub(super) fn with_repeats(self) -> Importer<'a> {
        Importer { seen: Some(Table::default()), ..self }
    }

    pub(crate) fn add(&mut self, record: Record) -> Result<(), Error> {
        self.begin()?;
        if !record.is_continuation() {
            let seen = self.seen.as_mut().filter(|_| record.part.is_some());
            self.is_repeat = seen.is_some_and(|it| it.set(Id::of(&record.key), Some(())).is_some());
        }
        if self.is_repeat {
            return Ok(());
        }
        self.written.add_record(&record);
        if self.existing == Existing::Overwritten {
            return self.side.write(&self.pair, record);
        }
        let is_large = record.is_continuation();
        let Some(update) = self.batch.assemble(record, &*self.side) else { return Ok(()) };
        // A collection of several parts is written alone.
        if is_large {
            self.add_batch()?;
        }
        self.batch.updates.insert(update.key.clone(), update);
        if is_large || self.batch.updates.len() >= BATCH_KEYS || self.batch.bytes >= BATCH_BYTES {
            self.add_batch()?;
        }
        Ok(())
    }

    /// Returns the number of keys that the target had, and has kept.
    pub(crate) fn finish(mut self) -> Result<u64, Error> {
        self.add_batch()?;
        self.side.flush(&self.pair)?;
        if self.is_hidden == Some(true) {
            self.side.end_load(true)?;
        }
        self.written.check(self.side, &self.pair, &self.status).map(|()| self.kept)
    }

    /// Writes the keys that the target lacks, on the condition that it still does.
    fn add_batch(&mut self) -> Result<(), Error> {
        let mut missing = Vec::from_iter(std::mem::take(&mut self.batch).updates.into_values());
        let mut copied = self.status.lock().copied;
        for attempt in 0..MAX_ATTEMPTS {
            if missing.is_empty() {
                break;
            }
            let keys = Vec::from_iter(missing.iter().map(|it| it.key.clone()));
            self.side.await_replicas(&self.pair, Some(&keys[0]))?;
            let mut found =
                Digests::of(|emit| self.side.watch(&self.pair.for_reading(), &keys, emit))?;
            for mut update in std::mem::take(&mut missing) {
                let found = found.take(&update.key);
                match &found {
                    Ok(it) if !it.exists() => {
                        missing.push(update);
                        continue;
                    }
                    Ok(it)
                        if it.is_collection()
                            && self.side.is_unfinished(&self.pair, &update.key)? =>
                    {
                        let why = "the namespace has a part of it, which has changed since it was written; delete it, and run the command again";
                        match update.begins_with(it, self.pair.limits.cluster.max_request_bytes)? {
                            true => missing.push(update),
                            false => self.status.lock().list(&update.key, why),
                        }
                        continue;
                    }
                    _ => {}
                }
                let difference =
                    found.map_or(Some("it cannot be read"), |it| self.difference(&update, &it));
                match (difference, self.existing) {
                    // An earlier attempt has written it.
                    (None, _) if attempt > 0 => copied += 1,
                    (Some(_), _) if attempt > 0 && update.digest.is_collection() => {
                        let why = "another client wrote it at the same time, so it may be incomplete; check it";
                        self.status.lock().list(&update.key, why);
                    }
                    (_, Existing::Counted) => self.kept += 1,
                    (None, _) => copied += 1,
                    (Some(why), _) => {
                        let why = format!(
                            "the namespace has this key, and {why}; --overwrite replaces it"
                        );
                        self.status.lock().list(&update.key, &why);
                    }
                }
            }
            let ttl_ms = if self.existing == Existing::Counted {
                0
            } else {
                self.pair.limits.default_ttl_ms
            };
            for update in &mut missing {
                update.for_each_record(|it| {
                    self.side.create(&self.pair, it.with_default_ttl(ttl_ms))
                })?;
            }
            if self.side.flush(&self.pair)? {
                copied += std::mem::take(&mut missing).len() as u64;
            }
        }
        let mut progress = self.status.lock();
        progress.copied = copied;
        missing.iter().for_each(|it| {
            progress.list(&it.key, "another client keeps changing it, or it repeats an element")
        });
        Ok(())
    }

    fn difference(&self, update: &Update, found: &super::digest::Digest) -> Option<&'static str> {
        let has_no_expiry = update.record.as_ref().is_some_and(|it| it.expires_at_ms == 0);
        let got_default_ttl = has_no_expiry
            && self.pair.limits.default_ttl_ms > 0
            && update.digest.has_contents_of(found);
        update.digest.difference(found, now_ms()).filter(|_| !got_default_ttl)
    }
}
