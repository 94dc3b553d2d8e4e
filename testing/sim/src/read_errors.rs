//! A view of a disk that fails every read of a record with `EIO`.

use bytes::Bytes;
use rdb_storage::{Family, KeyRange, Scan, StorageError, View};
use std::sync::Arc;

pub(crate) struct Unreadable(pub(crate) Arc<dyn View>);

fn error() -> StorageError {
    StorageError::Io { doing: "reading", detail: "Input/output error".into() }
}

impl View for Unreadable {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if family == Family::Data { Err(error()) } else { self.0.get(family, key) }
    }

    fn scan(&self, family: Family, range: &KeyRange, reverse: bool) -> Scan<'_> {
        match family {
            Family::Data => Box::new(std::iter::once(Err(error()))),
            _ => self.0.scan(family, range, reverse),
        }
    }
}
