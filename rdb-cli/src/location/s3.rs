//! Uploads and downloads S3 objects.

mod settings;

use super::Existing;
use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{
    GetOptions, GetRange, MultipartUpload, ObjectStore, ObjectStoreExt, PutPayloadMut,
};
use settings::Settings;
use std::fmt;
use std::io::{self, Write};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// S3 allows 10,000 parts, so an object can have 156 GiB.
pub(super) const PART_BYTES: usize = 16 << 20;
const PARTS_IN_FLIGHT: usize = 3;
const MAX_KEY_BYTES: usize = 1024;
/// A service that has stopped responding must not delay the exit for long.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Object {
    bucket: String,
    key: Path,
}

impl FromStr for Object {
    type Err = String;

    /// Parses `BUCKET/KEY`. Repeated slashes count as one, as in a path.
    fn from_str(text: &str) -> Result<Object, String> {
        let (bucket, key) = text.split_once('/').unwrap_or((text, ""));
        let is_name = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        if bucket.is_empty() || !bucket.chars().all(is_name) || key.is_empty() || key.ends_with('/')
        {
            return Err("name a bucket and an object: s3://BUCKET/KEY".to_owned());
        }
        let segments: Vec<&str> = key.split('/').filter(|it| !it.is_empty()).collect();
        let key = segments.join("/");
        if bucket.len().max(key.len()) > MAX_KEY_BYTES {
            return Err(format!("an S3 name has at most {MAX_KEY_BYTES} bytes"));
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
    /// Downloads the object, however long that takes.
    ///
    /// The library resumes a broken response only in the first minutes of a request, and a few
    /// times. This starts a new request for the rest as long as each one makes progress.
    pub(super) async fn download(&self, out: &mut impl Write) -> io::Result<()> {
        let client = Settings::from_env()?.for_download().client(&self.bucket)?;
        let (mut first, mut received) = (None, 0);
        loop {
            let start = received;
            let options = GetOptions {
                range: (start > 0).then_some(GetRange::Offset(start)),
                ..GetOptions::default()
            };
            let response = client.get_opts(&self.key, options).await?;
            let meta = first.get_or_insert_with(|| response.meta.clone());
            if *meta != response.meta {
                return Err(io::Error::other("it was replaced during the download; try again"));
            }
            let mut chunks = response.into_stream();
            while received < meta.size {
                match chunks.try_next().await {
                    Ok(Some(chunk)) => {
                        out.write_all(&chunk)?;
                        received += chunk.len() as u64;
                    }
                    _ if received > start => break,
                    Ok(None) => return Err(io::ErrorKind::UnexpectedEof.into()),
                    Err(error) => return Err(error.into()),
                }
            }
            if received >= meta.size {
                return Ok(());
            }
        }
    }

    pub(super) async fn existing(&self) -> io::Result<Option<Existing>> {
        use object_store::Error::{NotFound, PermissionDenied};
        let client = Settings::from_env()?.client(&self.bucket)?;
        let response = match client.get_opts(&self.key, GetOptions::default()).await {
            Err(NotFound { .. } | PermissionDenied { .. }) => return Ok(None),
            response => response?,
        };
        let (bytes, mut chunks, mut head) =
            (response.meta.size, response.into_stream(), Vec::new());
        while (head.len() as u64) < Existing::HEAD_BYTES
            && let Some(chunk) = chunks.try_next().await?
        {
            head.extend(chunk);
        }
        Ok(Some(Existing { bytes, head }))
    }

    /// Copies the object to its name with a suffix.
    pub(super) async fn copy(&self, suffix: &str) -> io::Result<Object> {
        let key = Path::parse(format!("{}{suffix}", self.key)).map_err(io::Error::other)?;
        Settings::from_env()?.client(&self.bucket)?.copy(&self.key, &key).await?;
        Ok(Object { bucket: self.bucket.clone(), key })
    }

    pub(super) async fn upload(&self) -> io::Result<Upload> {
        Upload::begin(&Settings::from_env()?.client(&self.bucket)?, &self.key).await
    }
}

/// The objects under a prefix, with one client for all of them.
#[derive(Clone)]
pub(crate) struct Prefix {
    client: Arc<AmazonS3>,
    bucket: String,
    path: Path,
}

impl Prefix {
    pub(super) fn new(object: &Object) -> io::Result<Prefix> {
        let client = Arc::new(Settings::from_env()?.client(&object.bucket)?);
        Ok(Prefix { client, bucket: object.bucket.clone(), path: object.key.clone() })
    }

    fn key(&self, name: &str) -> Path {
        Path::from_iter(self.path.parts().chain(name.split('/').map(Into::into)))
    }

    /// Calls `visit` with each name and size.
    pub(super) async fn list(&self, mut visit: impl FnMut(&str, u64)) -> io::Result<()> {
        let (mut objects, prefix) = (self.client.list(Some(&self.path)), format!("{}/", self.path));
        while let Some(object) = objects.try_next().await? {
            if let Some(name) = object.location.as_ref().strip_prefix(&prefix) {
                visit(name, object.size);
            }
        }
        Ok(())
    }

    /// The first `bytes` of an object that has at least as many.
    pub(super) async fn get(&self, name: &str, bytes: u64) -> io::Result<Bytes> {
        if bytes == 0 {
            return Ok(Bytes::new());
        }
        Ok(self.client.get_range(&self.key(name), 0..bytes).await?)
    }

    pub(super) async fn size(&self, name: &str) -> io::Result<u64> {
        Ok(self.client.head(&self.key(name)).await?.size)
    }

    pub(super) async fn download(&self, name: &str, out: &mut impl Write) -> io::Result<()> {
        Object { bucket: self.bucket.clone(), key: self.key(name) }.download(out).await
    }

    pub(super) async fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        Ok(self.client.put(&self.key(name), bytes.into()).await.map(drop)?)
    }

    pub(super) async fn upload(&self, name: &str) -> io::Result<Upload> {
        Upload::begin(&self.client, &self.key(name)).await
    }

    pub(super) async fn remove(&self, name: &str) -> io::Result<()> {
        Ok(self.client.delete(&self.key(name)).await?)
    }
}

/// A multipart upload. The object appears only when it is completed.
///
/// Unlike the library's `WriteMultipart`, it can still be aborted while its last parts are in flight.
pub(super) struct Upload {
    upload: Box<dyn MultipartUpload>,
    part: PutPayloadMut,
    in_flight: JoinSet<object_store::Result<()>>,
}

impl Upload {
    async fn begin(client: &AmazonS3, key: &Path) -> io::Result<Upload> {
        let upload = client.put_multipart(key).await?;
        Ok(Upload { upload, part: PutPayloadMut::new(), in_flight: JoinSet::new() })
    }

    pub(super) async fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        // Some services require all parts but the last to have the same size.
        while let Some((head, rest)) =
            bytes.split_at_checked(PART_BYTES - self.part.content_length())
        {
            self.part.extend_from_slice(head);
            self.wait_until_in_flight(PARTS_IN_FLIGHT - 1).await?;
            self.send_part();
            bytes = rest;
        }
        self.part.extend_from_slice(bytes);
        Ok(())
    }

    /// Sends the last part, and waits for all parts.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        if !self.part.is_empty() {
            self.send_part();
        }
        self.wait_until_in_flight(0).await
    }

    pub(super) async fn complete(&mut self) -> io::Result<()> {
        self.upload.complete().await?;
        Ok(())
    }

    pub(super) async fn abort(mut self) {
        self.in_flight.shutdown().await;
        // Parts that remain are invisible, and the error that caused the abort matters more.
        let _ = tokio::time::timeout(ABORT_TIMEOUT, self.upload.abort()).await;
    }

    fn send_part(&mut self) {
        let part = std::mem::take(&mut self.part).freeze();
        self.in_flight.spawn(self.upload.put_part(part));
    }

    async fn wait_until_in_flight(&mut self, at_most: usize) -> io::Result<()> {
        while self.in_flight.len() > at_most
            && let Some(sent) = self.in_flight.join_next().await
        {
            sent??;
        }
        Ok(())
    }
}
