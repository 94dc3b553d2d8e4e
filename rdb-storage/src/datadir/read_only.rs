//! Reads from the database of a stopped store without changing any of its files.

use super::{DB_DIRECTORY, DataDir};
use crate::{
    Family, JournalMark, KeyRange, MAX_OPEN_FILES, Salvaged, Scan, StorageError, View, journal,
    rocks,
};
use bytes::Bytes;
use rocksdb::{ColumnFamily, DB, IteratorMode, Options, ReadOptions};
use std::fs;
use std::path::{Path, PathBuf};

/// Holds links to the table files and a new manifest, in the database's directory.
const SALVAGE_DIRECTORY: &str = "salvage";

/// Some families of RocksDB's files, without the writes that only the journal holds. Long keys stay folded.
pub struct ReadOnlyDatabase {
    db: DB,
    path: PathBuf,
}

fn failed(path: &Path, error: &rocksdb::Error) -> StorageError {
    StorageError::from_rocks("reading the database", path, error)
}

impl ReadOnlyDatabase {
    /// Opens the database of the data directory at `path`, without taking its lock.
    ///
    /// # Errors
    /// The database is missing or unreadable.
    pub fn open(path: &Path, families: &[Family]) -> Result<ReadOnlyDatabase, StorageError> {
        ReadOnlyDatabase::open_directory(path.join(DB_DIRECTORY), families)
    }

    /// Opens the readable table files of a database that does not open. Rows may be missing, outdated or deleted ones. The
    /// caller holds the lock.
    ///
    /// # Errors
    /// The files cannot be linked, or none holds one of the families.
    pub fn open_tables(path: &Path, families: &[Family]) -> Result<ReadOnlyDatabase, StorageError> {
        let db = path.join(DB_DIRECTORY);
        let links = db.join(SALVAGE_DIRECTORY);
        let link_tables = || {
            let _ = fs::remove_dir_all(&links);
            fs::create_dir(&links)?;
            for entry in fs::read_dir(&db)? {
                let entry = entry?;
                if entry.path().extension().is_some_and(|it| it == "sst") {
                    fs::hard_link(entry.path(), links.join(entry.file_name()))?;
                }
            }
            Ok(())
        };
        link_tables()
            .map_err(|error| StorageError::from_io("linking tables", &links, &error))
            .and_then(|()| {
                DB::repair(&Options::default(), &links).map_err(|error| failed(&links, &error))
            })
            .and_then(|()| ReadOnlyDatabase::open_directory(links.clone(), families))
            .inspect_err(|_| drop(fs::remove_dir_all(&links)))
    }

    fn open_directory(
        path: PathBuf,
        families: &[Family],
    ) -> Result<ReadOnlyDatabase, StorageError> {
        crate::rocks::wal_check::check_directory(&path)?;
        let mut options = Options::default();
        options.set_max_open_files(i32::from(MAX_OPEN_FILES));
        // As in a normal open. Otherwise RocksDB tries to remove the WAL files from the manifest, and crashes because it is
        // read-only.
        options.set_track_and_verify_wals_in_manifest(true);
        let db =
            DB::open_cf_for_read_only(&options, &path, families.iter().map(|it| it.name()), false);
        Ok(ReadOnlyDatabase { db: db.map_err(|error| failed(&path, &error))?, path })
    }

    /// The last record of the journal that the files reflect, except for its log rows. `None` if that is unreadable.
    pub fn journal_mark(&self) -> Option<JournalMark> {
        let position =
            rocks::read_position(&self.db, &self.path, &ReadOptions::default()).ok()??;
        Some(JournalMark { salt: position.salt, record: position.applied })
    }

    fn handle(&self, family: Family) -> &ColumnFamily {
        self.db
            .cf_handle(family.name())
            .unwrap_or_else(|| unreachable!("a caller reads only the families that it opened"))
    }
}

impl Drop for ReadOnlyDatabase {
    fn drop(&mut self) {
        if self.path.ends_with(SALVAGE_DIRECTORY) {
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

impl View for ReadOnlyDatabase {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let value =
            self.db.get_cf(self.handle(family), key).map_err(|error| failed(&self.path, &error))?;
        Ok(value.map(Bytes::from))
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(range.start.to_vec());
        if let Some(end) = &range.end {
            options.set_iterate_upper_bound(end.to_vec());
        }
        let start = if reverse { IteratorMode::End } else { IteratorMode::Start };
        Box::new(self.db.iterator_cf_opt(self.handle(family), options, start).map(|row| {
            row.map(|(key, value)| (key.into(), value.into()))
                .map_err(|error| failed(&self.path, &error))
        }))
    }
}

impl DataDir {
    /// Reads some rows from the data directory at `path`, without taking its lock.
    ///
    /// # Errors
    /// The database is missing or unreadable.
    pub fn read_rows<const N: usize>(
        path: &Path,
        family: Family,
        keys: [&[u8]; N],
    ) -> Result<[Option<Vec<u8>>; N], StorageError> {
        let (base, mut values) = (ReadOnlyDatabase::open(path, &[family])?, [const { None }; N]);
        for (key, value) in keys.iter().zip(&mut values) {
            *value = base.get(family, key)?.map(Vec::from);
        }
        if let Some(position) = rocks::read_position(&base.db, &base.path, &ReadOptions::default())?
        {
            journal::replay_rows(&base.path, position, (family, &keys), &mut values)?;
        }
        Ok(values)
    }

    /// Visits the valid records of the journal in the data directory at `path`, and its gaps after `mark`.
    pub fn salvage_journal(path: &Path, mark: JournalMark, visit: &mut dyn FnMut(Salvaged)) {
        journal::salvage_directory(&path.join(DB_DIRECTORY), mark, visit);
    }
}
