//! Uploads and downloads S3 objects. The `AWS_*` environment variables configure the client.

use futures::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, ObjectStoreExt, WriteMultipart};
use std::fmt;
use std::io::{self, Write};
use std::str::FromStr;

/// S3 allows 10,000 parts, so an object can have 156 GiB.
const PART_BYTES: usize = 16 << 20;
const PARTS_IN_FLIGHT: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Object {
    bucket: String,
    key: Path,
}

impl FromStr for Object {
    type Err = String;

    /// Parses `BUCKET/KEY`.
    fn from_str(text: &str) -> Result<Object, String> {
        let (bucket, key) = text.split_once('/').unwrap_or((text, ""));
        let is_name = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        if bucket.is_empty() || !bucket.chars().all(is_name) || key.is_empty() || key.ends_with('/')
        {
            return Err("name a bucket and an object: s3://BUCKET/KEY".to_owned());
        }
        Ok(Object {
            bucket: bucket.to_owned(),
            key: Path::parse(key).map_err(|error| error.to_string())?,
        })
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.bucket, self.key)
    }
}

impl Object {
    fn client(&self) -> io::Result<AmazonS3> {
        // This fails only if a provider is installed already.
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, but aws-lc takes minutes to compile"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut builder = AmazonS3Builder::from_env().with_bucket_name(&self.bucket);
        let endpoint = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
        let endpoint = endpoint
            .iter()
            .find_map(|key| builder.get_config_value(key));
        if endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")) {
            builder = builder.with_allow_http(true);
        }
        if std::env::var_os("AWS_TIMEOUT").is_none() {
            // The library's 30 s is too short for a part on a slow link.
            builder =
                builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "5m");
        }
        Ok(builder.build()?)
    }

    pub(super) async fn download(&self, out: &mut impl Write) -> io::Result<()> {
        // The stream resumes by itself after a timeout or a broken connection.
        let mut chunks = self.client()?.get(&self.key).await?.into_stream();
        while let Some(chunk) = chunks.try_next().await? {
            out.write_all(&chunk)?;
        }
        Ok(())
    }

    pub(super) async fn upload(&self) -> io::Result<Upload> {
        let upload = self.client()?.put_multipart(&self.key).await?;
        Ok(Upload(WriteMultipart::new_with_chunk_size(
            upload, PART_BYTES,
        )))
    }
}

/// A multipart upload. The object appears only when it finishes.
pub(super) struct Upload(WriteMultipart);

impl Upload {
    pub(super) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.wait_for_capacity(PARTS_IN_FLIGHT).await?;
        self.0.write(bytes);
        Ok(())
    }

    pub(super) async fn finish(self) -> io::Result<()> {
        self.0.finish().await?;
        Ok(())
    }

    pub(super) async fn abort(self) {
        // Parts that remain are invisible, and the error that caused the abort matters more.
        let _ = self.0.abort().await;
    }
}
