//! Reads from the database of a stopped store without changing any file.

use std::path::Path;

use rocksdb::{DB, Options, ReadOptions};

use super::{DB_DIRECTORY, DataDir};
use crate::{Family, MAX_OPEN_FILES, StorageError, journal, rocks};

impl DataDir {
    /// Reads one row from the data directory at `path`, without taking its lock.
    ///
    /// # Errors
    /// The database is missing or unreadable.
    pub fn read_row(
        path: &Path,
        family: Family,
        key: &[u8],
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let path = path.join(DB_DIRECTORY);
        let failed = |error| StorageError::from_rocks("reading the database", &path, &error);
        let mut options = Options::default();
        options.set_max_open_files(i32::from(MAX_OPEN_FILES));
        // As in a normal open. Otherwise RocksDB tries to remove the WAL files from the manifest, and crashes because it is
        // read-only.
        options.set_track_and_verify_wals_in_manifest(true);
        let db =
            DB::open_cf_for_read_only(&options, &path, [family.name()], false).map_err(failed)?;
        let value = match db.cf_handle(family.name()) {
            Some(family) => db.get_cf(&family, key).map_err(failed)?,
            None => None,
        };
        match rocks::read_position(&db, &path, &ReadOptions::default())? {
            Some(position) => journal::replay_row(&path, position, (family, key), value),
            None => Ok(value),
        }
    }
}
