//! A three-node etcd cluster on loopback and its gRPC client.
//!
//! Benchmarks call the leader. Correctness checks call every node.

use crate::NODES;
use crate::record::Servers;
use bytes::Bytes;
use proto::kv_client::KvClient;
use proto::maintenance_client::MaintenanceClient;
use rdb_load::Caller;
use rdb_testkit::Error;
use rdb_testkit::cluster::Cluster;
use std::path::Path;
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

#[allow(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    unreachable_pub,
    dead_code,
    reason = "generated; documented in the proto file"
)]
mod proto {
    tonic::include_proto!("etcdserverpb");
}

/// etcd serves a connection with one goroutine, which would be the bottleneck with many callers. Its own benchmark also
/// uses several connections.
const CALLERS_PER_CONNECTION: usize = 16;

/// A running three-node etcd cluster.
pub struct Etcd {
    pub(crate) cluster: Cluster,
    pub(crate) endpoints: Vec<String>,
    /// The endpoint of the first leader.
    pub(crate) leader: String,
    version: String,
}

/// A client of etcd's KV service.
#[derive(Clone)]
pub struct EtcdCaller(KvClient<Channel>);

impl Etcd {
    /// Starts the cluster and waits until it accepts writes.
    pub async fn start(program: &Path) -> Result<Etcd, Error> {
        let mut cluster = Cluster::prepare(program, NODES.len(), &[])?;
        let endpoints = NODES.map(|n| format!("http://{}", cluster.addr(n))).to_vec();
        let peers = NODES.map(|n| format!("http://{}", cluster.http_addr(n)));
        let members = NODES.map(|n| format!("n{n}={}", peers[n])).join(",");
        for (n, node) in cluster.nodes.iter_mut().enumerate() {
            let data_dir = node.data_dir().display().to_string();
            node.replace_flags(&[
                ("--name", &format!("n{n}")),
                ("--data-dir", &data_dir),
                ("--listen-client-urls", &endpoints[n]),
                ("--advertise-client-urls", &endpoints[n]),
                ("--listen-peer-urls", &peers[n]),
                ("--initial-advertise-peer-urls", &peers[n]),
                ("--initial-cluster", &members),
                ("--initial-cluster-state", "new"),
                ("--initial-cluster-token", "flaredb-bench"),
                ("--log-level", "error"),
            ]);
            node.launch()?;
        }
        let probe = async || Etcd::find_leader(&endpoints).await;
        let (leader, version) = cluster.wait_for(&NODES, "etcd is ready", probe).await?;
        Ok(Etcd { cluster, endpoints, leader, version })
    }

    pub(crate) fn servers(&self) -> Servers {
        let durability = "3 members; writes are synced on a quorum";
        Servers::of(&self.cluster, "etcd", &self.version, durability)
    }

    /// Connects one caller to each node, in node order.
    pub async fn caller_at_each_node(&self) -> Result<Vec<EtcdCaller>, Error> {
        let mut each = Vec::new();
        for endpoint in &self.endpoints {
            each.extend(callers(endpoint, 1).await?);
        }
        Ok(each)
    }

    /// Returns the leader's endpoint and version, once it accepts a write.
    pub(crate) async fn find_leader(endpoints: &[String]) -> Result<(String, String), String> {
        for endpoint in endpoints {
            let channel = connect(endpoint).await?;
            let status =
                MaintenanceClient::new(channel.clone()).status(proto::StatusRequest {}).await;
            let status = status.map_err(|status| status.message().to_owned())?.into_inner();
            let member = status.header.map_or(0, |header| header.member_id);
            if member != 0 && member == status.leader {
                EtcdCaller(KvClient::new(channel))
                    .put(Bytes::from_static(b"ready"), Bytes::from_static(b"yes"))
                    .await?;
                return Ok((endpoint.clone(), status.version));
            }
        }
        Err("no node leads yet".to_owned())
    }
}

async fn connect(endpoint: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).map_err(|error| error.to_string())?;
    let endpoint = endpoint
        .tcp_nodelay(true)
        .connect_timeout(Duration::from_secs(2))
        .timeout(Duration::from_secs(10));
    endpoint.connect().await.map_err(|error| error.to_string())
}

/// Connects `count` callers to one endpoint.
pub(crate) async fn callers(endpoint: &str, count: usize) -> Result<Vec<EtcdCaller>, Error> {
    let mut shared = Vec::new();
    for _ in 0..count.div_ceil(CALLERS_PER_CONNECTION) {
        let channel = connect(endpoint)
            .await
            .map_err(|error| Error::because("cannot connect to etcd", error))?;
        shared.push(EtcdCaller(KvClient::new(channel)));
    }
    Ok(shared.into_iter().cycle().take(count).collect())
}

impl EtcdCaller {
    /// Reads a key's mod revision and value linearizably. `None` if the key is absent.
    pub async fn read(&self, key: Bytes) -> Result<Option<(i64, Bytes)>, String> {
        let first = self.range(key, Bytes::new(), false).await?.pop();
        Ok(first.map(|pair| (pair.mod_revision, pair.value)))
    }

    /// Deletes a key. An absent key is not an error.
    pub async fn delete(&self, key: Bytes) -> Result<(), String> {
        let request = proto::DeleteRangeRequest { key };
        let answer = self.0.clone().delete_range(request).await;
        answer.map(drop).map_err(|status| status.to_string())
    }

    /// Writes if the key's mod revision is `revision` (0 means absent). Returns whether it wrote.
    pub async fn swap(&self, key: Bytes, revision: i64, value: Bytes) -> Result<bool, String> {
        use proto::compare::{CompareResult, CompareTarget, TargetUnion};
        use proto::request_op::Request;
        let request = proto::TxnRequest {
            compare: vec![proto::Compare {
                result: CompareResult::Equal as i32,
                target: CompareTarget::Mod as i32,
                key: key.clone(),
                target_union: Some(TargetUnion::ModRevision(revision)),
            }],
            success: vec![proto::RequestOp {
                request: Some(Request::RequestPut(proto::PutRequest { key, value })),
            }],
        };
        let answer = self.0.clone().txn(request).await;
        let answer = answer.map_err(|status| status.to_string())?;
        Ok(answer.into_inner().succeeded)
    }

    /// Lists the keys in `key..range_end` linearizably.
    pub async fn keys(&self, key: Bytes, range_end: Bytes) -> Result<Vec<Bytes>, String> {
        let pairs = self.range(key, range_end, true).await?;
        Ok(pairs.into_iter().map(|pair| pair.key).collect())
    }

    async fn range(
        &self,
        key: Bytes,
        range_end: Bytes,
        keys_only: bool,
    ) -> Result<Vec<proto::KeyValue>, String> {
        let request = proto::RangeRequest { key, range_end, keys_only };
        let answer = self.0.clone().range(request).await;
        Ok(answer.map_err(|status| status.to_string())?.into_inner().kvs)
    }
}

impl Caller for EtcdCaller {
    type Error = String;

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), String> {
        let answer = self.0.clone().put(proto::PutRequest { key, value }).await;
        answer.map(drop).map_err(|status| status.to_string())
    }

    async fn get(&self, key: Bytes) -> Result<bool, String> {
        Ok(self.read(key).await?.is_some())
    }

    async fn scan(&self, start: Bytes, end: Bytes) -> Result<bool, String> {
        Ok(!self.range(start, end, false).await?.is_empty())
    }
}
