//! Keeps a connection to each store that caches the keys of one namespace, and subscribes to the events of another.

use super::jobs::send;
use crate::client::{CALL_TIMEOUT, Client, Workload};
use crate::client_network::Operation;
use crate::operator::Operator;
use crate::resp::ROOT_SECRET;
use futures::FutureExt;
use parking_lot::Mutex;
use rand::RngExt;
use rdb_runtime::permits::Permits;
use rdb_types::StoreId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::coop::unconstrained;

pub(crate) const NOTIFYING: &str = "notifying";
pub(crate) const TRACKED: &str = "tracked";
pub(crate) const NOTIFIED: &str = "a subscriber gets each keyspace event once and in order";
pub(crate) const CACHED: &str = "no client keeps a stale value";

pub(crate) type Shared = Arc<Mutex<History>>;

#[derive(Default)]
pub(crate) struct History {
    connections: Vec<Connection>,
    /// The writes in the order in which they were sent: the key, and whether it was acknowledged. Each key group has one
    /// client.
    writes: Vec<(String, bool)>,
}

struct Connection {
    store: StoreId,
    namespace: &'static str,
    /// `None` once it has closed.
    stream: Option<DuplexStream>,
    input: Vec<u8>,
    unanswered: VecDeque<String>,
    /// The first write that it must hear of.
    subscribed_at: Option<usize>,
    heard: Vec<String>,
    cache: BTreeMap<String, String>,
}

/// Appends the strings, numbers and nulls of a reply. None of them has a line break.
fn flatten<'a>(input: &mut &'a str, words: &mut Vec<&'a str>) -> Option<()> {
    let mut line;
    (line, *input) = input.split_once("\r\n")?;
    match (&line[..1], line[1..].parse::<usize>()) {
        ("*" | ">", Ok(count)) => return (0..count).try_for_each(|_| flatten(input, words)),
        ("%", Ok(count)) => return (0..2 * count).try_for_each(|_| flatten(input, words)),
        ("$", _) => (line, *input) = input.split_once("\r\n")?,
        _ => {}
    }
    words.push(line);
    Some(())
}

impl Connection {
    fn send(&mut self, command: &str) {
        if let Some(stream) = &mut self.stream {
            unconstrained(stream.write_all(format!("{command}\r\n").as_bytes())).now_or_never();
            self.unanswered.push_back(command.to_owned());
        }
    }

    fn receive(&mut self, next_write: usize) {
        while let Some(read) = self
            .stream
            .as_mut()
            .and_then(|it| unconstrained(it.read_buf(&mut self.input)).now_or_never())
        {
            self.stream.take_if(|_| !matches!(read, Ok(1..)));
        }
        let text = String::from_utf8_lossy(&self.input).into_owned();
        let (mut rest, mut words) = (&text[..], Vec::new());
        while flatten(&mut rest, &mut words).is_some() {
            self.input.drain(..self.input.len() - rest.len());
            match std::mem::take(&mut words)[..] {
                ["invalidate", "_"] => self.cache.clear(),
                ["invalidate", key] => drop(self.cache.remove(key)),
                ["message", _, key] => self.heard.push(key.to_owned()),
                ref reply => match (
                    self.unanswered.pop_front().unwrap_or_default().strip_prefix("SCARD "),
                    reply,
                ) {
                    (Some(key), [count]) if count.starts_with(':') => {
                        drop(self.cache.insert(key.to_owned(), (*count).to_owned()))
                    }
                    (None, ["subscribe", ..]) => self.subscribed_at = Some(next_write),
                    // The store is not ready, or does not know the setting yet.
                    (None, [.., last]) if last.is_empty() || last.starts_with('-') => {
                        return (self.stream, self.input) = Default::default();
                    }
                    _ => {}
                },
            }
        }
    }

    /// A connection that has closed may lack the last events.
    fn check_events(&self, writes: &[(String, bool)]) -> Result<(), String> {
        if BTreeSet::from_iter(&self.heard).len() < self.heard.len() {
            return Err(format!(
                "a subscriber at store {} heard an event twice: {:?}",
                self.store, self.heard
            ));
        }
        let due = writes.iter().skip(self.subscribed_at.unwrap_or(usize::MAX)).filter(|it| it.1);
        let mut groups = BTreeMap::<_, Vec<&String>>::new();
        due.for_each(|(key, _)| groups.entry(key.split('}').next()).or_default().push(key));
        for due in groups.values() {
            let heard = Vec::from_iter(self.heard.iter().filter(|it| due.contains(it)));
            if !due.starts_with(&heard) || (self.stream.is_some() && heard.len() < due.len()) {
                return Err(format!(
                    "a subscriber at store {} heard {heard:?} of {due:?}",
                    self.store
                ));
            }
        }
        Ok(())
    }

    fn check_cache(&self, values: &BTreeMap<String, String>) -> Result<(), String> {
        let stale = self.cache.iter().find(|(key, cached)| {
            self.stream.is_some() && values.get(*key).is_some_and(|it| it != *cached)
        });
        stale.map_or(Ok(()), |(key, cached)| {
            Err(format!(
                "a client of store {} has {cached} for {key}, not {}",
                self.store, values[key]
            ))
        })
    }
}

impl History {
    fn receive(&mut self) {
        self.connections.iter_mut().for_each(|it| it.receive(self.writes.len()));
    }

    fn open_connection(&mut self, store: StoreId, namespace: &str) -> Option<&mut Connection> {
        self.receive();
        self.connections
            .iter_mut()
            .find(|it| (it.store, it.namespace) == (store, namespace) && it.stream.is_some())
    }

    pub(crate) fn cached_keys(&mut self) -> BTreeSet<String> {
        self.receive();
        self.connections
            .iter()
            .filter(|it| it.stream.is_some())
            .flat_map(|it| it.cache.keys().cloned())
            .collect()
    }

    pub(crate) fn has_heard(&self) -> bool {
        self.connections.iter().any(|it| !it.heard.is_empty())
    }

    /// The verdicts on the events, and on the caches given the keys' final values.
    pub(crate) fn check(&mut self, values: &BTreeMap<String, String>) -> [Result<(), String>; 2] {
        self.receive();
        let all = || self.connections.iter();
        [
            all().try_for_each(|it| it.check_events(&self.writes)),
            all().try_for_each(|it| it.check_cache(values)),
        ]
    }
}

pub(crate) struct Feeds {
    pub(crate) history: Shared,
    pub(crate) operator: Operator,
    pub(crate) may_switch: bool,
}

impl Feeds {
    async fn connect(
        &self,
        client: &Client,
        store: StoreId,
        namespace: &'static str,
        commands: &[&str],
    ) {
        let open: Operation<_> =
            Box::new(|api| async move { Ok(api.redis.connect(Permits::new(1))) }.boxed());
        if self.history.lock().open_connection(store, namespace).is_some() {
            return;
        }
        let Ok(stream) = client.env.net.call(store, CALL_TIMEOUT, open).await else { return };
        let (input, unanswered, subscribed_at, heard, cache) = Default::default();
        let mut connection = Connection {
            store,
            namespace,
            stream: Some(stream),
            input,
            unanswered,
            subscribed_at,
            heard,
            cache,
        };
        [&*format!("HELLO 3 AUTH default {ROOT_SECRET}"), &format!("SELECT {namespace}")]
            .iter()
            .chain(commands)
            .for_each(|it| connection.send(it));
        self.history.lock().connections.push(connection);
    }
}

impl Workload for Feeds {
    async fn step(&mut self, client: &mut Client) {
        if self.operator.tables().namespace(NOTIFYING).is_none_or(|it| it.keyspace_events == 0) {
            return drop(self.operator.set_keyspace_events(NOTIFYING, "EA").await);
        }
        if self.may_switch && client.rng.random_ratio(1, 80) {
            return drop(self.operator.switch(TRACKED, None).await);
        }
        let (reader, writer, side) =
            (client.pick_store(), client.pick_store(), ["b", "y"][client.rng.random_range(0..2)]);
        self.connect(
            client,
            reader,
            NOTIFYING,
            &["CONFIG GET notify-keyspace-events", "SUBSCRIBE __keyevent@0__:set"],
        )
        .await;
        self.connect(client, reader, TRACKED, &["CLIENT TRACKING ON"]).await;

        // The read races with the write. Keys go out of use, so that no later write hides a missing invalidation.
        let (set, number) =
            (format!("{side}{}", client.now_ms() / 400), self.history.lock().writes.len());
        if let Some(connection) = self
            .history
            .lock()
            .open_connection(reader, TRACKED)
            .filter(|it| it.unanswered.len() < 4)
        {
            connection.send(&format!("SCARD {set}"));
        }
        let key = format!("{{{side}{}}}{number}", client.number);
        self.history.lock().writes.push((key.clone(), false));
        let (add, put) = (format!("SADD {set} {number:060}"), format!("SET {key} {number:060}"));
        let (_, put) = tokio::join!(
            send(client, (TRACKED, writer), "add", &add),
            send(client, (NOTIFYING, writer), "set", &put)
        );
        self.history.lock().writes[number].1 = put.is_ok();
    }
}
