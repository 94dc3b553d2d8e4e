//! Tests membership changes and recovery with real stores.

mod addresses;
mod auto_ids;
mod copies;
mod joining;
mod recovery;
mod removal;
mod rivals;
mod second_cluster;

use rdb_client::{Client, ClientError, ClientOptions};
use rdb_e2e::calls::{Plain, text};
use rdb_e2e::cluster::{Cluster, START};
use rdb_e2e::wait::eventually;
use rdb_proto::admin::{MemberInfo, RemoveMemberRequest};
use rdb_proto::raft::MemberState;
use rdb_testkit::security::Authority;
use rdb_testkit::wait::ensure;

/// Declares the eventual namespace `cart`.
const CART: [&str; 2] = ["--namespace-mode", "cart=eventual"];

fn client_of(cluster: &Cluster, stores: &[usize]) -> Client {
    let endpoints = stores.iter().map(|store| cluster.addr(*store).to_string());
    Client::new(ClientOptions::new(endpoints.collect::<Vec<_>>())).unwrap()
}

fn secure_client(cluster: &Cluster, ca: &Authority) -> Client {
    Client::with_credentials(ClientOptions::new(cluster.endpoints()), &ca.anonymous()).unwrap()
}

/// Adds a store through `seed` and waits until it is ready.
async fn join(cluster: &mut Cluster, seed: usize, args: &[&str]) -> usize {
    let store = cluster.join(seed, args).unwrap();
    cluster.wait_ready(store).await;
    store
}

/// Waits until a member satisfies `wanted`.
async fn member(client: &Client, store: usize, wanted: impl Fn(&MemberInfo) -> bool) -> MemberInfo {
    eventually(START, "a member reaches the expected state", async || {
        let members = client.list_members().await.map_err(|error| error.to_string())?;
        let found = members.iter().find(|it| it.store_id == store as u32 + 1 && wanted(it));
        found.cloned().ok_or_else(|| format!("{members:#?}"))
    })
    .await
}

/// Removes a store and waits until that is done.
async fn remove(client: &Client, store: usize, accept_missing: bool) -> Result<(), ClientError> {
    let request =
        RemoveMemberRequest { store_id: store as u32 + 1, accept_missing, ..Default::default() };
    client.remove_member(request).await?;
    member(client, store, |it| it.state() == MemberState::Removed).await;
    Ok(())
}

async fn cart(cluster: &Cluster, store: usize) -> Plain {
    Plain::on(cluster, store).await.namespace("cart")
}

/// Writes a key, retrying while the store is not ready for it.
async fn put(store: &Plain, key: &str, value: &str) {
    let put = async || store.put(key, value).await.map_err(|status| status.to_string());
    eventually(START, "a put is acknowledged", put).await;
}

/// Waits until a store returns `value` for a key.
async fn holds(store: &Plain, key: &str, value: Option<&str>) {
    eventually(START, &format!("{key} is {value:?}"), async || {
        let found = text(&store.get(key).await.map_err(|status| status.to_string())?);
        ensure(found.as_deref() == value, format!("{found:?}"))
    })
    .await;
}

/// Waits until a store exits with code 1, and returns its last line.
async fn rejection(cluster: &mut Cluster, store: usize) -> String {
    let exit = cluster.node_mut(store).wait_exit(START).await.unwrap();
    let last_line = cluster.node(store).log_tail(1);
    assert_eq!(exit.code(), Some(1), "{last_line}");
    last_line
}
