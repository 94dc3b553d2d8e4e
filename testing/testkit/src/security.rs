//! A CA, certificates and a root token for a test cluster.
//!
//! A test secures its own stores with an [`Authority`]. A harness calls [`secure_everything`] instead.

use crate::Error;
use hyper_util::rt::TokioIo;
use prost::Message;
use rdb_client::{Client, ClientError, ClientOptions, Credentials};
use rdb_proto::raft::{Hello, PeerRequest, PeerResponse, peer_request::Body};
use rdb_tls::issue::{self, Issued};
use rdb_tls::{Files, Identity, Stream, Tls};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::{Channel, Endpoint};

/// The secret in the root token file.
pub const ROOT_TOKEN: &str = "fdb_only_for_tests_0123456789abcdef";

static EVERYWHERE: OnceLock<Authority> = OnceLock::new();

/// Turns on TLS and auth for every store that this process launches, and for the test kit's clients. Keep the returned
/// directory until they are done.
pub fn secure_everything() -> Result<TempDir, Error> {
    let dir = TempDir::with_prefix("flaredb-certs-")
        .map_err(|error| Error::because("cannot create a directory", error))?;
    let authority = Authority::create(dir.path().to_owned())?;
    EVERYWHERE.get_or_init(|| authority);
    Ok(dir)
}

/// The authority of [`secure_everything`], once that has been called.
pub fn everywhere() -> Option<&'static Authority> {
    EVERYWHERE.get()
}

/// A client that follows [`secure_everything`].
pub fn client(options: ClientOptions) -> Result<Client, ClientError> {
    let credentials = everywhere().map(|authority| authority.anonymous().with_token(ROOT_TOKEN));
    Client::with_credentials(options, &credentials.unwrap_or_default())
}

/// A gRPC channel over TLS.
pub fn channel(addr: SocketAddr, files: Files) -> Result<Channel, String> {
    let tls = Tls::for_client(files).map_err(|error| error.to_string())?;
    let connector = tower::service_fn(move |_| {
        let tls = tls.clone();
        async move {
            let socket = tokio::net::TcpStream::connect(addr).await?;
            socket.set_nodelay(true)?;
            let (stream, _) = Stream::connect(socket, &addr.to_string(), &tls).await?;
            Ok::<_, std::io::Error>(TokioIo::new(stream))
        }
    });
    let endpoint =
        Endpoint::from_shared(format!("http://{addr}")).map_err(|error| error.to_string())?;
    Ok(endpoint.connect_timeout(Duration::from_secs(5)).connect_with_connector_lazy(connector))
}

/// Sends `hello` as a store does, over TLS, and returns the response.
pub async fn greet(addr: SocketAddr, files: Files, hello: Hello) -> std::io::Result<PeerResponse> {
    const PREFACE: &[u8] = b"\xf1FlareDB frames 1\r\n\r\n";
    let tls = Tls::for_client(files).map_err(std::io::Error::other)?;
    let socket = tokio::net::TcpStream::connect(addr).await?;
    let (mut stream, _) =
        Stream::connect_with_preface(socket, &addr.to_string(), &tls, PREFACE).await?;
    let request = PeerRequest { body: Some(Body::Hello(hello)), ..PeerRequest::default() };
    let length = (request.encoded_len() as u32).to_be_bytes();
    stream.write_all(&[PREFACE, &length, &request.encode_to_vec()].concat()).await?;
    stream.flush().await?;
    stream.read_exact(&mut [0; PREFACE.len()]).await?;
    let mut response = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut response).await?;
    Ok(PeerResponse::decode(&response[..])?)
}

/// A directory like the one that `flaredb cert` fills.
#[derive(Clone, Debug)]
pub struct Authority(PathBuf);

impl Authority {
    /// Creates a CA and the file `root.token` in a new directory.
    pub fn create(dir: PathBuf) -> Result<Authority, Error> {
        std::fs::create_dir_all(&dir)
            .map_err(|error| Error::because("cannot create a directory", error))?;
        let authority = Authority(dir);
        authority.save("ca", issue::authority(in_a_year()))?;
        authority.write("root.token", ROOT_TOKEN)?;
        Ok(authority)
    }

    /// A file in the directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Writes `STEM.crt` and `STEM.key`, and returns them with the CA.
    pub fn issue(
        &self,
        stem: &str,
        identity: &Identity,
        hosts: &[String],
        expires: SystemTime,
    ) -> Result<Files, Error> {
        self.save(stem, issue::certificate(&self.0, identity, hosts, expires))?;
        let identity = Some((self.path(&format!("{stem}.crt")), self.path(&format!("{stem}.key"))));
        Ok(Files { ca: self.path("ca.crt"), identity })
    }

    /// The CA without a certificate.
    pub fn files(&self) -> Files {
        Files { ca: self.path("ca.crt"), identity: None }
    }

    /// TLS without a token.
    pub fn anonymous(&self) -> Credentials {
        Credentials::tls(self.path("ca.crt"))
    }

    fn save(&self, stem: &str, issued: Result<Issued, rdb_tls::Error>) -> Result<(), Error> {
        let issued = issued.map_err(|error| Error::because("cannot issue a certificate", error))?;
        self.write(&format!("{stem}.key"), &issued.key)?;
        self.write(&format!("{stem}.crt"), &issued.certificate)
    }

    fn write(&self, name: &str, text: &str) -> Result<(), Error> {
        std::fs::write(self.path(name), text)
            .map_err(|error| Error::because("cannot write a file", error))
    }
}

/// The usual expiry.
#[expect(clippy::disallowed_methods, reason = "TLS checks the real time")]
pub fn in_a_year() -> SystemTime {
    SystemTime::now() + Duration::from_secs(365 * 86_400)
}
