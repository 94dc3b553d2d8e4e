//! Scripted mock stores for client and CLI tests.
//!
//! The stores of a [`Net`] share one key space, for all namespaces. Each single-key operation is
//! recorded and consumes the next [`Act`] of its store's script. An empty script means success.
//! Scans and exports are built in too. Any other RPC is unimplemented until [`Net::on`] gives it a handler.
//!
//! [`Net::start`] serves in memory, so tests can run on paused time. [`Net::listen`] serves on a
//! loopback port, for child processes.

#![allow(clippy::unwrap_used, reason = "a mock fails its test by panicking")]

mod grpc;
mod state;

pub use grpc::{Replies, status};
pub use state::{Act, Seen, Stage, State, failure, reject};

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use rdb_client::{Client, ClientOptions, Dial, Io};
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};

const BUFFER_BYTES: usize = 1 << 20;

/// A network of mock stores. The in-memory store `a` has the address `a:1`.
#[derive(Clone, Default)]
pub struct Net {
    state: Arc<Mutex<State>>,
    listeners: Arc<Mutex<HashMap<String, Listener>>>,
    handlers: Arc<Mutex<HashMap<&'static str, grpc::Handler>>>,
}

enum Listener {
    /// Each task relays one connection, so dropping the listener closes them all.
    Up(mpsc::Sender<io::Result<DuplexStream>>, JoinSet<io::Result<(u64, u64)>>),
    Silent,
    Frozen(Vec<DuplexStream>),
}

impl Net {
    /// Starts the named stores and returns a client for them.
    pub fn with(names: &[&str], options: ClientOptions) -> (Net, Client) {
        let net = Net::default();
        names.iter().for_each(|name| net.start(name));
        let client = net.client(names, options);
        (net, client)
    }

    /// Returns a client for the named stores, which need not be running.
    pub fn client(&self, names: &[&str], mut options: ClientOptions) -> Client {
        options.endpoints = names.iter().map(|name| format!("{name}:1")).collect();
        Client::with_dial(options, Arc::new(self.clone()), None).unwrap()
    }

    /// Starts a store in memory.
    pub fn start(&self, name: &str) {
        let (accept, accepted) = mpsc::channel(16);
        tokio::spawn(grpc::serve(self.clone(), name.into(), ReceiverStream::new(accepted)));
        self.bind(name, Listener::Up(accept, JoinSet::new()));
    }

    /// Starts a store on a loopback port. Returns its address, which is also its name, and the
    /// runtime that serves it until dropped. This store does not support the `Disconnect` acts.
    pub fn listen(&self) -> (String, Runtime) {
        let runtime = Runtime::new().unwrap();
        let bind = tokio::net::TcpListener::bind("127.0.0.1:0");
        let listener = runtime.block_on(bind).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let incoming = TcpListenerStream::new(listener);
        runtime.spawn(grpc::serve(self.clone(), address.clone(), incoming));
        (address, runtime)
    }

    /// Makes connection attempts to a store hang, as if its packets were dropped.
    pub fn silence(&self, name: &str) {
        self.bind(name, Listener::Silent);
    }

    /// Makes a store accept connections but never serve them, like a stopped process.
    pub fn freeze(&self, name: &str) {
        self.bind(name, Listener::Frozen(Vec::new()));
    }

    fn bind(&self, name: &str, listener: Listener) {
        self.listeners.lock().insert(format!("{name}:1"), listener);
    }

    /// Locks the data, settings and request logs that the stores share.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Appends to a store's script.
    pub fn script(&self, name: &str, acts: impl IntoIterator<Item = Act>) {
        let scripts = &mut self.state().scripts;
        scripts.entry(name.into()).or_default().extend(acts);
    }

    /// Writes each key with itself as the value.
    pub fn fill(&self, keys: &[&str]) {
        for key in keys {
            self.state().put(key.as_bytes(), key.as_bytes());
        }
    }

    /// The operations received so far, in order.
    pub fn seen(&self) -> Vec<Seen> {
        self.state().seen.clone()
    }

    /// The store that received each operation.
    pub fn asked(&self) -> Vec<String> {
        self.seen().into_iter().map(|seen| seen.store).collect()
    }
}

impl Dial for Net {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        self.state().dials.push(address.to_owned());
        let (client, mut near) = duplex(BUFFER_BYTES);
        match self.listeners.lock().get_mut(address) {
            None => return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) }),
            Some(Listener::Silent) => return Box::pin(std::future::pending()),
            Some(Listener::Frozen(backlog)) => backlog.push(near),
            Some(Listener::Up(accept, relays)) => {
                let (mut far, server) = duplex(BUFFER_BYTES);
                accept.try_send(Ok(server)).unwrap();
                relays.spawn(async move { copy_bidirectional(&mut near, &mut far).await });
            }
        }
        Box::pin(async { Ok(Box::new(client) as Box<dyn Io>) })
    }
}
