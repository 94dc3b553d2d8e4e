//! Reader-writer locks on sets of keys, granted in the order of their requests.
//!
//! They only avoid conflicts between optimistic transactions. Correctness does not depend on them.

use bytes::Bytes;
use parking_lot::Mutex;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// What a claim covers.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// Single keys.
    pub keys: BTreeSet<Bytes>,
    /// All keys with one of these prefixes.
    pub prefixes: Vec<Bytes>,
    /// The longest that [`Claims::pass`] waits for it.
    pub max_delay: Duration,
}

impl Scope {
    /// Only these keys.
    pub fn of(keys: BTreeSet<Bytes>) -> Scope {
        Scope { keys, ..Scope::default() }
    }

    /// Whether it covers a key.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key) || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    fn has_any_under(&self, prefix: &Bytes) -> bool {
        self.keys
            .range::<Bytes, _>(prefix..)
            .take(1)
            .chain(&self.prefixes)
            .any(|it| it.starts_with(prefix))
    }

    fn overlaps(&self, other: &Scope) -> bool {
        !self.keys.is_disjoint(&other.keys)
            || self.prefixes.iter().any(|it| other.has_any_under(it))
            || other.prefixes.iter().any(|it| self.has_any_under(it))
    }
}

/// The claims that are held or awaited.
#[derive(Clone, Default)]
pub struct Claims(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    shared: BTreeMap<u64, Entry>,
    exclusive: BTreeMap<u64, Entry>,
    last_id: u64,
}

struct Entry {
    namespace: u32,
    keys: Scope,
    /// Created by the first waiter. Most claims have none.
    released: OnceCell<CancellationToken>,
}

impl Entry {
    fn released(&self) -> CancellationToken {
        self.released.get_or_init(CancellationToken::new).clone()
    }
}

/// A claim, which is released when it is dropped.
pub struct Claim {
    claims: Claims,
    id: u64,
    /// The earlier claims that it conflicts with.
    earlier: Vec<CancellationToken>,
}

impl Claims {
    /// Requests a claim. Shared claims conflict only with exclusive ones.
    pub fn add(&self, namespace: u32, keys: Scope, is_exclusive: bool) -> Claim {
        let table = &mut *self.0.lock();
        let rivals =
            table.exclusive.values().chain(table.shared.values().take_while(|_| is_exclusive));
        let earlier = rivals.filter(|it| it.namespace == namespace && it.keys.overlaps(&keys));
        let earlier = earlier.map(Entry::released).collect();
        table.last_id += 1;
        let entries = if is_exclusive { &mut table.exclusive } else { &mut table.shared };
        entries.insert(table.last_id, Entry { namespace, keys, released: OnceCell::new() });
        Claim { claims: self.clone(), id: table.last_id, earlier }
    }

    /// Whether any claim is exclusive.
    pub fn has_exclusive(&self) -> bool {
        !self.0.lock().exclusive.is_empty()
    }

    /// Whether any claim in one of these namespaces is exclusive.
    pub fn has_exclusive_in(&self, namespaces: &[u32]) -> bool {
        self.0.lock().exclusive.values().any(|entry| namespaces.contains(&entry.namespace))
    }

    /// Waits for the exclusive claims that exist now and whose namespace and keys `overlaps` accepts.
    pub async fn pass(&self, overlaps: impl Fn(u32, &Scope) -> bool) {
        let earlier: Vec<_> = {
            let table = self.0.lock();
            let entries = table.exclusive.values().filter(|it| overlaps(it.namespace, &it.keys));
            entries.map(|entry| (entry.released(), Instant::now() + entry.keys.max_delay)).collect()
        };
        for (released, until) in earlier {
            let _ = timeout_at(until, released.cancelled()).await; // its holder then has a conflict
        }
    }
}

impl Claim {
    /// Whether the earlier claims that it conflicts with are released.
    pub fn is_granted(&self) -> bool {
        self.earlier.iter().all(CancellationToken::is_cancelled)
    }

    /// Waits until it is granted.
    pub async fn granted(&self) {
        for released in &self.earlier {
            released.cancelled().await;
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let table = &mut *self.claims.0.lock();
        let entry = table.shared.remove(&self.id).or_else(|| table.exclusive.remove(&self.id));
        if let Some(released) = entry.and_then(|entry| entry.released.into_inner()) {
            released.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_on_a_key_are_granted_in_order_and_leave_other_keys_alone() {
        let claims = Claims::default();
        let add = |namespace, key: &'static str, is_exclusive| {
            claims.add(namespace, Scope::of([key.into()].into()), is_exclusive)
        };
        let readers = [add(1, "k", false), add(1, "k", false)];
        let (writer, late_reader) = (add(1, "k", true), add(1, "k", false));
        assert!(readers.iter().all(Claim::is_granted) && !writer.is_granted());
        assert!(add(1, "other", true).is_granted() && add(2, "k", true).is_granted());
        drop(readers);
        assert!(writer.is_granted() && !late_reader.is_granted());
        drop(writer);
        assert!(late_reader.is_granted() && !claims.has_exclusive());
        let prefix = claims.add(1, Scope { prefixes: vec!["k".into()], ..Scope::default() }, true);
        assert!(
            !prefix.is_granted()
                && !add(1, "key", false).is_granted()
                && add(1, "l", false).is_granted()
        );
    }
}
