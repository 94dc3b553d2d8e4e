//! Keeps a namespace that fills a link's window from delaying the replication of the others.
//!
//! A push is answered only after its entries have waited in their namespace's queue on the receiver, so a flooded
//! namespace can keep the window closed for long. One *extra* push may then be in flight. It carries only namespaces
//! that have little in flight, so its response does not wait for the flood.
//!
//! Invariant: at most one push is in flight beyond the limits of [`super::window`] and [`super::outbox`].

use rdb_types::NamespaceId;
use std::collections::BTreeMap;

/// The size of a push.
#[derive(Clone, Debug, Default)]
pub struct PushSize {
    /// Whether it is sent while the window is closed.
    pub is_extra: bool,
    /// The namespace and the bytes of each run.
    pub runs: Vec<(NamespaceId, usize)>,
}

impl PushSize {
    /// The bytes of all runs.
    pub fn bytes(&self) -> usize {
        self.runs.iter().map(|(_, bytes)| bytes).sum()
    }
}

/// Each namespace's share of the bytes in flight to one replica.
#[derive(Clone, Debug, Default)]
pub struct Shares {
    in_flight_bytes: BTreeMap<NamespaceId, usize>,
    has_extra_push: bool,
}

impl Shares {
    /// Whether an extra push may be sent.
    pub fn allows_extra_push(&self) -> bool {
        !self.has_extra_push
    }

    /// Whether a namespace may use the extra push: it has less than one full push in flight.
    pub fn is_light(&self, namespace: NamespaceId, push_bytes: usize) -> bool {
        self.in_flight_bytes.get(&namespace).is_none_or(|bytes| *bytes < push_bytes)
    }

    /// Records a sent push.
    pub fn sent(&mut self, push: &PushSize) {
        self.has_extra_push |= push.is_extra;
        for (namespace, bytes) in &push.runs {
            *self.in_flight_bytes.entry(*namespace).or_default() += bytes;
        }
    }

    /// Records that a push was answered or has failed.
    pub fn ended(&mut self, push: &PushSize) {
        self.has_extra_push &= !push.is_extra;
        for (namespace, bytes) in &push.runs {
            let in_flight = self.in_flight_bytes.remove(namespace).unwrap_or(0);
            if in_flight > *bytes {
                self.in_flight_bytes.insert(*namespace, in_flight - bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOODED: NamespaceId = NamespaceId(1);
    const QUIET: NamespaceId = NamespaceId(2);
    const PUSH_BYTES: usize = 1000;

    #[test]
    fn the_extra_push_is_for_namespaces_with_little_in_flight_and_goes_alone() {
        let mut shares = Shares::default();
        let mixed = PushSize { is_extra: false, runs: vec![(QUIET, 10), (FLOODED, 990)] };
        let full = PushSize { is_extra: false, runs: vec![(FLOODED, 1000)] };
        shares.sent(&mixed);
        shares.sent(&full);
        assert!(shares.allows_extra_push());
        assert!(shares.is_light(QUIET, PUSH_BYTES));
        assert!(!shares.is_light(FLOODED, PUSH_BYTES));

        let extra = PushSize { is_extra: true, runs: vec![(QUIET, 10)] };
        shares.sent(&extra);
        shares.ended(&mixed);
        assert!(!shares.allows_extra_push());
        shares.ended(&extra);
        assert!(shares.allows_extra_push());
        assert!(!shares.is_light(FLOODED, PUSH_BYTES));

        shares.ended(&full);
        assert!(shares.in_flight_bytes.is_empty());
    }
}
