//! Watches that continue from their token at a random store every two seconds, and after each error.

use super::keys::{KeyLedger, ONCE};
use crate::client::{Client, Target, Workload};
use crate::client_network::Operation;
use crate::workload::requests::{context, number_of};
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use rdb_proto::kv::{WatchRequest, WatchResponse};
use rdb_types::Reason;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

pub(crate) const NAME: &str = "watches have no gaps";
pub(crate) const EVENTS: &str = "watch events";
/// A watch starts afresh after this many stores in a row lacked its position.
const MAX_COMPACTED: u32 = 4;

pub(crate) fn watch(request: WatchRequest) -> Operation<Vec<WatchResponse>> {
    Box::new(move |api| {
        async move {
            let until = Instant::now() + Duration::from_secs(2);
            let (mut stream, mut messages) =
                (api.keys.watch(&context(), request).await?, Vec::new());
            while let Ok(Some(message)) = timeout_at(until, stream.next()).await {
                match message {
                    Ok(message) => messages.push(message),
                    Err(error) if messages.is_empty() => return Err(error),
                    Err(_) => break,
                }
            }
            Ok(messages)
        }
        .boxed()
    })
}

/// A watch since it last started afresh.
#[derive(Clone, Default)]
pub(crate) struct Followed {
    token: Bytes,
    compacted: u32,
    /// A time after its first message.
    pub(crate) since_ms: Option<u64>,
    /// The value of each event.
    pub(crate) values: Vec<u64>,
}

impl Followed {
    /// Receives events at one store.
    pub(crate) async fn follow(
        &mut self,
        client: &mut Client,
        namespace: &str,
        ledger: &KeyLedger,
    ) {
        let request = WatchRequest {
            namespace: namespace.to_owned(),
            prefix: ONCE.into(),
            session: self.token.clone(),
            ..WatchRequest::default()
        };
        match client.call(Target::Any, &format!("watch {namespace}"), watch(request)).await {
            Ok(messages) => {
                for message in messages {
                    for pair in message.events.into_iter().filter_map(|event| event.kv) {
                        ledger.counts.add(EVENTS);
                        self.values.push(number_of(&pair.value));
                    }
                    (self.token, self.compacted) = (message.session, 0);
                    self.since_ms.get_or_insert(client.now_ms());
                }
            }
            Err(error) if error.reason == Reason::Compacted.as_str() => {
                self.compacted += 1;
                if self.compacted == MAX_COMPACTED {
                    ledger.counts.add("watches compacted");
                    *self = Followed::default();
                }
            }
            Err(error) if error.reason == Reason::InvalidArgument.as_str() => {
                client.env.findings.report(NAME, format!("{namespace}: {}", error.message));
            }
            Err(_) => client.sleep_ms(20..200).await,
        }
    }
}

/// Watches the new keys of a namespace in any mode. Their order is open, so only the end shows a gap.
pub(crate) struct KeyWatch {
    namespace: &'static str,
    ledger: KeyLedger,
}

impl KeyWatch {
    pub(crate) fn new(namespace: &'static str, ledger: KeyLedger) -> KeyWatch {
        KeyWatch { namespace, ledger }
    }

    fn followed(&self) -> Followed {
        self.ledger.shared.lock().watches.get(self.namespace).cloned().unwrap_or_default()
    }

    /// Checks that the watch has delivered every key that was put since it started.
    pub(crate) fn check(&self) -> Result<(), String> {
        let followed = self.followed();
        let expected =
            self.ledger.acknowledged(self.namespace, followed.since_ms.unwrap_or(u64::MAX)..);
        match expected.difference(&BTreeSet::from_iter(followed.values)).next() {
            Some(value) => Err(format!("the watch of {} missed key {ONCE}{value}", self.namespace)),
            None => Ok(()),
        }
    }
}

impl Workload for KeyWatch {
    async fn step(&mut self, client: &mut Client) {
        let mut followed = self.followed();
        followed.follow(client, self.namespace, &self.ledger).await;
        self.ledger.shared.lock().watches.insert(self.namespace, followed);
    }
}
