//! How a client verifies stores, and proves who it is.

use crate::dial::{Dial, Io, Tcp};
use crate::error::ClientError;
use futures::future::BoxFuture;
use rdb_tls::{Files, Stream, Tls};
use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};
use tonic::codegen::http::HeaderValue;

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
    token: Option<String>,
}

impl Credentials {
    /// Uses TLS, and trusts the CA certificates in a PEM file. All files are read again for each new connection.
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
        let token = Some(secret.into());
        Credentials { token, ..self }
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

    pub(crate) fn authorization(&self) -> Result<Option<HeaderValue>, ClientError> {
        let Some(secret) = self.token.as_deref().map(str::trim) else {
            return Ok(None);
        };
        let is_word =
            (1..=512).contains(&secret.len()) && secret.bytes().all(|byte| byte.is_ascii_graphic());
        let value = HeaderValue::try_from(format!("Bearer {secret}"))
            .ok()
            .filter(|_| is_word);
        let text = "a token is one word of visible ASCII characters: give only the secret, as `-o raw` prints it";
        let mut value = value.ok_or_else(|| ClientError::usage("connecting", text))?;
        value.set_sensitive(true);
        Ok(Some(value))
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
            if let Err(error) = tls.reload(None) {
                tracing::warn!(%error, "cannot reload the TLS files; the previous ones stay in use");
            }
            let (stream, _) = Stream::connect(socket, &address, &tls).await?;
            Ok(Box::new(stream) as Box<dyn Io>)
        })
    }
}
