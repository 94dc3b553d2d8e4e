//! Uploads and downloads S3 objects.

mod settings;
mod truncation;

use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Error::{BadSegment, EmptySegment};
use object_store::path::Path;
use object_store::{GetOptions, GetRange, MultipartId, ObjectStore, ObjectStoreExt, PutPayloadMut};
use settings::Settings;
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// S3 allows 10,000 parts, so an object can have 156 GiB.
pub(super) const PART_BYTES: usize = 16 << 20;
const PARTS_IN_FLIGHT: usize = 3;
const MIN_TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPTS: u32 = 4;
const MIN_BYTES_PER_SECOND: u64 = 32 << 10;
/// The keys in a page of a listing, as in S3, and about its size.
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: u64 = 512 << 10;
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

    /// Unless it `may_replace` an object, fails with `AlreadyExists`: now if the credentials allow reading, and otherwise at the end.
    pub(super) async fn upload(&self, may_replace: bool) -> io::Result<Upload> {
        use object_store::Error::{NotFound, PermissionDenied};
        let client = Settings::from_env()?.client(&self.bucket)?;
        if may_replace {
            return Upload::begin(&client, &self.key).await;
        }
        let is_absent = match client.head(&self.key).await {
            Ok(_) => return Err(io::ErrorKind::AlreadyExists.into()),
            Err(error @ (NotFound { .. } | PermissionDenied { .. })) => {
                matches!(error, NotFound { .. })
            }
            Err(error) => return Err(error.into()),
        };
        let conditional = Settings::from_env()?.only_creating().client(&self.bucket)?;
        Ok(Upload {
            creating: Some((conditional, is_absent)),
            ..Upload::begin(&client, &self.key).await?
        })
    }
}

/// Repeats a request that gets no reply. The first timeout depends on its size, so that a small one is soon repeated. Each further one
/// is twice as long, so that a slow service still works.
async fn timed<T, F: Future<Output = object_store::Result<T>>>(
    bytes: u64,
    request: impl Fn() -> F,
) -> io::Result<T> {
    let first = MIN_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND);
    for doublings in 0..ATTEMPTS {
        if let Ok(result) = tokio::time::timeout(first * (1 << doublings), request()).await {
            return Ok(result?);
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, format!("no reply to {ATTEMPTS} attempts")))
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

    /// Calls `visit` with each name and size. After a truncated page without a token, it asks for the keys after the last one.
    pub(super) async fn list(&self, mut visit: impl FnMut(&str, u64)) -> io::Result<()> {
        let (prefix, mut last) = (format!("{}/", self.path), String::new());
        let (mut page_token, mut max_keys) = (None, PAGE_KEYS);
        loop {
            let offset = Some(last.clone()).filter(|it| !it.is_empty() && page_token.is_none());
            let options = PaginatedListOptions {
                offset,
                page_token: page_token.clone(),
                max_keys: Some(max_keys),
                ..Default::default()
            };
            let listing = || self.client.list_paginated(Some(&prefix), options.clone()).map(Ok);
            let page = match timed(PAGE_BYTES, listing).await? {
                // Another program's key, such as `a//b`, fails its whole page. Smaller pages isolate it.
                Err(object_store::Error::InvalidPath { .. }) if max_keys > 1 => {
                    max_keys /= 2;
                    continue;
                }
                Err(object_store::Error::InvalidPath {
                    source: EmptySegment { path } | BadSegment { path, .. },
                }) if path > last => {
                    (last, page_token, max_keys) = (path, None, PAGE_KEYS);
                    continue;
                }
                page => page?,
            };
            let before = last.clone();
            for object in page.result.objects.iter().filter(|it| *it.location.as_ref() > *before) {
                last = last.max(object.location.to_string());
                object
                    .location
                    .as_ref()
                    .strip_prefix(&prefix)
                    .inspect(|name| visit(name, object.size));
            }
            page_token = match page.page_token {
                None => return Ok(()),
                Some(token) if token != truncation::NO_TOKEN => Some(token),
                Some(_) if last > before => None,
                Some(_) => {
                    return Err(io::Error::other(
                        "the service ends its listing early, and ignores start-after",
                    ));
                }
            };
        }
    }

    /// The first `bytes` of an object that has at least as many.
    pub(super) async fn get(&self, name: &str, bytes: u64) -> io::Result<Bytes> {
        if bytes == 0 {
            return Ok(Bytes::new());
        }
        let key = self.key(name);
        timed(bytes, || self.client.get_range(&key, 0..bytes)).await
    }

    pub(super) async fn size(&self, name: &str) -> io::Result<u64> {
        let key = self.key(name);
        Ok(timed(0, || self.client.head(&key)).await?.size)
    }

    pub(super) async fn download(&self, name: &str, out: &mut impl Write) -> io::Result<()> {
        Object { bucket: self.bucket.clone(), key: self.key(name) }.download(out).await
    }

    pub(super) async fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        let (key, size, payload) =
            (self.key(name), bytes.len() as u64, object_store::PutPayload::from(bytes));
        timed(size, || self.client.put(&key, payload.clone())).await.map(drop)
    }

    pub(super) async fn upload(&self, name: &str) -> io::Result<Upload> {
        Upload::begin(&self.client, &self.key(name)).await
    }

    pub(super) async fn remove(&self, name: &str) -> io::Result<()> {
        let key = self.key(name);
        timed(0, || self.client.delete(&key)).await
    }
}

/// A multipart upload. The object appears only when it is completed.
///
/// Unlike the library's `WriteMultipart`, it can still be aborted while its last parts are in flight.
pub(super) struct Upload {
    client: AmazonS3,
    key: Path,
    id: MultipartId,
    /// The client that completes it on the condition that there is no such object, and whether there was none at the start.
    creating: Option<(AmazonS3, bool)>,
    part: PutPayloadMut,
    in_flight: JoinSet<object_store::Result<(usize, PartId)>>,
    sent: BTreeMap<usize, PartId>,
}

impl Upload {
    async fn begin(client: &AmazonS3, key: &Path) -> io::Result<Upload> {
        Ok(Upload {
            id: client.create_multipart(key).await?,
            client: client.clone(),
            key: key.clone(),
            creating: None,
            part: PutPayloadMut::new(),
            in_flight: JoinSet::new(),
            sent: BTreeMap::new(),
        })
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
        // An upload needs a part, even an empty one.
        if !self.part.is_empty() || self.sent.len() + self.in_flight.len() == 0 {
            self.send_part();
        }
        self.wait_until_in_flight(0).await
    }

    pub(super) async fn complete(&mut self) -> io::Result<()> {
        use object_store::Error::{AlreadyExists, NotModified, Precondition};
        let parts = Vec::from_iter(self.sent.values().cloned());
        if let Some((client, was_absent)) = &self.creating {
            match client.complete_multipart(&self.key, &self.id, parts.clone()).await {
                Ok(_) => return Ok(()),
                Err(AlreadyExists { .. } | NotModified { .. } | Precondition { .. }) => {
                    return Err(io::ErrorKind::AlreadyExists.into());
                }
                // The service may lack conditional writes.
                Err(_)
                    if *was_absent
                        && matches!(
                            self.client.head(&self.key).await,
                            Err(object_store::Error::NotFound { .. })
                        ) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.client.complete_multipart(&self.key, &self.id, parts).await.map(drop)?)
    }

    pub(super) async fn abort(mut self) {
        self.in_flight.shutdown().await;
        // Parts that remain are invisible, and the error that caused the abort matters more.
        let _ =
            tokio::time::timeout(ABORT_TIMEOUT, self.client.abort_multipart(&self.key, &self.id))
                .await;
    }

    fn send_part(&mut self) {
        let part = std::mem::take(&mut self.part).freeze();
        let (client, key, id) = (self.client.clone(), self.key.clone(), self.id.clone());
        let number = self.sent.len() + self.in_flight.len();
        self.in_flight
            .spawn(async move { Ok((number, client.put_part(&key, &id, number, part).await?)) });
    }

    async fn wait_until_in_flight(&mut self, at_most: usize) -> io::Result<()> {
        while self.in_flight.len() > at_most
            && let Some(sent) = self.in_flight.join_next().await
        {
            self.sent.extend([sent??]);
        }
        Ok(())
    }
}
