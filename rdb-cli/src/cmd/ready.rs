//! `flaredb ready`: asks one store's `/readyz`, as the health check of a container.
//!
//! It must work without knowing the store's CA or the names in its certificate, so it does not verify the certificate.
//! Invariant: it sends no token and no client certificate, and uses no proxy.

use crate::args::{DEFAULT_ENDPOINT, Shared};
use crate::exit::{self, Error};
use crate::output;
use clap::Args;
use reqwest::{Client, StatusCode, Url, redirect};
use std::process::ExitCode;

const DEFAULT_ADDRESS: &str = "127.0.0.1:50061";
/// The rest of a longer response is not read.
const MAX_RESPONSE_BYTES: usize = 16 << 10;

#[derive(Args, Debug)]
pub(crate) struct Ready {
    /// The store's HTTP address; a wildcard address means this machine
    #[arg(long, value_name = "HOST:PORT", env = "FLAREDB_STORE__HTTP_ADDR")]
    #[arg(default_value = DEFAULT_ADDRESS, value_parser = readyz_url)]
    http_addr: Url,
}

impl Ready {
    /// Whether the caller seems to have named the store by its gRPC address.
    fn is_misdirected(&self, endpoints: &[String]) -> bool {
        endpoints != [DEFAULT_ENDPOINT] && self.http_addr.authority() == DEFAULT_ADDRESS
    }

    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        if self.is_misdirected(&shared.endpoints) {
            exit::note(&format!(
                "flaredb: asking {DEFAULT_ADDRESS}: `ready` takes --http-addr, and ignores --endpoints"
            ));
        }
        let response = tokio::time::timeout(shared.timeout, probe(&client()?, &self.http_addr))
            .await
            .unwrap_or_else(|_| Err("no response within --timeout".to_owned()));
        let reason = match response {
            Ok((StatusCode::OK, text)) if text.lines().last() == Some("ready") => {
                output::raw(text.as_bytes())?;
                return Ok(ExitCode::SUCCESS);
            }
            Ok((StatusCode::SERVICE_UNAVAILABLE, text)) => text,
            Ok((status, text)) => format!("unexpected response, {status}: {text}"),
            Err(reason) => reason,
        };
        exit::note(&format!("flaredb: {} is not ready:\n{}", self.http_addr, reason.trim_end()));
        Ok(ExitCode::from(exit::UNAVAILABLE))
    }
}

fn readyz_url(address: &str) -> Result<Url, &'static str> {
    let invalid = "it must be HOST:PORT, such as 127.0.0.1:50061";
    let (host, port) = address.trim().rsplit_once(':').ok_or(invalid)?;
    let port: u16 = port.parse().map_err(|_| invalid)?;
    let host = match host {
        "0.0.0.0" => "127.0.0.1",
        "[::]" => "[::1]",
        host if host.contains(['/', '\\', '?', '#', '@']) => return Err(invalid),
        host => host,
    };
    Url::parse(&format!("http://{host}:{port}/readyz")).map_err(|_| invalid)
}

fn client() -> Result<Client, Error> {
    #[allow(deprecated, reason = "ring is the only provider in this build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    Client::builder()
        .no_proxy()
        .redirect(redirect::Policy::none())
        .tls_danger_accept_invalid_certs(true)
        .build()
        .map_err(|error| Error::Io(format!("cannot create an HTTP client: {}", cause(&error))))
}

/// A store with TLS rejects a plaintext request with a client error, and is then asked again with TLS.
async fn probe(client: &Client, url: &Url) -> Result<(StatusCode, String), String> {
    let (status, text) = get(client, url.as_str()).await?;
    if !status.is_client_error() {
        return Ok((status, text));
    }
    let (host, port) = (url.host_str().unwrap_or_default(), url.port().unwrap_or(80));
    let encrypted = get(client, &format!("https://{host}:{port}/readyz")).await;
    encrypted.map_err(|error| format!("without TLS: {status}: {text}\nwith TLS: {error}"))
}

/// Returns the status, and the body without control characters other than newlines.
async fn get(client: &Client, url: &str) -> Result<(StatusCode, String), String> {
    let mut response = client.get(url).send().await.map_err(|error| cause(&error))?;
    let mut body = Vec::new();
    while body.len() < MAX_RESPONSE_BYTES
        && let Some(chunk) = response.chunk().await.map_err(|error| cause(&error))?
    {
        body.extend_from_slice(&chunk);
    }
    let text = String::from_utf8_lossy(&body).replace(|c: char| c.is_control() && c != '\n', " ");
    Ok((response.status(), text))
}

/// The innermost error, such as "Connection refused".
fn cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_without_an_http_address_get_a_warning() {
        let warns = |http, grpc: &str| {
            Ready { http_addr: readyz_url(http).unwrap() }.is_misdirected(&[grpc.to_owned()])
        };
        assert!(warns(DEFAULT_ADDRESS, "db1:50051"));
        assert!(!warns(DEFAULT_ADDRESS, DEFAULT_ENDPOINT) && !warns("db1:50061", "db1:50051"));
    }

    #[test]
    fn addresses() {
        for (address, url) in [
            ("0.0.0.0:50061", "http://127.0.0.1:50061/readyz"),
            ("[::]:1", "http://[::1]:1/readyz"),
            ("db1:50061", "http://db1:50061/readyz"),
        ] {
            assert_eq!(readyz_url(address).unwrap().as_str(), url);
        }
        for bad in ["", "db1", ":1", "db1:65536", "http://db1:1", "user@db1:1", "db1/x:1"] {
            assert!(readyz_url(bad).is_err(), "{bad:?}");
        }
    }
}
