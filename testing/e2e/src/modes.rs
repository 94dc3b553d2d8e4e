//! Declares the namespace `logs` and switches its mode.

use crate::calls::{LONG_TIMEOUT, channel};
use crate::cluster::Cluster;
use crate::http;
use crate::wait::eventually;
use rdb_proto::raft::raft_service_client::RaftServiceClient;
use rdb_proto::raft::{
    CreateNamespaceRequest, GetModeRequest, ModeChange, NamespaceMode, State,
    UpdateNamespaceModeRequest,
};
use rdb_testkit::wait::ensure;
use std::fs;
use std::path::PathBuf;
use tonic::Status;
use tonic::transport::Channel;

pub const NAME: &str = "logs";
pub const STRONG: i32 = 1;
pub const EVENTUAL: i32 = 2;

/// Three stores, each with its own configuration file that declares `logs` in this mode.
pub async fn declared(mode: &str, args: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(3, args);
    for store in 0..3 {
        declare(&cluster, store, mode);
        let file = file(&cluster, store).display().to_string();
        cluster.node_mut(store).set_flag("--config", &file);
        cluster.launch(store);
    }
    cluster.wait_all_ready().await;
    for store in 0..3 {
        eventually(LONG_TIMEOUT, "every store knows the namespace", async || {
            let mode = mode_at(&cluster, store).await?;
            let known = mode.stores.iter().filter(|store| store.applied != 0);
            ensure(known.count() == 3, format!("{mode:?}"))
        })
        .await;
    }
    cluster
}

/// Three stores on a mesh, with `logs` created as eventual and declared by none.
pub async fn created_meshed(args: &[&str]) -> Cluster {
    let cluster = Cluster::start_meshed(3, args).await;
    let create = CreateNamespaceRequest {
        name: NAME.to_owned(),
        mode: EVENTUAL,
        ..CreateNamespaceRequest::default()
    };
    let created = modes(&cluster, 0).await.create_namespace(create).await;
    created.unwrap();
    settles(&cluster, 0, "all stores know the namespace", |mode| {
        mode.stores.iter().all(|store| store.applied == EVENTUAL)
    })
    .await;
    cluster
}

pub fn file(cluster: &Cluster, store: usize) -> PathBuf {
    cluster.dir().join(format!("store-{}.toml", store + 1))
}

pub fn declare(cluster: &Cluster, store: usize, mode: &str) {
    let declared = format!("[namespaces.{NAME}]\nmode = \"{mode}\"\n");
    fs::write(file(cluster, store), declared).unwrap();
}

pub async fn modes(cluster: &Cluster, store: usize) -> RaftServiceClient<Channel> {
    RaftServiceClient::new(channel(cluster.addr(store)).await)
}

pub async fn mode_at(cluster: &Cluster, store: usize) -> Result<NamespaceMode, String> {
    let namespace = NAME.to_owned();
    let asked = modes(cluster, store).await.get_mode(GetModeRequest { namespace }).await;
    asked.map(tonic::Response::into_inner).map_err(|status| status.to_string())
}

/// Waits until the namespace's mode, as a store reports it, satisfies `is_so`.
pub async fn settles(
    cluster: &Cluster,
    store: usize,
    what: &str,
    is_so: impl Fn(&NamespaceMode) -> bool,
) -> NamespaceMode {
    eventually(LONG_TIMEOUT, what, async || {
        let mode = mode_at(cluster, store).await?;
        if is_so(&mode) { Ok(mode) } else { Err(format!("{mode:#?}")) }
    })
    .await
}

pub fn is_stable(mode: &NamespaceMode, in_force: i32) -> bool {
    mode.state == State::Stable as i32 && mode.mode == in_force && mode.target == in_force
}

pub fn request(mode: i32) -> UpdateNamespaceModeRequest {
    UpdateNamespaceModeRequest {
        namespace: NAME.to_owned(),
        mode,
        wait: true,
        ..Default::default()
    }
}

/// Requests a mode change. Returns the progress messages and the final status.
pub async fn update(
    cluster: &Cluster,
    store: usize,
    request: UpdateNamespaceModeRequest,
) -> (Vec<ModeChange>, Result<(), Status>) {
    let mut changes = Vec::new();
    let mut client = modes(cluster, store).await;
    let mut stream = match client.update_namespace_mode(request).await {
        Ok(answer) => answer.into_inner(),
        Err(status) => return (changes, Err(status)),
    };
    loop {
        match stream.message().await {
            Ok(Some(change)) => changes.push(change),
            Ok(None) => return (changes, Ok(())),
            Err(status) => return (changes, Err(status)),
        }
    }
}

/// Switches the mode, waits for completion and returns the last progress message.
pub async fn switch(cluster: &Cluster, store: usize, mode: i32) -> ModeChange {
    let (changes, ended) = update(cluster, store, request(mode)).await;
    ended.unwrap_or_else(|status| panic!("{status:?} after {changes:#?}"));
    let last = changes.last().expect("there is a last word").clone();
    assert_eq!(last.step, "done", "{changes:#?}");
    assert_eq!(last.regions_done, last.regions_total);
    last
}

pub async fn metric(cluster: &Cluster, store: usize, line: &str) -> Result<(), String> {
    let page = http::get(cluster.http_addr(store), "/metrics").await?.body;
    if page.lines().any(|found| found == line) {
        Ok(())
    } else {
        let of_modes = page.lines().filter(|line| line.contains("mode"));
        Err(format!("no {line} in {:#?}", of_modes.collect::<Vec<_>>()))
    }
}

/// Sends an update that selects no policy. It keeps those that it does not name, such as `protect`.
pub async fn replace_policies(cluster: &Cluster, name: &str) -> rdb_proto::raft::Namespace {
    let policies = Some(rdb_proto::raft::Policies { ttl_ms: 3_600_000, ..Default::default() });
    let request = rdb_proto::raft::UpdateNamespaceRequest {
        name: name.to_owned(),
        policies,
        ..Default::default()
    };
    modes(cluster, 0).await.update_namespace(request).await.unwrap().into_inner()
}
