//! Asks which store runs at an address, on a connection of its own.

use super::link::greet;
use super::{Dial, TcpOptions};
use rdb_proto::raft::{Hello, HelloReply, peer_response};
use std::sync::Arc;
use std::time::Duration;

/// Sends probes.
pub struct Prober {
    dial: Arc<dyn Dial>,
    connect_timeout: Duration,
}

impl Prober {
    /// Connects like a transport with these arguments.
    pub fn new(dial: Arc<dyn Dial>, options: &TcpOptions) -> Prober {
        Prober { dial, connect_timeout: options.connect_timeout }
    }

    /// Returns the reply to `hello`, or `None` if no member of a cluster is there. Only connecting has a timeout.
    pub async fn probe(&self, address: &str, hello: Hello) -> Option<HelloReply> {
        let greeted = greet(&*self.dial, (None, address), self.connect_timeout, || hello).await;
        match greeted.ok()?.1.body? {
            peer_response::Body::Hello(reply) => Some(reply),
            _ => None,
        }
    }
}
