//! How a client verifies stores, and proves who it is.

mod token;

pub(crate) use token::{Token, TokenFile};

use crate::dial::{Dial, Io, Tcp};
use crate::error::ClientError;
use futures::future::BoxFuture;
use rdb_tls::{Files, Stream, Tls};
use std::path::PathBuf;
use std::sync::Arc;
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
    /// A malformed secret is reported when a client is created.
    token: Option<Result<Token, &'static str>>,
}

impl Credentials {
    /// Uses TLS, and trusts the CA certificates in a PEM file. All files are read again for each new connection,
    /// and every second while one is in use. A connection ends when the store's certificate expires or its CA is removed.
    pub fn tls(ca: impl Into<PathBuf>) -> Credentials {
        Credentials {
            ca: Some(ca.into()),
            ..Credentials::default()
        }
    }

    /// Presents a client certificate.
    #[must_use]
    pub fn with_certificate(
        self,
        cert: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Credentials {
        let identity = Some((cert.into(), key.into()));
        Credentials { identity, ..self }
    }

    /// Sends a token's secret with every request. Whitespace around it is ignored.
    #[must_use]
    pub fn with_token(self, secret: impl Into<String>) -> Credentials {
        let token = Some(Token::fixed(&secret.into()));
        Credentials { token, ..self }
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
        let token = Some(Ok(
            token.map_err(|text| ClientError::usage("connecting", text))?
        ));
        Ok(Credentials { token, ..self })
    }

    /// Whether it has a CA.
    pub fn has_tls(&self) -> bool {
        self.ca.is_some()
    }

    pub(crate) fn dial(&self) -> Result<Arc<dyn Dial>, ClientError> {
        let usage = |text: String| ClientError::usage("connecting", text);
        let Some(ca) = self.ca.clone() else {
            return match self.identity.is_some() || self.token.is_some() {
                true => Err(usage("tokens and client certificates are sent only over TLS: give the CA too (--tls-ca)".to_owned())),
                false => Ok(Arc::new(Tcp)),
            };
        };
        let identity = self.identity.clone();
        let tls =
            Tls::for_client(Files { ca, identity }).map_err(|error| usage(error.to_string()))?;
        Ok(Arc::new(TcpWithTls(tls)))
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

struct TcpWithTls(Arc<Tls>);

impl Dial for TcpWithTls {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let (tls, address) = (self.0.clone(), address.to_owned());
        Box::pin(async move {
            let socket = Tcp.dial(&address).await?;
            let (stream, _) = Stream::connect(socket, &address, &tls).await?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    }
}
