//! Opens the transport's outgoing sockets.
//!
//! [`Tcp`] is the production [`Dial`]. The simulator supplies its own.

use tonic::transport::{Channel, Endpoint};

/// Makes connections to stores.
pub trait Dial: Send + Sync + 'static {
    /// A channel that dials its endpoint when it is first used, and again whenever the connection is gone.
    fn channel(&self, endpoint: &Endpoint) -> Channel;
}

/// TCP, names resolved by the system.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tcp;

impl Dial for Tcp {
    fn channel(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_lazy()
    }
}
