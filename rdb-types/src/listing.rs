//! A summary of the keys in a range, which shows whether any has been created or deleted since.

use crate::Record;

/// The number of keys and the sum of their hashes.
///
/// It leaves out the records that expire by `horizon_ms`, unless they were written after it was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The number of keys.
    pub count: u64,
    /// The wrapping sum of their hashes.
    pub hash: u64,
    /// A Unix time, or 0 to leave out nothing.
    pub horizon_ms: u64,
    /// The highest timestamp of a record that was left out.
    pub newest: u64,
}

impl Listing {
    /// Adds a live record.
    pub fn add(&mut self, key: &[u8], record: &Record) {
        if (1..=self.horizon_ms).contains(&record.expires_at_ms) {
            self.newest = self.newest.max(record.timestamp.0);
        } else {
            self.count += 1;
            self.hash = self.hash.wrapping_add(xxhash_rust::xxh3::xxh3_64(key));
        }
    }

    /// Whether the range's current records have the same keys. It stops reading once there are too many.
    ///
    /// # Errors
    /// A read failed.
    pub fn holds<K: AsRef<[u8]>, E>(
        &self,
        records: impl Iterator<Item = Result<(K, Record), E>>,
    ) -> Result<bool, E> {
        let mut now = Listing { count: 0, hash: 0, ..*self };
        for found in records {
            let (key, record) = found?;
            now.add(key.as_ref(), &record);
            if now.count > self.count || now.newest > self.newest {
                break;
            }
        }
        Ok(now == *self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timestamp;

    #[test]
    fn only_an_overwrite_or_the_loss_of_an_expiring_key_goes_unnoticed() {
        let record = |&(key, timestamp, expires_at_ms): &(&'static str, u64, u64)| {
            (key, Record { timestamp: Timestamp(timestamp), expires_at_ms, ..Record::default() })
        };
        let (a, b, soon) = (("a", 1, 0), ("b", 2, 101), ("soon", 3, 100));
        let mut listing = Listing { horizon_ms: 100, ..Listing::default() };
        [a, b, soon].iter().map(record).for_each(|(key, it)| listing.add(key.as_bytes(), &it));
        let holds = |now: &[_]| listing.holds(now.iter().map(record).map(Ok::<_, ()>)).unwrap();
        assert!(holds(&[a, b, soon]) && holds(&[("a", 4, 0), b]));
        assert!(
            !holds(&[a, soon])
                && !holds(&[a, ("c", 4, 0), soon])
                && !holds(&[a, b, ("new", 4, 100)])
        );
    }
}
