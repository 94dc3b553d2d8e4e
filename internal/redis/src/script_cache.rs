//! The sources of the scripts that a store has seen, by digest.

use crate::reply::{Outcome, err};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};

const MAX_CACHED_BYTES: usize = 16 << 20;
const MAX_SCRIPT_BYTES: usize = 256 << 10;
/// The overhead of a cache entry, excluding its source.
const ENTRY_BYTES: usize = 256;

/// The scripts that a store knows.
#[derive(Default)]
pub struct Scripts {
    cache: Mutex<Cache>,
}

/// Sources by digest. The oldest is evicted first; its clients get `NOSCRIPT` and send it again.
#[derive(Default)]
struct Cache {
    sources: HashMap<String, Bytes>,
    order: VecDeque<String>,
    bytes: usize,
}

pub(crate) fn sha1_hex(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Scripts {
    /// Caches a script, and returns its digest. A new script must pass `check`.
    pub(crate) fn load(&self, source: &Bytes, check: fn(&[u8]) -> Outcome<()>) -> Outcome<String> {
        if source.len() > MAX_SCRIPT_BYTES {
            return err(format_args!("a script may have {MAX_SCRIPT_BYTES} bytes"));
        }
        let digest = sha1_hex(source);
        if self.cache.lock().sources.contains_key(&digest) {
            return Ok(digest);
        }
        check(source)?;
        let cache = &mut *self.cache.lock();
        if !cache.sources.contains_key(&digest) {
            cache.sources.insert(digest.clone(), source.clone());
            cache.order.push_back(digest.clone());
            cache.bytes += source.len() + ENTRY_BYTES;
        }
        while cache.bytes > MAX_CACHED_BYTES
            && let Some(oldest) = cache.order.pop_front()
        {
            cache.bytes -=
                cache.sources.remove(&oldest).map_or(0, |source| source.len() + ENTRY_BYTES);
        }
        Ok(digest)
    }

    pub(crate) fn flush(&self) {
        *self.cache.lock() = Cache::default();
    }

    /// The source of a script. The digest is hexadecimal, in any case.
    pub fn find(&self, digest: &[u8]) -> Option<Bytes> {
        let digest = std::str::from_utf8(digest).ok()?.to_ascii_lowercase();
        self.cache.lock().sources.get(&digest).cloned()
    }
}
