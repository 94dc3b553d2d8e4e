//! The Redis connections of this store, for `CLIENT LIST`, `CLIENT KILL` and `INFO`.
//!
//! Invariant: no field of a connection's line contains white space, so a client cannot forge a field.

mod pause;

pub(crate) use pause::{Pause, Work};

use crate::Port;
use crate::pubsub::Mailbox;
use parking_lot::Mutex;
use rdb_proto::raft::client_filter::Test;
use rdb_proto::raft::{ClientFilter, ListClientsReply, ListClientsRequest};
use rdb_request::client_buffers::Account;
use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The list of connections.
#[derive(Default)]
pub struct Clients {
    registry: Mutex<Registry>,
    pub(crate) pause: Pause,
}

#[derive(Default)]
struct Registry {
    clients: BTreeMap<i64, Arc<Client>>,
    /// The counts of the connections that have closed, and the number of all.
    past: Totals,
}

/// Sums over all connections since the store started.
#[derive(Clone, Copy, Default)]
pub(crate) struct Totals {
    pub(crate) connections: u64,
    pub(crate) commands: u64,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
}

impl Totals {
    fn add(&mut self, gauges: &Gauges) {
        self.commands += gauges.commands.get();
        self.received_bytes += gauges.received_bytes.get();
        self.sent_bytes += gauges.sent_bytes.get();
    }
}

/// A number that only its connection changes, without a lock.
#[derive(Default)]
pub(crate) struct Gauge(AtomicU64);

impl Gauge {
    pub(crate) fn set(&self, value: usize) {
        self.0.store(value as u64, Ordering::Relaxed);
    }

    pub(crate) fn add(&self, count: usize) {
        self.0.store(self.get() + count as u64, Ordering::Relaxed);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The fields of a connection that any command may change.
#[derive(Default)]
pub(crate) struct Gauges {
    pub(crate) commands: Gauge,
    pub(crate) received_bytes: Gauge,
    pub(crate) sent_bytes: Gauge,
    /// 1 while a command waits by design.
    pub(crate) blocked: Gauge,
    /// The commands of the open transaction, counting its `MULTI`.
    pub(crate) transaction_commands: Gauge,
    pub(crate) transaction_bytes: Gauge,
    pub(crate) watched_keys: Gauge,
    /// The input that is not parsed yet, and the free space after it.
    pub(crate) input_bytes: Gauge,
    pub(crate) input_free_bytes: Gauge,
    /// The parsed arguments of an incomplete command.
    pub(crate) argument_bytes: Gauge,
    pub(crate) unsent_bytes: Gauge,
    /// The part of the client budget that the connection holds.
    pub(crate) charged_bytes: Gauge,
}

/// The fields of a connection that only the commands about it change.
#[derive(Default)]
pub(crate) struct Settings {
    /// The name of its token.
    pub(crate) token: Option<String>,
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) library_version: String,
    pub(crate) database: i64,
    pub(crate) namespace: String,
    pub(crate) is_resp3: bool,
    pub(crate) is_monitor: bool,
    /// With tracking on: the connection that gets the invalidations, or 0 for this one.
    pub(crate) redirect: Option<i64>,
    /// The numbers of channels, patterns and shard channels.
    pub(crate) subscriptions: [usize; 3],
}

/// What decides whether a connection is shed.
pub(crate) struct Shedding {
    pub(crate) id: i64,
    pub(crate) only_reads_locally: bool,
    pub(crate) port: Port,
    pub(crate) connected: Instant,
    pub(crate) namespace: String,
    pub(crate) is_subscriber: bool,
    /// Whether it expects something other than the reply to a short command.
    pub(crate) is_waiting: bool,
}

struct Client {
    id: i64,
    store: StoreId,
    connected: Instant,
    /// The fields `addr`, `laddr` and `fd`.
    socket: String,
    account: Arc<Account>,
    invalidations: Arc<Mailbox>,
    port: Port,
    /// Closes the connection after its current commands.
    stop: CancellationToken,
    /// Ends its wait for those commands.
    abort: CancellationToken,
    settings_changed: Notify,
    is_retiring: AtomicBool,
    /// Whether its last read accepted `max_staleness`, and it has never written.
    only_reads_locally: AtomicBool,
    is_killed: AtomicBool,
    activity: Arc<pause::Activity>,
    gauges: Gauges,
    state: Mutex<State>,
}

struct State {
    active: Instant,
    /// The last command and its subcommand, which may be empty.
    command: [&'static str; 2],
    settings: Settings,
}

impl Client {
    fn line(&self) -> String {
        let (State { active, command, settings }, gauges) = (&*self.state.lock(), &self.gauges);
        let [channels, patterns, shards] = settings.subscriptions;
        let (multi, unsent) = (gauges.transaction_commands.get(), gauges.unsent_bytes.get());
        let flags = [
            ('O', settings.is_monitor),
            ('P', channels + patterns + shards > 0),
            ('x', multi > 0),
            ('b', gauges.blocked.get() > 0),
            ('t', settings.redirect.is_some()),
        ];
        let flags: String = flags.into_iter().filter(|it| it.1).map(|it| it.0).collect();
        format!(
            "id={} {} name={} age={} idle={} flags={} db={} namespace={} sub={channels} psub={patterns} ssub={shards} \
             multi={} watch={} qbuf={} qbuf-free={} argv-mem={} multi-mem={} obl=0 oll=0 omem={unsent} tot-mem={} \
             events={} cmd={} user={} redir={} resp={} lib-name={} lib-ver={} tot-net-in={} tot-net-out={} tot-cmds={} \
             store={}",
            self.id,
            self.socket,
            settings.name,
            self.connected.elapsed().as_secs(),
            active.elapsed().as_secs(),
            if flags.is_empty() { "N" } else { &flags },
            settings.database,
            settings.namespace,
            multi as i64 - 1,
            gauges.watched_keys.get(),
            gauges.input_bytes.get(),
            gauges.input_free_bytes.get(),
            gauges.argument_bytes.get(),
            gauges.transaction_bytes.get(),
            gauges.charged_bytes.get(),
            if unsent > 0 { "rw" } else { "r" },
            command.join("|").trim_end_matches('|'),
            settings.token.as_deref().unwrap_or("default"),
            settings.redirect.unwrap_or(-1),
            2 + u8::from(settings.is_resp3),
            settings.library,
            settings.library_version,
            gauges.received_bytes.get(),
            gauges.sent_bytes.get(),
            gauges.commands.get(),
            self.store,
        )
    }
}

/// The value of a field in a connection's line. `ip` is the address in `addr`.
fn field_of<'a>(line: &'a str, name: &str) -> &'a str {
    if name == "ip" {
        let (ip, _port) = field_of(line, "addr").rsplit_once(':').unwrap_or_default();
        return ip.trim_matches(['[', ']']);
    }
    line.split(' ').find_map(|it| it.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// Whether a connection's line passes all filters.
pub(crate) fn passes(line: &str, filters: &[ClientFilter]) -> bool {
    filters.iter().all(|filter| {
        let field = field_of(line, &filter.field);
        let (mut values, number) = (filter.values.iter(), |text: &str| text.parse::<u64>().ok());
        let holds = match filter.test() {
            Test::Is => values.any(|value| value == field),
            Test::Contains => values.all(|value| field.contains(value.as_str())),
            Test::AtLeast => values.all(|value| number(field) >= number(value)),
        };
        holds != filter.is_negated
    })
}

/// Lists a connection until it is dropped.
pub(crate) struct Listing {
    client: Arc<Client>,
    clients: Arc<Clients>,
}

impl Clients {
    /// `socket` has the fields `addr`, `laddr` and `fd`. Evicting `account` must close the connection.
    pub(crate) fn add(
        self: &Arc<Self>,
        store: StoreId,
        (port, stop): (Port, CancellationToken),
        socket: String,
        account: Arc<Account>,
    ) -> Listing {
        let (now, mut registry) = (Instant::now(), self.registry.lock());
        registry.past.connections += 1;
        let number = registry.past.connections as i64;
        let state = State { active: now, command: ["NULL", ""], settings: Settings::default() };
        let id = number * (i64::from(StoreId::MAX) + 1) + i64::from(store.get());
        let client = Arc::new(Client {
            id,
            invalidations: Mailbox::new(id.unsigned_abs(), &account),
            store,
            connected: now,
            socket,
            account,
            port,
            stop,
            abort: CancellationToken::new(),
            settings_changed: Notify::new(),
            is_retiring: AtomicBool::new(false),
            only_reads_locally: AtomicBool::new(false),
            is_killed: AtomicBool::new(false),
            activity: Arc::default(),
            gauges: Gauges::default(),
            state: Mutex::new(state),
        });
        registry.clients.insert(client.id, client.clone());
        Listing { client, clients: self.clone() }
    }

    /// The mailbox for the invalidations of a connection that has this token.
    pub(crate) fn invalidations(&self, id: i64, token: Option<&str>) -> Option<Weak<Mailbox>> {
        let client = self.registry.lock().clients.get(&id).cloned()?;
        let has_token = client.state.lock().settings.token.as_deref() == token;
        has_token.then(|| Arc::downgrade(&client.invalidations))
    }

    /// Serves a request of this store or another.
    pub async fn serve(&self, request: &ListClientsRequest) -> ListClientsReply {
        let Some(pause) = request.pause else { return self.handle(request) };
        self.pause.set(pause);
        let running =
            Vec::from_iter(self.registry.lock().clients.values().map(|it| it.activity.clone()));
        let has_paused = pause.ends || pause::settle(running).await;
        ListClientsReply { has_paused, ..ListClientsReply::default() }
    }

    /// Lists or closes the connections that a request selects. One that is closing is no longer selected.
    fn handle(&self, request: &ListClientsRequest) -> ListClientsReply {
        let clients: Vec<Arc<Client>> = self.registry.lock().clients.values().cloned().collect();
        let mut reply = ListClientsReply::default();
        for client in clients {
            if client.is_killed.load(Ordering::Relaxed)
                || (request.token.is_some() && client.state.lock().settings.token != request.token)
            {
                continue;
            }
            let line = client.line();
            if !passes(&line, &request.filters) {
                continue;
            }
            if !request.close {
                reply.clients.push(line);
            } else if !client.is_killed.swap(true, Ordering::Relaxed) {
                client.account.evict();
                reply.closed += 1;
            }
        }
        reply
    }

    /// Closes connections after their current commands. `is_wanted` gets the port and the namespace of each.
    pub(crate) fn shed(&self, is_wanted: impl Fn(&Shedding) -> bool) {
        self.for_each(is_wanted, |client| client.stop.cancel());
    }

    /// Closes connections just after their next reply, or once they are idle. A distant client's command may be on its way,
    /// and would fail if the connection closed now.
    pub(crate) fn retire(&self, is_wanted: impl Fn(&Shedding) -> bool) {
        self.for_each(is_wanted, |client| {
            client.is_retiring.store(true, Ordering::Relaxed);
            client.settings_changed.notify_one();
        });
    }

    fn for_each(&self, is_wanted: impl Fn(&Shedding) -> bool, act: impl Fn(&Client)) {
        let clients: Vec<Arc<Client>> = self.registry.lock().clients.values().cloned().collect();
        for client in clients {
            let (namespace, is_subscriber, is_fed) = {
                let settings = &client.state.lock().settings;
                let is_fed = settings.is_monitor || settings.redirect.is_some();
                (settings.namespace.clone(), settings.subscriptions != [0; 3], is_fed)
            };
            let (port, connected) = (client.port, client.connected);
            let only_reads_locally = client.only_reads_locally.load(Ordering::Relaxed);
            if is_wanted(&Shedding {
                id: client.id,
                only_reads_locally,
                port,
                connected,
                namespace,
                is_subscriber,
                is_waiting: is_subscriber || is_fed || client.gauges.blocked.get() > 0,
            }) {
                act(&client);
            }
        }
    }

    /// Makes the connections that have been shed give up on their current commands.
    pub(crate) fn abort_shed(&self) {
        let registry = self.registry.lock();
        registry
            .clients
            .values()
            .filter(|it| it.stop.is_cancelled())
            .for_each(|it| it.abort.cancel());
    }

    /// Makes idle connections read the store's settings again.
    pub(crate) fn wake_all(&self) {
        self.registry.lock().clients.values().for_each(|it| it.settings_changed.notify_one());
    }

    pub(crate) fn totals(&self) -> Totals {
        let registry = self.registry.lock();
        let mut totals = registry.past;
        registry.clients.values().for_each(|client| totals.add(&client.gauges));
        totals
    }
}

impl Listing {
    pub(crate) fn invalidations(&self) -> &Arc<Mailbox> {
        &self.client.invalidations
    }

    /// The connection id, which is unique in the cluster.
    pub(crate) fn id(&self) -> i64 {
        self.client.id
    }

    /// Resolves after [`Clients::wake_all`].
    pub(crate) async fn settings_changed(&self) {
        self.client.settings_changed.notified().await;
    }

    pub(crate) fn set_only_reads_locally(&self, is_so: bool) {
        self.client.only_reads_locally.store(is_so, Ordering::Relaxed);
    }

    /// See [`Clients::retire`].
    pub(crate) fn is_retiring(&self) -> bool {
        self.client.is_retiring.load(Ordering::Relaxed)
    }

    /// Resolves after [`Clients::abort_shed`].
    pub(crate) async fn aborted(&self) {
        self.client.abort.cancelled().await;
    }

    pub(crate) fn gauges(&self) -> &Gauges {
        &self.client.gauges
    }

    /// Makes a pause wait for this connection, until the result is dropped. Check for a pause after this call.
    pub(crate) fn start_work(&self) -> pause::Work {
        self.client.activity.start()
    }

    /// Records that a command has started.
    pub(crate) fn touch(&self, command: [&'static str; 2], now: Instant) {
        let state = &mut *self.client.state.lock();
        (state.active, state.command) = (now, command);
    }

    pub(crate) fn update(&self, settings: Settings) {
        self.client.state.lock().settings = settings;
    }

    pub(crate) fn line(&self) -> String {
        self.client.line()
    }
}

impl Drop for Listing {
    fn drop(&mut self) {
        let mut registry = self.clients.registry.lock();
        registry.clients.remove(&self.client.id);
        registry.past.add(&self.client.gauges);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_tests_exactly_its_own_field() {
        let line = "id=7 addr=[::1]:5000 name=user=app age=10 flags=Pb user=root lib-name=";
        for (field, test, values, expected) in [
            ("id", Test::Is, &["77", "7"][..], true),
            ("id", Test::Is, &[], false),
            ("ip", Test::Is, &["::1"], true),
            ("user", Test::Is, &["app"], false),
            ("name", Test::Is, &["user=app"], true),
            ("lib-name", Test::Is, &[""], true),
            ("flags", Test::Contains, &["b", "P"], true),
            ("flags", Test::Contains, &["b", "x"], false),
            ("age", Test::AtLeast, &["9"], true),
            ("age", Test::AtLeast, &["11"], false),
        ] {
            for is_negated in [false, true] {
                let values = values.iter().map(|value| (*value).to_owned()).collect();
                let (field, test) = (field.to_owned(), test.into());
                let filter = [ClientFilter { field, test, values, is_negated }];
                assert_eq!(passes(line, &filter), expected != is_negated, "{filter:?}");
            }
        }
    }
}
