//! Lists keys in a transaction, and records what its commit must check.

use super::Db;
use crate::reply::Abort;
use bytes::Bytes;
use rdb_types::key::prefix_end;
use rdb_types::listing::Listing;

/// A commit reads the listed records again while its region waits. Each costs one unit, and one more for each `BYTES_PER_UNIT`.
const MAX_UNITS: usize = 1 << 21;
const BYTES_PER_UNIT: usize = 512;
/// A transaction that only reads takes a higher number of keys from the store's counter.
const COUNTED_KEYS: u64 = 10_000;

/// A page ends at either number of stored keys.
#[derive(Clone, Copy)]
pub(crate) struct PageSize {
    pub(crate) examined: usize,
    pub(crate) kept: usize,
}

impl PageSize {
    pub(crate) fn of(keys: usize) -> PageSize {
        PageSize { examined: keys, kept: keys }
    }
}

impl Db<'_> {
    /// The keys with a prefix that `keep` accepts, in order.
    pub(crate) fn keys(
        &mut self,
        prefix: &Bytes,
        keep: impl FnMut(&[u8]) -> bool,
    ) -> Result<Vec<Bytes>, Abort> {
        Ok(self.page(prefix, Bytes::new(), PageSize::of(usize::MAX), keep)?.0)
    }

    pub(crate) fn count_keys(&mut self) -> Result<u64, Abort> {
        if self.is_read_only
            && let count @ COUNTED_KEYS.. = self.storage.count()?
        {
            return Ok(count);
        }
        let mut count = 0;
        self.keys(&Bytes::new(), |_| {
            count += 1;
            false
        })?;
        Ok(count)
    }

    /// Like [`Db::keys`], for a page of stored keys and the new ones between them. Also returns the start of the next page.
    pub(crate) fn page(
        &mut self,
        prefix: &Bytes,
        from: Bytes,
        mut size: PageSize,
        mut keep: impl FnMut(&[u8]) -> bool,
    ) -> Result<(Vec<Bytes>, Option<Bytes>), Abort> {
        let (from, mut keys, mut next, mut bytes) = (from.max(prefix.clone()), Vec::new(), None, 0);
        if !from.starts_with(prefix) {
            return Ok((keys, None));
        }
        let mut listing = Listing { horizon_ms: self.changes.horizon_ms, ..Listing::default() };
        for found in self.storage.scan_from(prefix, &from)? {
            let (key, record) = found?;
            if size.examined == 0 || keys.len() >= size.kept {
                next = Some(Bytes::copy_from_slice(&key));
                break;
            }
            listing.add(&key, &record);
            self.note_expiry(&key, &record);
            let written = self.changes.writes.get(&key);
            size.examined -= usize::from(written != Some(&None));
            if written.is_none() && keep(&key) {
                bytes += key.len() + size_of::<Bytes>();
                keys.push(Bytes::copy_from_slice(&key));
            }
            self.count_listed(key.len() + record.value.len())?;
            self.check_size(bytes)?;
        }
        let end = next.clone().or_else(|| prefix_end(prefix));
        let written = self
            .changes
            .writes
            .range(from.clone()..)
            .take_while(|(key, _)| end.as_ref().is_none_or(|end| *key < end));
        keys.extend(
            written.filter(|(key, value)| value.is_some() && keep(key)).map(|(key, _)| key.clone()),
        );
        keys.sort();
        if !self.is_read_only {
            self.record_listing(prefix, (from, end), listing)?;
        }
        Ok((keys, next))
    }

    fn count_listed(&mut self, bytes: usize) -> Result<(), Abort> {
        self.listed_units += 1 + bytes / BYTES_PER_UNIT;
        if self.listed_units <= MAX_UNITS {
            return Ok(());
        }
        Err(Abort::Rejected(format!(
            "the transaction or script lists more than {MAX_UNITS} keys or {} MiB: start the pattern with a longer prefix, or scan outside it",
            (MAX_UNITS * BYTES_PER_UNIT) >> 20
        )))
    }

    fn record_listing(
        &mut self,
        prefix: &Bytes,
        range: (Bytes, Option<Bytes>),
        listing: Listing,
    ) -> Result<(), Abort> {
        let is_new = self.changes.prefixes.insert(prefix.clone());
        self.hold(2 * range.0.len())?;
        self.changes.listings.insert(range, listing);
        // The commit needs a key that selects its shard.
        if is_new && !prefix.is_empty() {
            self.exists(prefix)?;
        }
        Ok(())
    }
}
