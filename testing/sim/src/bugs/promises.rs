//! Planted bugs that break or forge seal promises by altering messages between the leader and the participants.
//!
//! A forged promise needs the digest of a genuine one, or the seal would abort immediately. One replica therefore
//! makes a genuine promise first, which is either withheld or left intact.

use super::Bug;
use crate::network::{Answer, Envelope};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rdb_proto::convert::{vector, vector_to_wire};
use rdb_proto::raft::{AskSealing, FetchOriginsReply, OriginEntry, OriginHolder, VectorPart};
use rdb_proto::raft::{peer_request, peer_response};
use rdb_raft::transport::TransportError;
use rdb_region::layout::eventual as layout;
use rdb_storage::{Family, MemoryEngine, View};
use rdb_types::{NamespaceId, RegionId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A seal: region, namespace, epoch.
type Seal = (RegionId, u32, u64);
/// The disks of all stores.
pub(super) type Disks = Arc<Mutex<BTreeMap<StoreId, Arc<MemoryEngine>>>>;

/// The most responses to withhold per seal.
const MAX_WITHHELD: u32 = 4;

#[derive(Default)]
struct Intercepted {
    /// The first store that each seal's leader asked for a promise.
    first: BTreeMap<Seal, StoreId>,
    /// The digest of a genuine promise.
    digests: BTreeMap<Seal, Bytes>,
    /// The replicas whose requests were altered.
    altered: BTreeSet<(Seal, StoreId)>,
    /// The version vector that each replica last reported.
    reported: BTreeMap<(Seal, StoreId), Vec<VectorPart>>,
    /// The fence that each replica was asked to promise.
    requested_fences: BTreeMap<(Seal, StoreId), Vec<VectorPart>>,
    /// The number of responses withheld so far.
    held_back: BTreeMap<Seal, u32>,
}

/// Intercepted seal messages, used to forge promises.
pub(super) struct Promises {
    intercepted: Mutex<Intercepted>,
    disks: Disks,
}

impl Promises {
    pub(super) fn new(disks: Disks) -> Promises {
        Promises { intercepted: Mutex::default(), disks }
    }

    /// Alters a request, or answers it in place of the receiver.
    pub(super) fn request(&self, bug: Bug, envelope: &mut Envelope) -> Option<Answer> {
        let (region, from, to) = (envelope.region, envelope.from, envelope.to);
        let mut intercepted = self.intercepted.lock();
        match &mut envelope.body {
            peer_request::Body::AskSealing(ask) if ask.promise => {
                let seal = (region, ask.namespace_id, ask.epoch);
                intercepted.requested_fences.insert((seal, to), ask.fence.clone());
                let first = *intercepted.first.entry(seal).or_insert(to);
                match bug {
                    // Ask the replica to promise only what it already holds.
                    Bug::FenceSkipped if first != to => {
                        ask.fence = intercepted.reported.get(&(seal, to))?.clone();
                        ask.holders.clear();
                    }
                    // Emulate a merge after the promise by merging now: the replica promises the fence but holds more.
                    Bug::PromiseNotBinding if intercepted.digests.contains_key(&seal) => {
                        self.extend_fence(region, ask, from);
                    }
                    _ => return None,
                }
                intercepted.altered.insert((seal, to));
                None
            }
            peer_request::Body::FetchOrigins(fetch) if bug == Bug::PromiseNotBinding => {
                let seal = (region, fetch.namespace_id, fetch.epoch);
                let promised = vector(intercepted.requested_fences.get(&(seal, from))?)?;
                let origin = StoreId::new(u64::from(fetch.origin))?;
                if fetch.first <= promised.get(origin) {
                    return None;
                }
                let scope = (region, NamespaceId(fetch.namespace_id));
                let mut entries =
                    self.entries_after(scope, origin, fetch.first - 1, fetch.epoch - 1);
                entries.truncate(usize::try_from(fetch.last - fetch.first + 1).ok()?);
                let reply = FetchOriginsReply { entries };
                Some(Ok(peer_response::Body::FetchOrigins(reply)))
            }
            _ => None,
        }
    }

    /// Alters a response.
    pub(super) fn answer(&self, bug: Bug, envelope: &Envelope, answer: &mut Answer) {
        let peer_request::Body::AskSealing(ask) = &envelope.body else {
            return;
        };
        let Ok(peer_response::Body::Sealing(reply)) = answer else {
            return;
        };
        let (seal, to) = ((envelope.region, ask.namespace_id, ask.epoch), envelope.to);
        let mut intercepted = self.intercepted.lock();
        if !ask.promise {
            intercepted.reported.insert((seal, to), reply.vector.clone());
            return;
        }
        let is_altered = intercepted.altered.contains(&(seal, to));
        if !is_altered {
            intercepted.digests.insert(seal, reply.digest.clone());
            if bug == Bug::FenceSkipped {
                return;
            }
        }
        let digest = intercepted.digests.get(&seal).cloned();
        if let (true, Some(digest), Some(fence)) =
            (is_altered, digest, intercepted.requested_fences.get(&(seal, to)))
        {
            reply.vector.clone_from(fence);
            reply.digest = digest;
            return;
        }
        // Withhold the response. The leader retries, and by then a genuine promise is known, unless no replica gives
        // one.
        let held_back = intercepted.held_back.entry(seal).or_default();
        if *held_back < MAX_WITHHELD {
            *held_back += 1;
            *answer =
                Err(TransportError::Unreachable { to, why: "the answer is held back".to_owned() });
        }
    }

    /// Extends the fence of a request to the writes on the disks of stores that do not take part in the seal.
    fn extend_fence(&self, region: RegionId, ask: &mut AskSealing, holder: StoreId) {
        let Some(mut fence) = vector(&ask.fence) else {
            return;
        };
        let origins: Vec<StoreId> = self.disks.lock().keys().copied().collect();
        for origin in origins {
            let (id, last) = (u32::from(origin.get()), fence.get(origin));
            let scope = (region, NamespaceId(ask.namespace_id));
            let extra_entries = self.entries_after(scope, origin, last, ask.epoch - 1).len() as u64;
            if extra_entries == 0 {
                continue;
            }
            fence.raise(origin, last + extra_entries);
            if !ask.holders.iter().any(|holder| holder.origin == id) {
                ask.holders.push(OriginHolder { origin: id, store_id: u32::from(holder.get()) });
            }
        }
        ask.fence = vector_to_wire(&fence);
    }

    /// Returns the entries of `epoch` after sequence number `last` from the origin's own disk.
    fn entries_after(
        &self,
        (region, namespace): (RegionId, NamespaceId),
        origin: StoreId,
        last: u64,
        epoch: u64,
    ) -> Vec<Bytes> {
        let Some(disk) = self.disks.lock().get(&origin).cloned() else {
            return Vec::new();
        };
        let range = layout::entries(region, namespace, origin, last + 1, u64::MAX);
        let rows = disk.scan(Family::OriginLog, &range, false).flatten();
        let epoch_entries = rows.map(|(_, entry)| entry).take_while(|entry| {
            let entry = OriginEntry::decode(entry.clone());
            entry.is_ok_and(|entry| entry.epoch == epoch && entry.filler_from == 0)
        });
        epoch_entries.collect()
    }
}
