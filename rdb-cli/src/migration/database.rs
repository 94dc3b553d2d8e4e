//! Copies the keys of one database, in batches.

use super::copier::Options;
use super::evicted::Written;
use super::ledger::Ledger;
use super::side::{Event, Pair, Side};
use super::spool::KeyList;
use super::table::Id;
use super::target::Target;
use super::update::Update;
use crate::cmd::import::collections::footprint;
use crate::exit::Error;
use crate::records::Record;
use bytes::Bytes;
use rdb_types::collection::Kind;
use std::collections::{BTreeMap, BTreeSet};

pub(super) const BATCH_KEYS: usize = 1000;
pub(super) const BATCH_BYTES: usize = 2 << 20;
/// With this many unsure keys, everything is copied again at the end.
pub(super) const MAX_UNSURE_KEYS: usize = 200_000;

pub(super) struct Database {
    pub(super) pair: Pair,
    pub(super) ledger: Ledger,
    /// Whether the target is the source of a completed cutover, so that its keys are only older.
    pub(super) is_way_back: bool,
    /// The keys to copy again at the end: those that failed, and streams, because Redis reports no change of their groups.
    pub(super) unsure: BTreeSet<Bytes>,
}

#[derive(Default)]
pub(super) struct Batch {
    pub(super) updates: BTreeMap<Bytes, Update>,
    pub(super) bytes: usize,
    /// The collection whose parts are arriving.
    open: Option<Update>,
}

impl Batch {
    /// Returns the update that the record completes.
    pub(super) fn assemble(&mut self, record: Record, target: &dyn Side) -> Option<Update> {
        let has_more = record.has_more();
        let update = self.open.get_or_insert_with(|| Update::of(record.key.clone()));
        update.rejection = update.rejection.or(target.check(&record).err());
        self.bytes += record.key.len()
            + record.value.len()
            + record.elements().iter().map(footprint).sum::<usize>();
        update.add(record);
        self.open.take_if(|_| !has_more)
    }
}

impl Database {
    pub(super) fn new(pair: Pair, options: &Options) -> Database {
        Database {
            pair,
            ledger: Ledger::new(options.mode.delete),
            is_way_back: false,
            unsure: BTreeSet::new(),
        }
    }

    /// Writes every key of the source, whatever the target holds.
    pub(super) fn overwrite(
        &self,
        source: &mut dyn Side,
        target: &mut Target,
        written: &mut Written,
    ) -> Result<(), Error> {
        let (Target { side, host, status, .. }, pair, mut batch) =
            (target, &self.pair, Batch::default());
        source.read_all(pair, &mut |event| {
            host.check_lease()?;
            written.add(&event);
            match event {
                Event::Record(record) => match batch.assemble(record, &**side) {
                    Some(Update { key, rejection: Some(why), .. }) => status.lock().list(&key, why),
                    Some(mut update) => update.write(&mut **side, pair)?,
                    None => {}
                },
                Event::Gone(_) => status.lock().expired += 1,
                Event::Omitted(key, why) => status.lock().list(&key, &why),
            }
            Ok(())
        })?;
        side.flush(pair).map(drop)
    }

    /// Like [`Database::mirror`], for a target that held nothing. It sees the keys only once all are there.
    pub(super) fn load(
        &mut self,
        source: &mut dyn Side,
        target: &mut Target,
        written: &mut Written,
    ) -> Result<(), Error> {
        let has_keys = source.count(self.pair.database, &self.pair.namespace)? != Some(0);
        let hidden = if has_keys { target.side.begin_load(&self.pair, None)? } else { None };
        let Some(hidden) = hidden else { return self.mirror(source, target, written) };
        let pair = std::mem::replace(&mut self.pair, hidden);
        let copied = self.mirror(source, target, written);
        self.pair = pair;
        let ended = target.side.end_load(copied.is_ok());
        copied.inspect_err(|_| self.ledger.clear())?;
        // The stores may yet publish it, so the ledger cannot tell what the target holds.
        ended.map_err(|error| Error::Stopped(format!("stopped: {error}")))
    }

    /// Copies every key, and deletes those that the survey has missed in the source.
    pub(super) fn mirror(
        &mut self,
        source: &mut dyn Side,
        target: &mut Target,
        written: &mut Written,
    ) -> Result<(), Error> {
        let (pair, mut batch, mut surplus) =
            (self.pair.clone(), Batch::default(), KeyList::default());
        let may_have_surplus = !self.ledger.is_empty() || self.ledger.is_rolled_back;
        source.read_all(&pair, &mut |event| {
            written.add(&event);
            match event {
                Event::Gone(_) => target.status.lock().expired += 1,
                event => self.add(&mut batch, target, event)?,
            }
            Ok(())
        })?;
        self.apply(&mut batch, target)?;
        if may_have_surplus {
            target.side.list(&pair, &mut |key, _| {
                if self.ledger.may_delete(Id::of(&key)) && !self.ledger.is_in_source(Id::of(&key)) {
                    surplus.push(&key, &[]);
                }
            })?;
        }
        surplus.pages().try_for_each(|page| self.copy(source, target, &page?.0))?;
        self.ledger.end_pass();
        Ok(())
    }

    /// Copies or deletes these keys.
    pub(super) fn copy(
        &mut self,
        source: &mut dyn Side,
        target: &mut Target,
        keys: &[Bytes],
    ) -> Result<(), Error> {
        let (mut batch, mut gone) = (Batch::default(), Vec::new());
        source.read(&self.pair.clone(), keys, &mut |event| match event {
            Event::Gone(key) if self.ledger.knows(Id::of(&key)) => {
                gone.push(key);
                Ok(())
            }
            event => self.add(&mut batch, target, event),
        })?;
        if !gone.is_empty() {
            // A flush may have taken them, whose report is on its way.
            source.catch_up();
        }
        gone.into_iter().try_for_each(|key| self.add(&mut batch, target, Event::Gone(key)))?;
        self.apply(&mut batch, target)
    }

    fn add(&mut self, batch: &mut Batch, target: &mut Target, event: Event) -> Result<(), Error> {
        let (update, is_large) = match event {
            Event::Record(record) => {
                let (is_large, is_stream) =
                    (record.is_continuation(), record.kind() == Kind::Stream);
                let Some(update) = batch.assemble(record, &*target.side) else { return Ok(()) };
                if let Some(why) = update.rejection {
                    return self.add(batch, target, Event::Omitted(update.key, why.to_owned()));
                }
                if is_stream {
                    self.note_unsure(&update.key);
                }
                (update, is_large)
            }
            Event::Gone(key) => {
                self.unsure.remove(&key);
                if !self.ledger.may_delete(Id::of(&key)) {
                    return Ok(());
                }
                (Update::of(key), false)
            }
            Event::Omitted(key, why) => {
                self.ledger.note_in_source(Id::of(&key));
                if self.note_unsure(&key) {
                    target.status.lock().list(&key, &why);
                }
                return Ok(());
            }
        };
        if is_large {
            self.apply(batch, target)?;
        }
        batch.updates.insert(update.key.clone(), update);
        if is_large || batch.updates.len() >= BATCH_KEYS || batch.bytes >= BATCH_BYTES {
            self.apply(batch, target)?;
        }
        Ok(())
    }

    /// Returns whether the key is new.
    fn note_unsure(&mut self, key: &[u8]) -> bool {
        self.unsure.len() >= MAX_UNSURE_KEYS || self.unsure.insert(Bytes::copy_from_slice(key))
    }

    fn apply(&mut self, batch: &mut Batch, target: &mut Target) -> Result<(), Error> {
        let mut updates = Vec::from_iter(std::mem::take(batch).updates.into_values());
        target.apply(&self.pair, &mut self.ledger, &mut updates)
    }
}
