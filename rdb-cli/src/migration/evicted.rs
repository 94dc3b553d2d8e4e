//! Finds the keys that a cache has evicted by the end of a copy.

use super::digest::{Digest, Digests, is_fading};
use super::progress::Status;
use super::side::{Event, Eviction, Pair, Side};
use super::spool::KeyList;
use crate::exit::Error;
use crate::records::Record;
use crate::records::now_ms;
use bytes::Buf;

/// The keys that were written to one database. The default keeps none.
#[derive(Default)]
pub(crate) struct Written {
    /// Each with its expiry time, and the least number of elements that it must have.
    keys: Option<KeyList>,
    open: Digest,
}

impl Written {
    pub(crate) fn new(is_cache: bool) -> Written {
        Written { keys: is_cache.then(KeyList::default), ..Written::default() }
    }

    pub(super) fn add(&mut self, event: &Event) {
        if let Event::Record(record) = event {
            self.add_record(record);
        }
    }

    pub(crate) fn add_record(&mut self, record: &Record) {
        let Some(keys) = &mut self.keys else { return };
        self.open.add(record);
        if !record.has_more() {
            let digest = std::mem::take(&mut self.open);
            // After an eviction between two parts, the key exists with only the later ones.
            let count = if record.is_continuation() { digest.count() } else { 0 };
            keys.push(
                &record.key,
                [digest.gone_at_ms(), count].map(u64::to_be_bytes).as_flattened(),
            );
        }
    }

    /// Lists the keys that are no longer there.
    pub(crate) fn check(
        self,
        target: &mut dyn Side,
        pair: &Pair,
        status: &Status,
    ) -> Result<(), Error> {
        let Some(mut keys) = self.keys else { return Ok(()) };
        if target.eviction(pair)? == Eviction::Never {
            return Ok(());
        }
        for page in keys.pages() {
            let (keys, notes) = page?;
            let found = Digests::of(|emit| target.read(&pair.for_reading(), &keys, emit))?;
            for (key, mut note) in keys.iter().zip(notes) {
                let (gone_at_ms, count) = (note.get_u64(), note.get_u64());
                if let Some(Ok(found)) = found.0.get(key)
                    && (!found.exists() || found.count() < count)
                    && !is_fading(gone_at_ms, now_ms())
                {
                    let mut progress = status.lock();
                    progress.copied = progress.copied.saturating_sub(1);
                    progress.list(key, "the target is full, and has evicted it");
                }
            }
        }
        Ok(())
    }
}
