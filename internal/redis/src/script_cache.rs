//! The sources of the scripts that a store has seen, by digest.

use crate::reply::{Outcome, err};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use xxhash_rust::xxh3::xxh3_64;

const MAX_CACHED_BYTES: usize = 16 << 20;
const MAX_SCRIPT_BYTES: usize = 256 << 10;
/// The overhead of a cache entry, excluding its source.
const ENTRY_BYTES: usize = 384;

/// The scripts that a store knows.
#[derive(Default)]
pub struct Scripts {
    cache: Mutex<Cache>,
}

/// Sources by digest. The oldest is evicted first; its clients get `NOSCRIPT` and send it again.
#[derive(Default)]
struct Cache {
    sources: HashMap<String, Bytes>,
    /// Digests by a fast hash of the source, so that `EVAL` computes SHA-1 only for a new script.
    digests: HashMap<u64, String>,
    order: VecDeque<String>,
    bytes: usize,
}

/// The SHA-1 digest in hexadecimal.
pub fn sha1_hex(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
    hex::encode(digest)
}

impl Scripts {
    /// The digest of a script, if it is cached.
    pub fn digest_of(&self, source: &[u8]) -> Option<String> {
        let hash = xxh3_64(source);
        let known = self.cache.lock().digests.get(&hash).cloned();
        known.filter(|it| self.find(it.as_bytes()).is_some_and(|it| it == source))
    }

    /// Caches a script, and returns its digest. A new script must pass `check`, which gets its digest and source.
    pub(crate) fn load(
        &self,
        source: &[u8],
        check: fn(&str, &[u8]) -> Outcome<()>,
    ) -> Outcome<String> {
        if source.len() > MAX_SCRIPT_BYTES {
            return err(format_args!("a script may have {MAX_SCRIPT_BYTES} bytes"));
        }
        if let Some(digest) = self.digest_of(source) {
            return Ok(digest);
        }
        let digest = sha1_hex(source);
        check(&digest, source)?;
        let cache = &mut *self.cache.lock();
        if !cache.sources.contains_key(&digest) {
            // A slice of the request would keep its whole buffer alive.
            cache.sources.insert(digest.clone(), Bytes::copy_from_slice(source));
            cache.digests.insert(xxh3_64(source), digest.clone());
            cache.order.push_back(digest.clone());
            cache.bytes += source.len() + ENTRY_BYTES;
        }
        while cache.bytes > MAX_CACHED_BYTES
            && let Some(oldest) = cache.order.pop_front()
            && let Some(source) = cache.sources.remove(&oldest)
        {
            cache.digests.remove(&xxh3_64(&source));
            cache.bytes -= source.len() + ENTRY_BYTES;
        }
        Ok(digest)
    }

    /// Caches a script that another store has checked, and returns its digest.
    pub fn adopt(&self, source: &[u8]) -> Option<String> {
        self.load(source, |_, _| Ok(())).ok()
    }

    /// The cached digests that follow `after`, in order.
    pub fn digests_after(&self, after: &str) -> Vec<String> {
        let mut digests = Vec::from_iter(
            self.cache.lock().order.iter().filter(|it| it.as_str() > after).cloned(),
        );
        digests.sort_unstable();
        digests
    }

    /// Removes all scripts.
    pub fn flush(&self) {
        *self.cache.lock() = Cache::default();
    }

    /// The source of a script. The digest is hexadecimal, in any case.
    pub fn find(&self, digest: &[u8]) -> Option<Bytes> {
        let digest = std::str::from_utf8(digest).ok()?.to_ascii_lowercase();
        self.cache.lock().sources.get(&digest).cloned()
    }
}
