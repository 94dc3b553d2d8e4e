//! Configures the S3 client from the `AWS_*` environment variables.
//!
//! The library panics on a value that does not fit in a URL or a header. It also ignores one that is
//! not UTF-8, which would send a backup to AWS instead of the chosen endpoint. Both are errors here.

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::client::{HttpClient, HttpConnector, ReqwestConnector};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::Url;
use reqwest::header::{HeaderMap, HeaderValue, IF_NONE_MATCH};
use std::ffi::OsString;
use std::io;
use tonic::transport::Uri;

/// The endpoint variables, in order of precedence.
const ENDPOINTS: [(Key, &str); 2] =
    [(Key::S3Endpoint, "AWS_ENDPOINT_URL_S3"), (Key::Endpoint, "AWS_ENDPOINT_URL")];

pub(super) struct Settings {
    builder: AmazonS3Builder,
    is_plain_http: bool,
}

impl Settings {
    pub(super) fn from_env() -> io::Result<Settings> {
        Settings::parse(std::env::vars_os()).map_err(io::Error::other)
    }

    fn parse(
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Settings, String> {
        // The library's 30 s is too short for a part on a slow link.
        let mut builder =
            AmazonS3Builder::new().with_config(Key::Client(ClientConfigKey::Timeout), "5m");
        builder = builder.with_http_connector(super::truncation::Connector);
        let mut sends_checksums = true;
        for (name, value) in variables {
            let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_")) else {
                continue;
            };
            if name == "AWS_REQUEST_CHECKSUM_CALCULATION" {
                sends_checksums = !value.eq_ignore_ascii_case("when_required");
            }
            let Ok(key) = name.to_ascii_lowercase().parse() else {
                continue;
            };
            let value = value.to_str().ok_or(format!("{name} is not UTF-8"))?;
            let is_header =
                matches!(key, Key::AccessKeyId | Key::Token | Key::Region | Key::DefaultRegion);
            if is_header && value.contains(char::is_control) {
                return Err(format!("{name} contains a line break or another control character"));
            }
            builder = builder.with_config(key, value);
        }
        // A bucket with Object Lock rejects uploads without them.
        if sends_checksums && builder.get_config_value(&Key::Checksum).is_none() {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        let given = |(key, name)| Some((key, name, builder.get_config_value(&key)?));
        let mut is_plain_http = false;
        if let Some((key, name, text)) = ENDPOINTS.into_iter().find_map(given) {
            let url = parse_endpoint(&text)
                .ok_or(format!("{name} is not a URL like https://HOST or http://HOST:PORT"))?;
            is_plain_http = url.scheme() == "http";
            builder = builder.with_config(key, url).with_allow_http(is_plain_http);
        } else if let Some(region) = builder.get_config_value(&Key::Region)
            && (region.is_empty()
                || region.contains(|c: char| !c.is_ascii_alphanumeric() && c != '-'))
        {
            return Err(format!("AWS_REGION is {region:?}, not a name like us-east-1"));
        }
        Ok(Settings { builder, is_plain_http })
    }

    /// Gives up on a silent connection early. An upload cannot, because it reads nothing until its part is sent.
    pub(super) fn for_download(mut self) -> Settings {
        let key = Key::Client(ClientConfigKey::ReadTimeout);
        if self.builder.get_config_value(&key).is_none() {
            self.builder = self.builder.with_config(key, "1m");
        }
        self
    }

    /// Adds `If-None-Match: *` to every request. The library has no such option for completing an upload.
    pub(super) fn only_creating(mut self) -> Settings {
        self.builder = self.builder.with_http_connector(OnlyCreating);
        self
    }

    pub(super) fn client(self, bucket: &str) -> io::Result<AmazonS3> {
        // This fails only if a provider is installed already.
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but aws-lc takes minutes to compile"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = self.builder.with_bucket_name(bucket);
        builder.clone().build().or_else(|error| {
            // The library loads the system's CA certificates even for plain HTTP, and fails if there are none.
            let key = Key::Client(ClientConfigKey::NoSystemCertificates);
            match builder.with_config(key, "true").build() {
                Ok(client) if self.is_plain_http => Ok(client),
                Ok(_) => Err(io::Error::other(
                    "this machine has no CA certificates: install the package ca-certificates, or set SSL_CERT_FILE",
                )),
                Err(_) => Err(error.into()),
            }
        })
    }
}

#[derive(Debug)]
struct OnlyCreating;

impl HttpConnector for OnlyCreating {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let headers = HeaderMap::from_iter([(IF_NONE_MATCH, HeaderValue::from_static("*"))]);
        ReqwestConnector::default().connect(&options.clone().with_default_headers(headers))
    }
}

/// Accepts a URL that the bucket and the key can be appended to, and that both of the library's parsers accept.
fn parse_endpoint(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let is_valid = matches!(url.scheme(), "http" | "https")
        && !url.authority().contains('@')
        && url.query().or(url.fragment()).is_none()
        && url.as_str().parse::<Uri>().is_ok();
    is_valid.then_some(url)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStringExt;

    /// Only parses: no client is built, so nothing is contacted.
    fn parse(name: &str, value: &[u8]) -> Result<Settings, String> {
        Settings::parse([(name.into(), OsString::from_vec(value.into()))])
    }

    #[test]
    fn an_unusable_value_is_an_error_that_names_its_variable() {
        let endpoints: &[&[u8]] = &[
            b"",
            b"localhost",
            b"localhost:9000",
            b"127.0.0.1:9000",
            b"http://",
            b"http://local host",
            b"http://{localhost}",
            b"http://localhost:99999",
            b"http://localhost/?a",
            b"http://localhost/#a",
            b"http://user:secret@localhost",
            b"ftp://localhost",
            b"\"http://localhost\"",
            b"http://localhost/\xff",
        ];
        for (name, values) in [
            ("AWS_ENDPOINT_URL", endpoints),
            ("AWS_ENDPOINT_URL_S3", endpoints),
            ("AWS_REGION", &[b"", b"us east 1", b"a/b", b"us-east-1\r"]),
            ("AWS_ACCESS_KEY_ID", &[b"secret\n", b"\xff"]),
            ("AWS_SESSION_TOKEN", &[b"secret\r"]),
        ] {
            for value in values {
                let error = parse(name, value).err().unwrap_or_default();
                let is_clear = error.starts_with(name) && !error.contains("secret");
                assert!(is_clear, "{name}={}: {error}", value.escape_ascii());
            }
        }
    }

    #[test]
    fn an_endpoint_is_normalized() {
        let settings = parse("AWS_ENDPOINT_URL", b" HTTP://LocalHost:9000\r").unwrap();
        let endpoint = settings.builder.get_config_value(&Key::Endpoint);
        assert_eq!(endpoint.unwrap(), "http://localhost:9000/");
        assert!(settings.is_plain_http);
    }

    #[test]
    fn checksums_can_be_changed_or_turned_off() {
        for (name, value, expected) in [
            ("AWS_REGION", "eu-west-1", Some("sha256")),
            ("AWS_CHECKSUM_ALGORITHM", "crc64nvme", Some("crc64nvme")),
            ("AWS_REQUEST_CHECKSUM_CALCULATION", "WHEN_REQUIRED", None),
        ] {
            let builder = parse(name, value.as_bytes()).unwrap().builder;
            assert_eq!(builder.get_config_value(&Key::Checksum).as_deref(), expected);
        }
    }
}
