//! The sources of the scripts that a store has seen, by digest.
//!
//! Invariant: a script from `SCRIPT LOAD` stays until `SCRIPT FLUSH`. `EVALSHA` in a transaction fails only after the earlier
//! commands have run, so its client cannot recover from an eviction.

use crate::reply::{Outcome, err};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use xxhash_rust::xxh3::xxh3_64;

/// The limit for the scripts of each [`Retention`].
const MAX_CACHED_BYTES: usize = 16 << 20;
/// The limit for the loaded scripts of all namespaces.
const MAX_KEPT_BYTES: usize = 4 * MAX_CACHED_BYTES;
const MAX_SCRIPT_BYTES: usize = 256 << 10;
/// The overhead of a cache entry, excluding its source.
const ENTRY_BYTES: usize = 384;

/// How long a script stays cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Retention {
    /// From `EVAL`: until newer ones displace it, while it is not in use.
    Evictable,
    /// From `SCRIPT LOAD`, in the namespace with this hash. Each has its own limit, so one tenant cannot fill the cache.
    Kept(u64),
}

impl Retention {
    /// That of a script that is loaded in a namespace.
    pub fn kept_for(namespace: &str) -> Retention {
        Retention::Kept(xxh3_64(namespace.as_bytes()))
    }
}

/// The scripts that a store knows.
#[derive(Default)]
pub struct Scripts {
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    entries: BTreeMap<String, Entry>,
    /// Digests by a fast hash of the source, so that `EVAL` computes SHA-1 only for a new script.
    digests: HashMap<u64, String>,
    /// The candidates for eviction, in the order of a clock. Some may have become kept.
    queue: VecDeque<String>,
    bytes: HashMap<Retention, usize>,
}

struct Entry {
    source: Bytes,
    retention: Retention,
    /// Whether it was used since the clock last passed it.
    is_used: bool,
}

/// The SHA-1 digest in hexadecimal.
pub fn sha1_hex(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
    hex::encode(digest)
}

impl Cache {
    fn bytes_of(&mut self, retention: Retention) -> &mut usize {
        self.bytes.entry(retention).or_default()
    }

    fn insert(&mut self, digest: &str, source: &[u8], retention: Retention) -> Outcome<()> {
        let (bytes, old) = (source.len() + ENTRY_BYTES, self.entries.get(digest));
        if old
            .is_some_and(|old| old.retention != Retention::Evictable || old.retention == retention)
        {
            return Ok(());
        }
        match retention {
            Retention::Evictable => {
                self.make_space(bytes);
                self.queue.push_back(digest.to_owned());
            }
            Retention::Kept(_) => self.check_space(retention, bytes)?,
        }
        // A slice of the request would keep its whole buffer alive.
        let entry = Entry { source: Bytes::copy_from_slice(source), retention, is_used: false };
        if let Some(old) = self.entries.insert(digest.to_owned(), entry) {
            *self.bytes_of(old.retention) -= bytes;
        }
        self.digests.insert(xxh3_64(source), digest.to_owned());
        *self.bytes_of(retention) += bytes;
        Ok(())
    }

    fn check_space(&self, retention: Retention, bytes: usize) -> Outcome<()> {
        let kept = self.bytes.iter().filter(|it| *it.0 != Retention::Evictable).map(|it| it.1);
        let own = self.bytes.get(&retention).copied().unwrap_or(0);
        let limits = [
            (own, MAX_CACHED_BYTES, "this database"),
            (kept.sum(), MAX_KEPT_BYTES, "all databases"),
        ];
        match limits.into_iter().find(|(used, limit, _)| used + bytes > *limit) {
            None => Ok(()),
            Some((_, limit, whose)) => err(format_args!(
                "the loaded scripts of {whose} take {} MiB, which is a fixed limit: pass values in ARGV instead of the source, or run SCRIPT FLUSH",
                limit >> 20
            )),
        }
    }

    fn make_space(&mut self, bytes: usize) {
        while *self.bytes_of(Retention::Evictable) + bytes > MAX_CACHED_BYTES
            && let Some(digest) = self.queue.pop_front()
        {
            let entry = self.entries.get_mut(&digest);
            let Some(entry) = entry.filter(|it| it.retention == Retention::Evictable) else {
                continue;
            };
            if std::mem::take(&mut entry.is_used) {
                self.queue.push_back(digest);
            } else {
                let source = entry.source.clone();
                *self.bytes_of(Retention::Evictable) -= source.len() + ENTRY_BYTES;
                self.digests.remove(&xxh3_64(&source));
                self.entries.remove(&digest);
            }
        }
    }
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
        retention: Retention,
        check: fn(&str, &[u8]) -> Outcome<()>,
    ) -> Outcome<String> {
        if source.len() > MAX_SCRIPT_BYTES {
            return err(format_args!("a script may have {MAX_SCRIPT_BYTES} bytes"));
        }
        let digest = match self.digest_of(source) {
            Some(digest) if retention == Retention::Evictable => return Ok(digest),
            Some(digest) => digest,
            None => {
                let digest = sha1_hex(source);
                check(&digest, source)?;
                digest
            }
        };
        self.cache.lock().insert(&digest, source, retention)?;
        Ok(digest)
    }

    /// Caches a script that another store has checked, and returns its digest. One that cannot be kept is evictable here.
    pub fn adopt(&self, source: &[u8], retention: Retention) -> Option<String> {
        let load = |retention| self.load(source, retention, |_, _| Ok(())).ok();
        load(retention).or_else(|| load(Retention::Evictable))
    }

    /// The cached digests that follow `after`, in order.
    pub fn digests_after(&self, after: &str) -> Vec<String> {
        let entries = &self.cache.lock().entries;
        entries.range::<str, _>((Excluded(after), Unbounded)).map(|it| it.0.clone()).collect()
    }

    /// Removes all scripts.
    pub fn flush(&self) {
        *self.cache.lock() = Cache::default();
    }

    /// The source of a script. The digest is hexadecimal, in any case.
    pub fn find(&self, digest: &[u8]) -> Option<Bytes> {
        self.entry(digest).map(|(source, _)| source)
    }

    /// Like [`Scripts::find`], with the script's retention.
    pub fn entry(&self, digest: &[u8]) -> Option<(Bytes, Retention)> {
        let digest = std::str::from_utf8(digest).ok()?.to_ascii_lowercase();
        let cache = &mut *self.cache.lock();
        let entry = cache.entries.get_mut(&digest)?;
        entry.is_used = true;
        Some((entry.source.clone(), entry.retention))
    }
}
