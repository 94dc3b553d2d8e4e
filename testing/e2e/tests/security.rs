//! Tests TLS, tokens, quotas, the audit log and the browser checks with real stores.

mod archives;
mod bounds;
mod browsers;
mod diagnostics;
mod dry_run;
mod endings;
mod events;
mod matrix;
mod other_hosts;
mod peers;
mod quotas;
mod rebuild;
mod redis;
mod redis_jobs;
mod redis_matrix;
mod renewal;
mod tls;
mod tokens;
mod unauthenticated;
mod unusable;

use rdb_client::{Client, ClientError, ClientOptions, Credentials, PutOptions, ReadOptions};
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::http;
use rdb_e2e::wait::eventually;
use rdb_proto::auth::CreateTokenRequest;
use rdb_testkit::security::{Authority, ROOT_TOKEN, in_a_year};
use rdb_testkit::wait::ensure;
use rdb_tls::{Files, Identity};
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, SystemTime};
use tonic::Code;

/// Lifetime of a credential that a test uses and then lets expire.
const BRIEF: Duration = Duration::from_secs(10);

/// A cluster with TLS, the strong namespace `shop` and the eventual namespace `cart`.
struct Secure {
    cluster: Cluster,
    ca: Authority,
}

impl Secure {
    fn prepare(count: usize, args: &[&str]) -> Secure {
        let namespaces = ["--namespace-mode", "shop=strong", "--namespace-mode", "cart=eventual"];
        let mut cluster = Cluster::prepare(count, &[&namespaces, args].concat());
        let ca = Authority::create(cluster.dir().join("certs")).unwrap();
        cluster.nodes.iter_mut().for_each(|node| ca.secure(node).unwrap());
        Secure { cluster, ca }
    }

    async fn without_auth(count: usize, args: &[&str]) -> Secure {
        let mut secure = Secure::prepare(count, args);
        secure.start(0..count).await;
        secure
    }

    async fn with_auth(count: usize, args: &[&str]) -> Secure {
        let mut secure = Secure::prepare(count, args);
        secure.cluster.nodes.iter_mut().for_each(|node| secure.ca.require_token(node));
        secure.start(0..count).await;
        secure
    }

    async fn start(&mut self, stores: impl Iterator<Item = usize> + Clone) {
        stores.clone().for_each(|store| self.cluster.launch(store));
        for store in stores {
            self.ready(store).await;
        }
    }

    async fn ready(&self, store: usize) {
        eventually(START, "the store is ready", async || {
            let response =
                http::curl(&self.ca, self.cluster.http_addr(store), "/readyz", &[]).await?;
            ensure(response.status == 200, response.body)
        })
        .await;
    }

    fn client(&self, store: usize, credentials: &Credentials) -> Client {
        let options =
            ClientOptions::new([self.cluster.addr(store).to_string()]).with_wait_for_ready(false);
        Client::with_credentials(options, credentials).unwrap()
    }

    fn with_token(&self, store: usize, secret: &str) -> Client {
        self.client(store, &self.ca.anonymous().with_token(secret))
    }

    fn root(&self) -> Client {
        let options = ClientOptions::new(self.cluster.endpoints());
        Client::with_credentials(options, &self.ca.anonymous().with_token(ROOT_TOKEN)).unwrap()
    }

    /// Creates a token and returns its secret.
    async fn token(&self, name: &str, grants: &str) -> String {
        self.root().create_token(new_token(name, grants)).await.unwrap().secret
    }

    fn certificate(&self, identity: Identity) -> Files {
        let stem = format!("extra-{}", identity.to_string().replace(['/', ':'], "_"));
        self.ca.issue(&stem, &identity, &["127.0.0.1".to_owned()], in_a_year()).unwrap()
    }

    async fn curl(&self, store: usize, path: &str, args: &[&str]) -> http::Response {
        http::curl(&self.ca, self.cluster.http_addr(store), path, args).await.unwrap()
    }

    fn audit(&self, store: usize) -> Vec<Value> {
        let text = std::fs::read_to_string(self.cluster.node(store).data_dir().join("audit.log"));
        text.unwrap_or_default().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}

fn new_token(name: &str, grants: &str) -> CreateTokenRequest {
    CreateTokenRequest {
        name: name.to_owned(),
        grants: grants.split(' ').map(str::to_owned).collect(),
        ..CreateTokenRequest::default()
    }
}

#[expect(clippy::disallowed_methods, reason = "TLS checks the real time")]
fn briefly() -> SystemTime {
    SystemTime::now() + BRIEF
}

/// Whether a finding reports that the test machine's disk is low on space, which no test controls.
fn is_about_host_disk(finding: &str) -> bool {
    finding.contains(" is filling (") || finding.contains(" is nearly full (")
}

/// Replaces a file atomically, as deployment tools do.
fn replace(path: &Path, text: &str) {
    std::fs::write(path.with_extension("new"), text).unwrap();
    std::fs::rename(path.with_extension("new"), path).unwrap();
}

fn credentials_of(files: Files) -> Credentials {
    let (cert, key) = files.identity.unwrap();
    Credentials::tls(files.ca).with_certificate(cert, key)
}

async fn put(client: &Client, namespace: &str, key: &str) -> Result<(), ClientError> {
    client.put(namespace, key.to_owned(), "value", PutOptions::default()).await.map(drop)
}

async fn get_stale(client: &Client, namespace: &str, key: &str) -> Result<bool, ClientError> {
    Ok(client.get(namespace, key.to_owned(), ReadOptions::stale()).await?.found)
}

fn code<T>(result: Result<T, ClientError>) -> Code {
    result.map_or_else(|error| error.code, |_| Code::Ok)
}

/// Waits until a store exits with code 1, and returns its last line.
async fn rejection(cluster: &mut Cluster, store: usize) -> String {
    cluster.launch(store);
    let exit = cluster.node_mut(store).wait_exit(START).await.unwrap();
    assert_eq!(exit.code(), Some(1));
    cluster.node(store).log_tail(1)
}
