//! TLS settings and tokens, with which a client verifies stores and authenticates itself.

mod token;

pub(crate) use token::{Token, TokenFile};

use crate::dial::{Dial, Io, Tcp};
use crate::error::ClientError;
use futures::future::BoxFuture;
use rdb_tls::{Files, Stream, Tls};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::{fmt, io};

/// The TLS files and token for [`crate::Client::with_credentials`]. The default is plaintext without a token.
///
/// ```no_run
/// # use rdb_client::{Client, ClientOptions, Credentials};
/// let credentials = Credentials::tls("certs/ca.crt").with_token("fdb_...");
/// let client = Client::with_credentials(ClientOptions::new(["db1:50051"]), &credentials);
/// ```
#[derive(Clone, Default)]
pub struct Credentials {
    ca: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
    /// The TLS files, once a client has loaded them. Clones share them, because a pipe can be read only once.
    loaded: Arc<Mutex<Option<Arc<Tls>>>>,
    server_name: Option<String>,
    /// A malformed secret is reported when a client is created.
    token: Option<Result<Token, &'static str>>,
    /// Whether `token` is a password, which may be sent without TLS.
    is_password: bool,
}

impl Credentials {
    /// Uses TLS, and trusts the CA certificates in a PEM file. All files are read again for each new connection,
    /// and every second while one is in use. A connection ends when the store's certificate expires or its CA is removed.
    /// A pipe is read only once, however many clients use these credentials.
    pub fn tls(ca: impl Into<PathBuf>) -> Credentials {
        Credentials { ca: Some(ca.into()), ..Credentials::default() }
    }

    /// Presents a client certificate.
    #[must_use]
    pub fn with_certificate(
        self,
        cert: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Credentials {
        let identity = Some((cert.into(), key.into()));
        Credentials { identity, loaded: Arc::default(), ..self }
    }

    /// Checks the stores' certificates against this host name or IP address instead of the endpoint's, for a tunnel.
    #[must_use]
    pub fn with_server_name(self, name: impl Into<String>) -> Credentials {
        let server_name = Some(name.into());
        Credentials { server_name, ..self }
    }

    /// Sends a token's secret with every request. Whitespace around it is ignored.
    #[must_use]
    pub fn with_token(self, secret: impl Into<String>) -> Credentials {
        let token = Some(Token::fixed(&secret.into()));
        Credentials { token, is_password: false, ..self }
    }

    /// Logs in as a Redis user, such as `default`, or as a token with its secret. Unlike a token, the password is sent
    /// **even without TLS**, as Redis clients do.
    #[must_use]
    pub fn with_password(self, user: &str, password: impl AsRef<[u8]>) -> Credentials {
        let token = Some(Token::password(user, password.as_ref()));
        Credentials { token, is_password: true, ..self }
    }

    /// Like [`Credentials::with_token`], with the secret in a file that may be rotated.
    ///
    /// The file is read now, at most once a second while calls are made, and after each `UNAUTHENTICATED`. Once the token
    /// has worked, rejected calls are retried for up to 5 s within their deadline, regardless of
    /// [`crate::RetryPolicy::max_attempts`]. Watches and locks therefore survive a rotation, even without an overlap.
    /// While the file is missing or malformed, the last secret stays in use. A pipe is read only once.
    ///
    /// # Errors
    /// The file cannot be read now, or holds anything but a secret.
    pub fn with_token_file(self, path: impl Into<PathBuf>) -> Result<Credentials, ClientError> {
        let token = Token::from_file(path.into());
        let token = Some(Ok(token.map_err(|text| ClientError::usage("connecting", text))?));
        Ok(Credentials { token, is_password: false, ..self })
    }

    /// Whether a CA is configured.
    pub fn has_tls(&self) -> bool {
        self.ca.is_some()
    }

    pub(crate) fn dial(&self) -> Result<Arc<dyn Dial>, ClientError> {
        let usage = |text: String| ClientError::usage("connecting", text);
        let verify_as = self.server_name.as_deref().map(|name| {
            let address = match name.parse::<std::net::Ipv6Addr>() {
                Ok(ip) => format!("[{ip}]:443"),
                Err(_) => format!("{name}:443"),
            };
            let is_host = crate::address::parse(&address).is_ok_and(|parsed| parsed == address);
            match (is_host, self.has_tls()) {
                (true, true) => Ok(address),
                (true, false) => {
                    Err(usage("a TLS server name needs the CA too (--tls-ca)".to_owned()))
                }
                (false, _) => Err(usage(format!(
                    "the TLS server name {name:?} is not a host name or IP address without a port"
                ))),
            }
        });
        let verify_as = verify_as.transpose()?;
        let Some(ca) = self.ca.clone() else {
            return match self.identity.is_some() || (self.token.is_some() && !self.is_password) {
                true => Err(usage("tokens and client certificates are sent only over TLS: give the CA too (--tls-ca)".to_owned())),
                false => Ok(Arc::new(Tcp)),
            };
        };
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let tls = match loaded.clone() {
            Some(tls) => tls,
            None => Tls::for_client(Files { ca, identity: self.identity.clone() })
                .map_err(|error| usage(error.to_string()))?,
        };
        *loaded = Some(tls.clone());
        Ok(Arc::new(TcpWithTls { tls, verify_as }))
    }

    pub(crate) fn authorization(&self) -> Result<Option<Token>, ClientError> {
        let token = self.token.clone().transpose();
        token.map_err(|text| ClientError::usage("connecting", text))
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("ca", &self.ca)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

struct TcpWithTls {
    tls: Arc<Tls>,
    /// An address whose host replaces the dialled one in the certificate check.
    verify_as: Option<String>,
}

impl Dial for TcpWithTls {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let (tls, address) = (self.tls.clone(), address.to_owned());
        let verify_as = self.verify_as.clone().unwrap_or_else(|| address.clone());
        Box::pin(async move {
            let socket = Tcp.dial(&address).await?;
            let (stream, _) = Stream::connect(socket, &verify_as, &tls).await?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    }
}
