//! A Redis client of one store. It never repeats a command, so every retry that the checkers see is the store's own.

use rdb_testkit::security::{self, Authority, ROOT_TOKEN};
use rdb_testkit::workload::WorkloadOptions;
use rdb_testkit::workload::registers::{CallError, number};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// Every value is written once, so it serves as its own version.
const SWAP: &str = "if (redis.call('get', KEYS[1]) or '0') ~= ARGV[1] then return 0 end redis.call('set', KEYS[1], ARGV[2]) return 1";

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

type Connection = BufReader<Box<dyn Socket>>;

/// A client that connects again after a failure.
pub(crate) struct Redis {
    addr: SocketAddr,
    options: WorkloadOptions,
    connection: Mutex<Option<Connection>>,
}

impl Redis {
    pub(crate) fn new(addr: SocketAddr, options: &WorkloadOptions) -> Redis {
        Redis { addr, options: options.clone(), connection: Mutex::default() }
    }

    pub(crate) async fn read(&self, key: &str) -> Result<(u64, Option<u64>), CallError> {
        match self.call(&["GET", key]).await?.as_str() {
            "$-1" => Ok((0, None)),
            value => number(value.as_bytes()).map(|value| (value, Some(value))),
        }
    }

    pub(crate) async fn swap(
        &self,
        key: &str,
        version: u64,
        value: u64,
    ) -> Result<bool, CallError> {
        Ok(self.call(&["EVAL", SWAP, "1", key, &version.to_string(), &value.to_string()]).await?
            == ":1")
    }

    /// Any error reply but `OUTCOMEUNKNOWN` promises that nothing was applied.
    pub(crate) async fn call(&self, command: &[&str]) -> Result<String, CallError> {
        let (mut slot, mut is_sent) = (self.connection.lock().await, false);
        let call = async {
            let mut connection = match slot.take() {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            is_sent = true;
            let reply = exchange(&mut connection, command).await?;
            *slot = Some(connection);
            io::Result::Ok(reply)
        };
        match timeout(self.options.timeout, call).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(text) if text.starts_with('-') => {
                let reason = text[1..].split(' ').next().unwrap_or_default().to_owned();
                Err(CallError { not_applied: reason != "OUTCOMEUNKNOWN", reason, text })
            }
            Ok(reply) => Ok(reply),
            Err(error) => Err(CallError {
                reason: "DISCONNECTED".to_owned(),
                text: error.to_string(),
                not_applied: !is_sent,
            }),
        }
    }

    async fn connect(&self) -> io::Result<Connection> {
        let (socket, authority) = (TcpStream::connect(self.addr).await?, security::everywhere());
        socket.set_nodelay(true)?;
        let mut connection = Connection::new(match authority {
            Some(authority) => {
                Box::new(connector(authority)?.connect(self.addr.ip().into(), socket).await?)
            }
            None => Box::new(socket),
        });
        let log_in = authority.map(|_| ["AUTH", ROOT_TOKEN]);
        for command in log_in.into_iter().chain([["SELECT", &self.options.namespace]]) {
            let reply = exchange(&mut connection, &command).await?;
            if reply != "+OK" {
                return Err(io::Error::other(reply));
            }
        }
        Ok(connection)
    }
}

fn connector(authority: &Authority) -> io::Result<TlsConnector> {
    let mut roots = rustls::RootCertStore::empty();
    let certificate =
        CertificateDer::from_pem_file(authority.files().ca).map_err(io::Error::other)?;
    roots.add(certificate).map_err(io::Error::other)?;
    #[allow(deprecated, reason = "ring is the only provider in this build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config =
        builder.map_err(io::Error::other)?.with_root_certificates(roots).with_no_client_auth();
    Ok(Arc::new(config).into())
}

/// Sends a command, and returns the last line of its reply. No value has a line break.
async fn exchange(connection: &mut Connection, command: &[&str]) -> io::Result<String> {
    let arguments =
        String::from_iter(command.iter().map(|it| format!("${}\r\n{it}\r\n", it.len())));
    connection.write_all(format!("*{}\r\n{arguments}", command.len()).as_bytes()).await?;
    connection.flush().await?;
    loop {
        let mut line = String::new();
        connection.read_line(&mut line).await?;
        let line = line.strip_suffix("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        if !line.starts_with('$') || line == "$-1" {
            return Ok(line.to_owned());
        }
    }
}
