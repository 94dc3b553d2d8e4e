//! Allocates loopback ports that stay reserved while their server is down.
//!
//! Binding to port 0 yields an ephemeral port, which any outgoing connection may take while a killed
//! store is down. Ports therefore come from below the ephemeral range. A UDP socket with the same
//! number locks each one against other allocators, and the kernel releases it when the process exits.

use crate::Error;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};

/// Below the ephemeral range of common systems, which starts at 32768 on Linux.
const FIRST: u16 = 12_000;
const LAST: u16 = 31_999;

/// A port on 127.0.0.1 that stays reserved until this is dropped.
#[derive(Debug)]
pub struct Port {
    addr: SocketAddr,
    _held: UdpSocket,
}

impl Port {
    /// Reserves the next free port. Each process starts its search at a different offset.
    pub fn take() -> Result<Port, Error> {
        static TURN: AtomicU16 = AtomicU16::new(0);
        let count = u32::from(LAST - FIRST);
        for _ in 0..count {
            let turn = u32::from(TURN.fetch_add(1, Ordering::Relaxed));
            // A test takes about a dozen ports, so this stride keeps processes with adjacent ids apart.
            let offset = (std::process::id().wrapping_mul(37).wrapping_add(turn)) % count;
            let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, FIRST + offset as u16));
            let Ok(held) = UdpSocket::bind(addr) else {
                continue;
            };
            // Something else may listen there already.
            if TcpListener::bind(addr).is_ok() {
                return Ok(Port { addr, _held: held });
            }
        }
        Err(Error::Harness(format!("no free port between {FIRST} and {LAST}")))
    }

    /// The reserved address.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind::ConnectionRefused;
    use std::net::TcpStream;

    #[test]
    fn a_reserved_port_accepts_connections_only_while_a_server_listens() {
        let port = Port::take().unwrap();
        let error = || TcpStream::connect(port.addr).unwrap_err().kind();
        assert_eq!(error(), ConnectionRefused);
        for _ in 0..2 {
            let listener = TcpListener::bind(port.addr).unwrap();
            TcpStream::connect(port.addr).unwrap();
            drop(listener);
            assert_eq!(error(), ConnectionRefused);
        }
    }
}
