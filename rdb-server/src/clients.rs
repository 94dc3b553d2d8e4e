//! The Redis connections of this store, for `CLIENT LIST`.

use parking_lot::Mutex;
use rdb_types::StoreId;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

#[derive(Default)]
pub(crate) struct Clients(Mutex<Registry>);

#[derive(Default)]
struct Registry {
    clients: BTreeMap<i64, Arc<Mutex<Client>>>,
    opened: i64,
}

struct Client {
    connected: Instant,
    active: Instant,
    /// The name of its token.
    token: Option<String>,
    /// The fields that only its commands change.
    fields: String,
}

impl Client {
    fn line(&self, id: i64) -> String {
        let (age, idle) = (self.connected.elapsed().as_secs(), self.active.elapsed().as_secs());
        let user = self.token.as_deref().unwrap_or("default");
        format!("id={id} {} age={age} idle={idle} user={user}", self.fields)
    }
}

/// Lists a connection until it is dropped.
pub(crate) struct Listing {
    /// The connection id, which is unique in the cluster.
    pub(crate) id: i64,
    client: Arc<Mutex<Client>>,
    clients: Arc<Clients>,
}

impl Clients {
    pub(crate) fn add(self: &Arc<Self>, store: StoreId) -> Listing {
        let now = Instant::now();
        let client = Client { connected: now, active: now, token: None, fields: String::new() };
        let (client, mut registry) = (Arc::new(Mutex::new(client)), self.0.lock());
        registry.opened += 1;
        let id = registry.opened * (i64::from(StoreId::MAX) + 1) + i64::from(store.get());
        registry.clients.insert(id, client.clone());
        Listing { id, client, clients: self.clone() }
    }

    /// A line for each connection, or for each that uses this token.
    pub(crate) fn lines(&self, token: Option<&str>) -> Vec<String> {
        let line = |(id, client): (&i64, &Arc<Mutex<Client>>)| {
            let client = client.lock();
            (token.is_none() || client.token.as_deref() == token).then(|| client.line(*id))
        };
        self.0.lock().clients.iter().filter_map(line).collect()
    }
}

impl Listing {
    /// Records that a command has started.
    pub(crate) fn touch(&self) {
        self.client.lock().active = Instant::now();
    }

    pub(crate) fn update(&self, token: Option<String>, fields: String) {
        let client = &mut *self.client.lock();
        (client.token, client.fields) = (token, fields);
    }

    pub(crate) fn line(&self) -> String {
        self.client.lock().line(self.id)
    }
}

impl Drop for Listing {
    fn drop(&mut self) {
        self.clients.0.lock().clients.remove(&self.id);
    }
}
