//! A blocking, pipelined connection to a server.
//!
//! It reconnects only to the same run of the server. A cursor means nothing after a restart or a failover, and keys would be missed.

use super::reply::{self, Budget, Failure, Reply};
use super::server::Node;
use super::{Access, Address};
use bytes::Bytes;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The memory for the replies of one pipeline.
const PIPELINE_BYTES: u64 = 8 << 20;
/// The memory for a reply that cannot be requested in smaller parts.
pub(super) const INDIVISIBLE_BYTES: u64 = 64 << 20;
const BUFFER_BYTES: usize = 64 << 10;
/// Runs its arguments as a command. In a Redis Cluster, only keys that a script does not declare may differ in their slots.
const ANY_SLOT: [&[u8]; 3] = [b"EVAL", b"return redis.call(unpack(ARGV))", b"0"];

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

pub(super) struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    /// Commands that are not yet sent, and their number.
    queued: (Vec<u8>, usize),
    /// A longer string is not kept.
    pub(super) max_string_bytes: u64,
    database: u32,
    /// How to reconnect, and the server's `run_id`.
    pub(super) origin: Option<(Access, String)>,
    pub(super) socket: Arc<TcpStream>,
    /// Whether it has watched keys. Its writes then form one transaction, and it does not reconnect.
    pub(super) is_watching: bool,
    /// Whether that transaction runs each write in [`ANY_SLOT`].
    spans_slots: bool,
}

impl Connection {
    /// Errors are messages for the user.
    pub(super) fn open(access: &Access) -> Result<Connection, String> {
        let (address, timeout, role) = (&access.address, access.timeout, access.role);
        let config = address.is_tls.then(|| tls_config(access)).transpose()?;
        let socket =
            connect(address, timeout).map_err(|error| format!("cannot connect: {error}"))?;
        let handle = socket.try_clone().map_err(|error| format!("cannot connect: {error}"))?;
        let stream: Box<dyn Stream> = match config {
            None => Box::new(socket),
            Some(config) => Box::new(handshake(config, address, socket).map_err(|error| {
                format!("TLS failed: {}. Check that the port uses TLS, that its certificate names this host, and --{role}-ca", explain(&error))
            })?),
        };
        let stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        Ok(Connection {
            stream,
            queued: (Vec::new(), 0),
            max_string_bytes: INDIVISIBLE_BYTES,
            database: 0,
            origin: None,
            socket: Arc::new(handle),
            is_watching: false,
            spans_slots: false,
        })
    }

    /// Adds a command to the next pipeline.
    pub(super) fn queue(&mut self, args: &[&[u8]]) {
        let (bytes, count) = &mut self.queued;
        // Writing to a vector cannot fail.
        let _ = write!(bytes, "*{}\r\n", args.len());
        for arg in args {
            let _ = write!(bytes, "${}\r\n", arg.len());
            bytes.extend_from_slice(arg);
            bytes.extend_from_slice(b"\r\n");
        }
        *count += 1;
    }

    /// Sends the queued commands and returns their replies. The later ones may be [`Reply::OverBudget`].
    pub(super) fn pipeline(&mut self) -> Result<Vec<Reply>, Failure> {
        self.exchange(PIPELINE_BYTES)
    }

    /// Runs one command, with a larger budget than a pipeline has.
    pub(super) fn call(&mut self, args: &[&[u8]]) -> Result<Reply, Failure> {
        self.queue(args);
        self.exchange(INDIVISIBLE_BYTES)?.pop().ok_or_else(reply::unexpected)
    }

    pub(super) fn select(&mut self, database: u32) -> Result<(), Failure> {
        if database != self.database
            && let Reply::Error(text) = self.call(&[b"SELECT", database.to_string().as_bytes()])?
        {
            return Err(Failure::Fatal(format!(
                "cannot select database {database}: the server replied: {text}"
            )));
        }
        self.database = database;
        Ok(())
    }

    /// Drops the queued commands.
    pub(super) fn discard(&mut self) {
        self.queued = Default::default();
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queued.0.len()
    }

    /// Watches keys until the next commit. Returns false if the server does not allow that.
    pub(super) fn watch(&mut self, keys: &[Bytes], spans_slots: bool) -> Result<bool, Failure> {
        keys.iter().for_each(|key| self.queue(&[b"WATCH", key]));
        if spans_slots {
            self.queue(&[&ANY_SLOT[..], &[b"PING"]].concat());
        }
        let watched = self.pipeline()?.into_iter().try_for_each(Reply::check);
        (self.is_watching, self.spans_slots) = (true, spans_slots);
        match watched {
            Err(Failure::Fatal(why))
                if why.contains("NOPERM") || why.contains("unknown command") =>
            {
                self.unwatch().map(|()| false)
            }
            watched => watched.map(|()| true),
        }
    }

    pub(super) fn unwatch(&mut self) -> Result<(), Failure> {
        match std::mem::take(&mut self.is_watching) {
            true => self.call(&[b"UNWATCH"]).map(drop),
            false => Ok(()),
        }
    }

    /// Adds a command to the next commit.
    pub(super) fn queue_write(&mut self, args: &[&[u8]]) {
        if self.is_watching && self.queued.1 == 0 {
            self.queue(&[b"MULTI"]);
        }
        match self.is_watching && self.spans_slots {
            true => self.queue(&[&ANY_SLOT[..], args].concat()),
            false => self.queue(args),
        }
    }

    /// Sends the queued commands at most once, and fails if one of them does. Returns false if a watched key has changed.
    /// The key of an `unfinished` collection stays watched.
    pub(super) fn commit(&mut self, unfinished: Option<&[u8]>) -> Result<bool, Failure> {
        let (writes @ 1.., is_watching) = (self.queued.1, self.is_watching) else {
            return Ok(true);
        };
        if is_watching {
            self.queue(&[b"EXEC"]);
            self.is_watching = unfinished.inspect(|key| self.queue(&[b"WATCH", key])).is_some();
        }
        let (bytes, count) = std::mem::take(&mut self.queued);
        if !is_watching {
            // This reopens a connection that has been idle for too long.
            self.call(&[b"PING"])?;
        }
        let replies = self.send(&bytes, count, INDIVISIBLE_BYTES)?;
        let is_applied = replies.get(writes) != Some(&Reply::Nil);
        replies.into_iter().try_for_each(Reply::check).map(|()| is_applied)
    }

    /// Reads one more reply, or a push.
    pub(super) fn receive(&mut self) -> Result<Reply, Failure> {
        self.send(&[], 1, INDIVISIBLE_BYTES)?.pop().ok_or_else(reply::unexpected)
    }

    /// Runs queued commands that can be repeated.
    fn exchange(&mut self, budget_bytes: u64) -> Result<Vec<Reply>, Failure> {
        let (bytes, count) = std::mem::take(&mut self.queued);
        self.send(&bytes, count, budget_bytes).or_else(|failure| {
            self.reopen().ok_or(failure)?;
            self.send(&bytes, count, budget_bytes)
        })
    }

    fn reopen(&mut self) -> Option<()> {
        let (access, run_id) = self.origin.as_ref().filter(|_| !self.is_watching)?;
        let mut new = Node::open(access.clone()).ok()?.connection;
        new.origin.take().filter(|(_, id)| id == run_id)?;
        new.select(self.database).ok()?;
        (self.stream, self.socket) = (new.stream, new.socket);
        Some(())
    }

    /// A server buffers its replies while it reads, so writing everything first cannot deadlock.
    fn send(
        &mut self,
        bytes: &[u8],
        count: usize,
        budget_bytes: u64,
    ) -> Result<Vec<Reply>, Failure> {
        let mut budget =
            Budget { max_string_bytes: self.max_string_bytes, left_bytes: Some(budget_bytes) };
        let mut exchange = || -> io::Result<Vec<Reply>> {
            self.stream.get_mut().write_all(bytes)?;
            self.stream.get_mut().flush()?;
            (0..count).map(|_| reply::read(&mut self.stream, &mut budget)).collect()
        };
        exchange().map_err(|error| Failure::Fatal(explain(&error)))
    }
}

fn explain(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            "the server did not reply within --timeout".to_owned()
        }
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
            "the server closed the connection".to_owned()
        }
        _ => error.to_string(),
    }
}

fn connect(address: &Address, timeout: Duration) -> io::Result<TcpStream> {
    let mut connected = Err(io::Error::other("the host has no address"));
    for candidate in (address.host.as_str(), address.port).to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&candidate, timeout));
    }
    let socket = connected?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))?;
    Ok(socket)
}

fn handshake(
    config: ClientConfig,
    address: &Address,
    mut socket: TcpStream,
) -> io::Result<impl Stream + use<>> {
    let name = ServerName::try_from(address.host.clone()).map_err(io::Error::other)?;
    let mut session = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    while session.is_handshaking() {
        session.complete_io(&mut socket)?;
    }
    Ok(StreamOwned::new(session, socket))
}

fn tls_config(Access { ca, certificate, role, .. }: &Access) -> Result<ClientConfig, String> {
    let unreadable =
        |path: &Path, error: pem::Error| format!("cannot read {}: {error}", path.display());
    let certificates = |path: &Path| {
        let all =
            CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        all.map_err(|error| unreadable(path, error))
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match ca {
        Some(path) => certificates(path)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    if roots.is_empty() {
        return Err(format!("found no CA certificate; give a PEM file with --{role}-ca"));
    }
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but aws-lc takes minutes to compile"
    )]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?.with_root_certificates(roots);
    let Some((cert, key)) = certificate else {
        return Ok(builder.with_no_client_auth());
    };
    let key = PrivateKeyDer::from_pem_file(key).map_err(|error| unreadable(key, error))?;
    let config = builder.with_client_auth_cert(certificates(cert)?, key);
    config.map_err(|error| format!("cannot use --{role}-cert and --{role}-key: {error}"))
}
