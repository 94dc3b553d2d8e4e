//! All that the engine sees of the world: the two ends of a migration, and its host.

use super::changes::Changes;
use super::limits::Limits;
use crate::exit::Error;
use crate::records::Record;
use bytes::Bytes;
use rdb_proto::migrations::Migration;
use std::collections::BTreeMap;
use std::time::Duration;

/// A database, and the namespace that goes with it.
#[derive(Clone)]
pub(crate) struct Pair {
    pub(crate) database: u32,
    pub(crate) namespace: String,
    pub(crate) limits: Limits,
}

impl Pair {
    pub(super) fn for_reading(&self) -> Pair {
        Pair { limits: self.limits.for_reading(), ..self.clone() }
    }
}

/// What has happened to a side since its last refresh.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Continuity {
    #[default]
    Unbroken,
    /// Changes may have gone unreported.
    Reconnected,
    /// A replica has taken over that has all that was read. It may lack what was written.
    FailedOver,
    /// Another server has taken over, whose data may be of any age.
    Replaced,
    /// Each database is either whole, or has been emptied.
    Flushed,
    /// It has started from a snapshot of any age, or from nothing.
    Restarted,
}

/// Whether a side has deleted keys to make space.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Eviction {
    Never,
    Unlikely,
    Possible,
}

/// What reading a key gives.
pub(crate) enum Event {
    /// A string or a part of a collection. The parts of one key are consecutive.
    Record(Record),
    /// The key does not exist.
    Gone(Bytes),
    /// The key cannot be copied, for this reason.
    Omitted(Bytes, String),
}

pub(crate) type Emit<'a> = &'a mut dyn FnMut(Event) -> Result<(), Error>;

/// Every method blocks. After an error, [`Side::refresh`] must come first.
pub(crate) trait Side {
    /// Reconnects if necessary.
    fn refresh(&mut self) -> Result<Continuity, Error>;
    /// The databases that have keys, with their numbers of keys.
    fn databases(&mut self) -> Result<BTreeMap<u32, u64>, Error>;
    fn has_database(&mut self, _database: u32) -> Result<bool, Error> {
        Ok(true)
    }
    /// An estimate of the number of keys, if there is one. No decision may depend on it.
    fn count(&mut self, database: u32, namespace: &str) -> Result<Option<u64>, Error>;
    /// Visits every key that exists throughout, at least once, with the Unix time of its last write or 0. A flush meanwhile is an error.
    fn list(&mut self, pair: &Pair, visit: &mut dyn FnMut(Bytes, u64)) -> Result<(), Error>;
    /// Reads the keys that [`Side::list`] would visit.
    fn read_all(&mut self, pair: &Pair, emit: Emit) -> Result<(), Error>;
    /// Reads some keys, in any order.
    fn read(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error>;
    /// Like [`Side::read`]. Until the next flush, a write of one of these keys applies only if nobody else has changed it.
    fn watch(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error>;
    /// Like [`Side::watch`] for keys that should not exist, without reading them. Returns false if it cannot do that.
    fn watch_missing(&mut self, _: &Pair, _: &[Bytes]) -> bool {
        false
    }
    /// Whether it was an eventual namespace at the last read.
    fn is_eventual(&self, _: &Pair) -> bool {
        false
    }
    /// Says why it cannot take a record.
    fn check(&self, _record: &Record) -> Result<(), &'static str> {
        Ok(())
    }
    /// Starts a write. Writes of different keys may pass each other until [`Side::flush`], which must precede another pair.
    fn write(&mut self, pair: &Pair, record: Record) -> Result<(), Error>;
    /// Like [`Side::write`] for a watched key that is missing or [unfinished](Side::is_unfinished). It gets no default TTL.
    fn create(&mut self, pair: &Pair, record: Record) -> Result<(), Error> {
        self.write(pair, record)
    }
    /// Whether [`Side::create`] has written only a part of a collection.
    fn is_unfinished(&mut self, _: &Pair, _key: &Bytes) -> Result<bool, Error> {
        Ok(false)
    }
    /// Waits until a key that it lacks is also missing on every other replica, or fails. A `key` selects one shard.
    fn await_replicas(&mut self, _: &Pair, _key: Option<&[u8]>) -> Result<(), Error> {
        Ok(())
    }
    /// Begins to fill a hidden namespace, and returns a pair that stands for it. Returns `None` if the keys must be written in place.
    /// With `replacing`, the estimated size, the target may have data.
    fn begin_load(&mut self, _: &Pair, _replacing: Option<u64>) -> Result<Option<Pair>, Error> {
        Ok(None)
    }
    /// Publishes the hidden namespace, or deletes it.
    fn end_load(&mut self, _is_complete: bool) -> Result<(), Error> {
        Ok(())
    }
    fn delete(&mut self, pair: &Pair, key: Bytes) -> Result<(), Error>;
    /// Returns false if a watched key may have changed. Any of the other writes may then be missing too.
    fn flush(&mut self, pair: &Pair) -> Result<bool, Error>;
    fn eviction(&mut self, pair: &Pair) -> Result<Eviction, Error>;
    /// The code of the libraries of functions.
    fn libraries(&mut self, pair: &Pair) -> Result<Vec<Bytes>, Error>;
    /// Removes the libraries with the `outdated` names. Then adds libraries, or replaces those with their names.
    fn load_libraries(
        &mut self,
        pair: &Pair,
        sources: &[Bytes],
        outdated: &[String],
    ) -> Result<(), Error>;
    /// Reports later changes, for as long as it is [`Continuity::Unbroken`]. Repeating it has no effect.
    fn follow(&mut self, pair: &Pair, changes: &Changes) -> Result<(), Error>;
    /// Waits for the reports of the changes so far.
    fn catch_up(&mut self);
    /// Makes the next refresh notice a failover of which the old primary does not know.
    fn confirm_primary(&mut self) {}
    /// Waits until it has every write that its clients have had acknowledged, or fails.
    fn await_writes(&mut self, pairs: &[Pair]) -> Result<(), Error>;
}

/// The clock, and what the cluster knows about databases and migrations.
pub(super) trait Host {
    /// Unix time.
    fn now_ms(&self) -> u64;
    fn sleep(&self, time: Duration);
    fn namespace_of(&self, database: u32) -> Result<String, Error>;
    /// Records and announces the migration of a database, given the [counts](Side::count) of the source and the target.
    /// Also returns its earlier followers.
    fn open(
        &mut self,
        database: u32,
        counts: [Option<u64>; 2],
    ) -> Result<(Pair, Vec<Migration>), Error>;
    /// The databases that get the source's functions even without keys.
    fn for_functions(&mut self) -> Result<Vec<Pair>, Error> {
        Ok(Vec::new())
    }
    /// Fails unless the migration still holds its lease.
    fn check_lease(&self) -> Result<(), Error>;
    /// Whether the source is a namespace that has been flushed. A server reports that with its changes instead.
    fn is_flushed(&self, pair: &Pair) -> Result<bool, Error>;
    /// Says why the application will not find the copy with `SELECT`.
    fn misplacement(&self, pair: &Pair) -> Option<String>;
}
