//! Sends each [`Link`]'s requests over the peer transport, and applies those of the other stores.

use super::link::{Link, Response};
use super::{Hub, State, Topic};
use bytes::Bytes;
use rdb_proto::raft::{Relay, RelayReply, peer_request, peer_response, relay};
use rdb_raft::transport::{Lane, SharedTransport, TransportError};
use rdb_redis::changes::Message;
use rdb_redis::pubsub::Kind;
use rdb_runtime::tasks;
use rdb_runtime::tasks::in_place;
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often the members are checked, and a store that is down is tried again.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

impl Hub {
    /// Keeps a link to each of the stores that `others` returns. Never returns.
    pub async fn run(
        self: Arc<Self>,
        others: impl Fn() -> Vec<StoreId>,
        transport: SharedTransport,
        incarnation: u64,
    ) {
        let mut senders = BTreeMap::<StoreId, JoinHandle<()>>::new();
        loop {
            let others = others();
            for (store, sender) in senders.extract_if(.., |store, _| !others.contains(store)) {
                sender.abort();
                let state = &mut *self.lock();
                state.links.remove(&store);
                state.table.clear_remote(store);
            }
            for store in others {
                self.lock().links.entry(store).or_default();
                let send =
                    || tasks::spawn(self.clone().send(store, transport.clone(), incarnation));
                senders.entry(store).or_insert_with(send);
            }
            let _ = timeout(IDLE_INTERVAL, self.link_added.notified()).await; // either way, check again
        }
    }

    async fn send(self: Arc<Self>, store: StoreId, transport: SharedTransport, incarnation: u64) {
        let Some(wake) = self.with_link(store, |link| link.wake.clone()) else {
            return;
        };
        for sequence in 1..=u64::MAX {
            let Some(request) = self.next_request(store) else {
                wake.notified().await;
                continue;
            };
            let request = peer_request::Body::Relay(Relay { incarnation, sequence, ..request });
            let call = transport.call(store, Lane::Origins, RegionId(0), request, REQUEST_TIMEOUT);
            let response = match call.await {
                Ok(peer_response::Body::Relay(RelayReply { wants_reset })) => {
                    Response::Acknowledged { wants_reset }
                }
                Err(TransportError::Unreachable { .. }) => Response::NotSent,
                Ok(_) | Err(_) => Response::Lost,
            };
            let dropped = self.with_link(store, |link| link.finish(response, Instant::now()));
            self.lock().stats.dropped += dropped.unwrap_or(0);
            self.progressed.notify_waiters();
            if !matches!(response, Response::Acknowledged { .. }) {
                self.back_off(store).await;
            }
        }
    }

    async fn back_off(&self, store: StoreId) {
        let until = Instant::now() + IDLE_INTERVAL;
        let is_urgent = |link: &mut Link| link.has_messages() || self.has_returned(store, link);
        sleep(RETRY_INTERVAL).await;
        while Instant::now() < until && self.with_link(store, is_urgent) == Some(false) {
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn with_link<T>(&self, store: StoreId, use_it: impl FnOnce(&mut Link) -> T) -> Option<T> {
        self.lock().links.get_mut(&store).map(use_it)
    }

    fn next_request(&self, store: StoreId) -> Option<Relay> {
        let State { table, links, .. } = &mut *self.lock();
        links.get_mut(&store)?.next_request(table, Instant::now())
    }

    /// Applies another store's request.
    pub fn receive(&self, from: StoreId, request: Relay) -> RelayReply {
        let state = &mut *self.lock();
        let link = state.links.entry(from).or_insert_with(|| {
            self.link_added.notify_one();
            Link::default()
        });
        if !link.accept(&request) {
            return RelayReply { wants_reset: true };
        }
        let (has_copy, waived_version) = (link.has_copy(), link.waived_version);
        if request.reset || !has_copy {
            state.table.clear_remote(from);
        }
        for count in request.counts.into_iter().filter(|_| has_copy) {
            let kind = match count.kind() {
                relay::Kind::Channel => Kind::Channel,
                relay::Kind::Pattern => Kind::Pattern,
                relay::Kind::ShardChannel => Kind::Shard,
            };
            // A slice would keep the whole request in memory.
            let name = Bytes::copy_from_slice(&count.name);
            let topic = Topic { kind, namespace: count.namespace, name };
            state.table.set_remote(from, &topic, count.subscribers);
        }
        let channel_bytes = request.messages.iter().map(|it| it.channel.len()).sum();
        in_place(state.table.is_costly(channel_bytes), || {
            for sent in request.messages {
                let relay::Message {
                    namespace,
                    is_shard,
                    channel,
                    payload,
                    known_version,
                    id,
                    also_in,
                } = sent;
                // A subscription that the publisher's store learned of afterwards is newer than the message.
                let version = match known_version {
                    0 => u64::MAX,
                    known => known.max(waived_version),
                };
                self.deliver(
                    state,
                    &namespace,
                    (&Message { is_shard, channel, payload, also_in }, id),
                    version,
                );
            }
        });
        RelayReply { wants_reset: !has_copy }
    }
}
