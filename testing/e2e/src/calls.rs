//! gRPC calls to one store without client retries, and assertions on error details.

use crate::cluster::Cluster;
use bytes::Bytes;
use prost::Message;
use rdb_proto::kv::kv_client::KvClient;
use rdb_proto::kv::{self, Consistency};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_types::StatusExt;

pub use rdb_testkit::cluster::timed;

/// The timeout for calls that should succeed. It is far more than a busy machine needs.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(20);

/// A decoded gRPC error.
#[derive(Clone, Debug)]
pub struct CallError {
    pub code: Code,
    /// Empty if the status had no `ErrorInfo`.
    pub reason: String,
    pub domain: String,
    pub message: String,
    pub metadata: BTreeMap<String, String>,
    pub retry_after: Option<Duration>,
}

impl CallError {
    pub fn of(status: &Status) -> CallError {
        let details = status.get_error_details();
        let info = details.error_info();
        CallError {
            code: status.code(),
            reason: info.map(|info| info.reason.clone()).unwrap_or_default(),
            domain: info.map(|info| info.domain.clone()).unwrap_or_default(),
            message: status.message().to_owned(),
            metadata: info
                .map(|info| info.metadata.clone().into_iter().collect())
                .unwrap_or_default(),
            retry_after: details.retry_info().and_then(|info| info.retry_delay),
        }
    }

    /// A metadata value, or empty if absent.
    pub fn meta(&self, key: &str) -> &str {
        self.metadata.get(key).map_or("", String::as_str)
    }

    /// Asserts the error's code and reason.
    #[track_caller]
    pub fn is(&self, code: Code, reason: &str) -> &CallError {
        assert_eq!(
            (self.code, self.reason.as_str(), self.domain.as_str()),
            (code, reason, "flaredb"),
            "{self:?}"
        );
        assert!(!self.message.is_empty(), "an error has no message: {self:?}");
        self
    }

    #[track_caller]
    pub fn field(&self, field: &str) -> &CallError {
        assert_eq!(self.meta("field"), field, "{self:?}");
        self
    }

    #[track_caller]
    pub fn outcome(&self, outcome: &str) -> &CallError {
        assert_eq!(self.meta("outcome"), outcome, "{self:?}");
        self
    }
}

/// Asserts that a call failed, and returns its error.
#[track_caller]
pub fn refused<T: std::fmt::Debug>(answer: Result<T, Status>) -> CallError {
    match answer {
        Ok(answer) => panic!("this must be refused, but was answered: {answer:?}"),
        Err(status) => CallError::of(&status),
    }
}

pub async fn channel(addr: SocketAddr) -> Channel {
    Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy()
}

/// A `Kv` client for one store, without retries. Deletes and compare-and-swaps without a request id get a new one. Keys
/// and values are text, as in most tests.
#[derive(Clone)]
pub struct Plain {
    pub kv: KvClient<Channel>,
    pub namespace: String,
    pub timeout: Duration,
}

impl Plain {
    /// Connects to a cluster's store by index.
    pub async fn on(cluster: &Cluster, store: usize) -> Plain {
        Plain::at(cluster.addr(store)).await
    }

    pub async fn at(addr: SocketAddr) -> Plain {
        Plain {
            kv: KvClient::new(channel(addr).await),
            namespace: String::new(),
            timeout: LONG_TIMEOUT,
        }
    }

    pub fn namespace(&self, namespace: &str) -> Plain {
        Plain { namespace: namespace.to_owned(), ..self.clone() }
    }

    pub fn timeout(&self, timeout: Duration) -> Plain {
        Plain { timeout, ..self.clone() }
    }

    /// Sends a new request id, so that an election only delays the write and does not fail the test.
    pub async fn put(&self, key: &str, value: &str) -> Result<kv::PutResponse, Status> {
        let request = kv::PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            request_id: id_or_fresh(""),
            ..Default::default()
        };
        self.put_as(request).await
    }

    /// Sends `request` in this client's namespace.
    pub async fn put_as(&self, request: kv::PutRequest) -> Result<kv::PutResponse, Status> {
        let request = kv::PutRequest { namespace: self.namespace.clone(), ..request };
        Ok(self.kv.clone().put(timed(request, self.timeout)).await?.into_inner())
    }

    pub async fn delete(&self, key: &str, request_id: &str) -> Result<kv::DeleteResponse, Status> {
        let request = kv::DeleteRequest {
            namespace: self.namespace.clone(),
            key: key.to_owned().into(),
            request_id: id_or_fresh(request_id),
            ..Default::default()
        };
        Ok(self.kv.clone().delete(timed(request, self.timeout)).await?.into_inner())
    }

    pub async fn cas(
        &self,
        key: &str,
        expected_version: u64,
        value: &str,
        request_id: &str,
    ) -> Result<kv::CompareAndSwapResponse, Status> {
        let request = kv::CompareAndSwapRequest {
            namespace: self.namespace.clone(),
            key: key.to_owned().into(),
            expected_version,
            change: Some(kv::compare_and_swap_request::Change::Value(value.to_owned().into())),
            request_id: id_or_fresh(request_id),
            ..Default::default()
        };
        Ok(self.kv.clone().compare_and_swap(timed(request, self.timeout)).await?.into_inner())
    }

    /// Reads with the default consistency, which is linearizable in a strong namespace.
    pub async fn get(&self, key: &str) -> Result<kv::GetResponse, Status> {
        self.get_as(key, kv::ReadOptions::default()).await
    }

    pub async fn get_stale(&self, key: &str) -> Result<kv::GetResponse, Status> {
        self.get_as(key, stale()).await
    }

    pub async fn get_as(
        &self,
        key: &str,
        read: kv::ReadOptions,
    ) -> Result<kv::GetResponse, Status> {
        let request = kv::GetRequest {
            namespace: self.namespace.clone(),
            key: key.to_owned().into(),
            read: Some(read),
        };
        Ok(self.kv.clone().get(timed(request, self.timeout)).await?.into_inner())
    }

    /// All entries of a scan, and the receipts of its pages.
    pub async fn scan(
        &self,
        request: kv::ScanRequest,
    ) -> Result<(Vec<kv::KeyValue>, Vec<kv::Receipt>), Status> {
        let request = kv::ScanRequest { namespace: self.namespace.clone(), ..request };
        let mut pages = self.kv.clone().scan(timed(request, self.timeout)).await?.into_inner();
        let (mut entries, mut receipts) = (Vec::new(), Vec::new());
        while let Some(page) = pages.message().await? {
            let bytes = page.encoded_len();
            let fits = page.entries.len() <= 1 || bytes <= 1 << 20;
            assert!(fits, "a page of {bytes} bytes");
            entries.extend(page.entries);
            receipts.extend(page.receipt);
        }
        Ok((entries, receipts))
    }

    /// Every key with a prefix, with its value.
    pub async fn all(
        &self,
        prefix: &str,
        read: kv::ReadOptions,
    ) -> Result<Vec<(Bytes, Bytes)>, Status> {
        let request = kv::ScanRequest {
            prefix: prefix.to_owned().into(),
            read: Some(read),
            ..Default::default()
        };
        let (entries, _) = self.scan(request).await?;
        Ok(entries.into_iter().map(|entry| (entry.key, entry.value)).collect())
    }
}

/// The given id, or a new unique one if it is empty.
fn id_or_fresh(given: &str) -> Bytes {
    match given {
        "" => Bytes::copy_from_slice(uuid::Uuid::now_v7().as_bytes()),
        id => Bytes::copy_from_slice(id.as_bytes()),
    }
}

/// Options for a stale read from the local replica.
pub fn stale() -> kv::ReadOptions {
    kv::ReadOptions { consistency: Consistency::Stale as i32, ..Default::default() }
}

/// Options for a read that must be linearizable.
pub fn linearizable() -> kv::ReadOptions {
    kv::ReadOptions { consistency: Consistency::Linearizable as i32, ..Default::default() }
}

/// The response's value as text, or `None` if the key was not found.
pub fn text(answer: &kv::GetResponse) -> Option<String> {
    answer.found.then(|| String::from_utf8_lossy(&answer.value).into_owned())
}
