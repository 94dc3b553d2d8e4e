//! Data directories written by release 0.2.0 open with the rows that it added: tokens, quotas, membership changes,
//! transaction results and restores.
//!
//! Stores 1 to 3 formed the cluster, store 4 joined as a non-voter, and store 3 was removed. The fixture has no
//! certificates, because they would expire. This file in release 0.5.0 has the code that wrote it.

use crate::compat::TIMEOUT;
use crate::compat::fixture::{self, Fixture, SHORT_DOWNTIME, converged_listing, put, with_id};
use futures::future::join_all;
use rdb_client::{
    Client, ClientError, ClientOptions, Compare, Credentials, ReadOptions, TxnOp, TxnRequest,
    TxnResponse, WriteOptions,
};
use rdb_e2e::wait::eventually;
use rdb_server::config::Config;
use rdb_server::server::Store;
use rdb_testkit::security::{Authority, ROOT_TOKEN, in_a_year};
use rdb_tls::Identity;
use rdb_types::Reason;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::Code;

const NAME: &str = "secured";
const MEMBERS: [u16; 3] = [1, 2, 4];
const TTL: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread")]
async fn a_secured_cluster_reopens_with_all_its_rows() {
    let secured = Secured::start(SHORT_DOWNTIME).await;
    let clients = secured.clients(ROOT_TOKEN);
    let expected = fs::read_to_string(fixture::path(NAME, "txt")).unwrap();
    // The listing repeats the transactions, so it shows their stored results, and that they are not applied again.
    assert_eq!(listing(&clients).await, expected);

    for (token, key, code) in [
        ("app", "balance", Code::Ok),
        ("app-rotated", "balance", Code::Ok),
        ("reader", "public/price", Code::Ok),
        ("reader", "balance", Code::PermissionDenied),
        ("revoked", "balance", Code::Unauthenticated),
    ] {
        assert_eq!(secured.read_as(token, key).await, [code; 3], "{token}");
    }
    let anonymous = client(secured.stores[0].addr(), &secured.ca.anonymous());
    assert_eq!(read(&anonymous, "balance").await, Code::Unauthenticated);

    put(&clients[0], "shop", "last", "x").await;
    let over = clients[0].put("shop", "over", "x", with_id("over")).await;
    assert_eq!(over.unwrap_err().reason, Some(Reason::QuotaExceeded));

    let removed = secured.fixture.start(&[3], |config| secure(config, &secured.ca)).await;
    let error = removed.err().unwrap().to_string();
    assert!(error.contains("store 3 was removed"), "{error}");
    join_all(secured.stores.into_iter().map(Store::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_tokens_and_old_secrets_expire() {
    let secured = Secured::start(2 * TTL).await;
    for (token, code) in [
        ("app-rotated", Code::Ok),
        ("app", Code::Unauthenticated),
        ("reader", Code::Unauthenticated),
    ] {
        assert_eq!(secured.read_as(token, "public/price").await, [code; 3], "{token}");
    }
    join_all(secured.stores.into_iter().map(Store::shutdown)).await;
}

struct Secured {
    stores: Vec<Store>,
    ca: Authority,
    fixture: Fixture,
}

impl Secured {
    async fn start(downtime: Duration) -> Secured {
        let fixture = Fixture::unpack(NAME, downtime);
        let ca = Authority::create(fixture.dir.path().join("certs")).unwrap();
        let stores = fixture.start(&MEMBERS, |config| secure(config, &ca)).await.unwrap();
        eventually(TIMEOUT, "the stores are ready", async || {
            stores.iter().find_map(Store::missing).map_or(Ok(()), Err)
        })
        .await;
        Secured { stores, ca, fixture }
    }

    fn clients(&self, secret: &str) -> Vec<Client> {
        let credentials = self.ca.anonymous().with_token(secret);
        Vec::from_iter(self.stores.iter().map(|store| client(store.addr(), &credentials)))
    }

    /// Each store's response to a read with a token's secret.
    async fn read_as(&self, token: &str, key: &'static str) -> Vec<Code> {
        let clients = self.clients(&secret(token));
        join_all(clients.iter().map(|client| read(client, key))).await
    }
}

fn secure(config: &mut Config, ca: &Authority) {
    let (id, hosts) = (config.store.id, ["127.0.0.1".to_owned()]);
    let files =
        ca.issue(&format!("store-{id}"), &Identity::Store(id), &hosts, in_a_year()).unwrap();
    config.tls.ca = Some(files.ca);
    (config.tls.cert, config.tls.key) = files.identity.unzip();
}

fn client(addr: SocketAddr, credentials: &Credentials) -> Client {
    let options =
        ClientOptions::new([addr.to_string()]).with_discover(false).with_request_timeout(TIMEOUT);
    Client::with_credentials(options, credentials).unwrap()
}

fn secret(token: &str) -> String {
    format!("{ROOT_TOKEN}-{token}")
}

async fn read(client: &Client, key: &'static str) -> Code {
    let got = client.get("shop", key, ReadOptions::default()).await;
    got.map_or_else(|error| error.code, |_| Code::Ok)
}

/// Runs a transaction that succeeds and one that fails, both with fixed request ids.
async fn transactions(client: &Client) -> Result<Vec<TxnResponse>, ClientError> {
    let absent = || [Compare::exists("balance", false)];
    let first = [
        TxnOp::increment("balance", 7),
        TxnOp::append("public/price", "50"),
        TxnOp::delete_prefix("old/", 10),
        TxnOp::get_prefix("public/", 10),
    ];
    let second = TxnRequest::when(absent(), [])
        .or_else([TxnOp::get("balance"), TxnOp::increment("failures", 1)]);
    let mut responses = Vec::new();
    for (id, request) in [("first", TxnRequest::when(absent(), first)), ("second", second)] {
        let options = WriteOptions::default().with_request_id(Some(id.into()));
        responses.push(client.txn("shop", request, options).await?);
    }
    Ok(responses)
}

/// The state that the stores agree on. Names each field, because messages may gain fields.
async fn listing(clients: &[Client]) -> String {
    let (client, mut text) = (&clients[0], String::new());
    for response in transactions(client).await.unwrap() {
        text += &format!("txn succeeded={} version={}\n", response.succeeded, response.version);
        for it in response.results {
            let entries =
                Vec::from_iter(it.entries.iter().map(|kv| (&kv.key, &kv.value, kv.version)));
            text += &format!(
                "  existed={} deleted={} value={} length={} {entries:?}\n",
                it.existed, it.deleted, it.value, it.length
            );
        }
    }
    for it in client.list_tokens().await.unwrap() {
        text += &format!(
            "token {} {:?} created={} expires={} old_until={} certificate={}\n",
            it.name,
            it.grants,
            it.created_at_ms,
            it.expires_at_ms,
            it.old_secret_until_ms,
            it.client_certificate
        );
    }
    for it in client.list_members().await.unwrap() {
        text += &format!("member {} {:?} non_voting={}\n", it.store_id, it.state(), it.non_voting);
    }
    for it in client.list_namespaces().await.unwrap() {
        let quota = it.quota.unwrap_or_default();
        text += &format!(
            "namespace {} restoring={} max_keys={} max_bytes={} max_rate={}\n",
            it.name, it.restoring, quota.max_keys, quota.max_bytes, quota.max_rate
        );
    }
    text + &converged_listing(clients).await
}
