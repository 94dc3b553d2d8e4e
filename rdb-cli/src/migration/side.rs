//! One end of a migration.

use super::changes::Changes;
use super::limits::Limits;
use crate::exit::Error;
use crate::records::Record;
use bytes::Bytes;
use rdb_types::NamespaceName;
use std::collections::BTreeMap;

/// A database, and the namespace that goes with it.
#[derive(Clone)]
pub(crate) struct Pair {
    pub(crate) database: u32,
    pub(crate) namespace: String,
    pub(crate) limits: Limits,
}

/// The namespace that Redis clients see as a database, unless the stores map it to another.
pub(crate) fn namespace_of(database: u32) -> String {
    if database == 0 { NamespaceName::DEFAULT.to_owned() } else { format!("db{database}") }
}

/// The inverse of [`namespace_of`].
pub(crate) fn database_of(namespace: &str) -> Option<u32> {
    let number = namespace.strip_prefix("db").and_then(|it| it.parse().ok()).unwrap_or(0);
    (namespace_of(number) == namespace).then_some(number)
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
    /// Reconnects if necessary. Returns whether data may have changed unnoticed since the last call, as in a failover.
    fn refresh(&mut self) -> Result<bool, Error>;
    /// The databases that have keys, with their numbers of keys.
    fn databases(&mut self) -> Result<BTreeMap<u32, u64>, Error>;
    /// The number of keys, if it is known.
    fn count(&mut self, pair: &Pair) -> Option<u64>;
    /// Visits every key that exists throughout, at least once.
    fn list(&mut self, pair: &Pair, visit: &mut dyn FnMut(Bytes)) -> Result<(), Error>;
    /// Reads the keys that [`Side::list`] would visit.
    fn read_all(&mut self, pair: &Pair, emit: Emit) -> Result<(), Error>;
    /// Reads some keys, in any order.
    fn read(&mut self, pair: &Pair, keys: &[Bytes], emit: Emit) -> Result<(), Error>;
    /// Starts a write. Writes of different keys may pass each other until [`Side::flush`], which must precede another pair.
    fn write(&mut self, pair: &Pair, record: Record) -> Result<(), Error>;
    fn delete(&mut self, pair: &Pair, key: Bytes) -> Result<(), Error>;
    fn flush(&mut self, pair: &Pair) -> Result<(), Error>;
    /// The code of the libraries of functions.
    fn libraries(&mut self, pair: &Pair) -> Result<Vec<Bytes>, Error>;
    /// Adds libraries, or replaces those with their names.
    fn load_libraries(&mut self, pair: &Pair, sources: &[Bytes]) -> Result<(), Error>;
    /// Reports later changes, until [`Side::refresh`] returns true. Repeating it has no effect.
    fn follow(&mut self, pair: &Pair, changes: &Changes) -> Result<(), Error>;
    /// Waits for the reports of the changes so far.
    fn catch_up(&mut self) -> Result<(), Error>;
}
