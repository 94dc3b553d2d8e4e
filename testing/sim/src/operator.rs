//! An operator, who sees all running stores and sends each command to the one with the newest tables.

use crate::client::CALL_TIMEOUT;
use crate::client_network::ClientNetwork;
use crate::process::Process;
use crate::resp::{Connection, ROOT_SECRET, words};
use crate::trace::Trace;
use crate::workload::library;
use crate::workload::requests::context;
use bytes::Bytes;
use rdb_proto::admin::RemoveMemberRequest;
use rdb_proto::convert::mode_to_wire;
use rdb_proto::kv::{DeleteRequest, PutRequest};
use rdb_proto::raft::Policies;
use rdb_proto::raft::change_placement::{Change, MergeShards};
use rdb_proto::raft::{ChangeAuth, RedisUser, SetUsers, TokenRow, change_auth};
use rdb_proto::raft::{Command, CreateNamespaceCommand, NamespaceRow, SetTarget, command};
use rdb_region::meta::MetaState;
use rdb_region::meta::auth::UNRESTRICTED_RULES;
use rdb_region::placement::allocator::{Observed, manual_move};
use rdb_region::sharding::idle::close_command;
use rdb_runtime::error::Error;
use rdb_server::peer::Peer;
use rdb_types::{Mode, RegionId, StoreId};
use std::cmp::Reverse;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::sleep;

/// The result of a command. One that fails may still take effect.
pub(crate) type Done = Result<(), String>;

#[derive(Clone)]
pub(crate) struct Operator {
    pub(crate) net: ClientNetwork,
    trace: Trace,
}

fn deadline() -> Instant {
    Instant::now() + CALL_TIMEOUT
}

/// Repeats `attempt` until it succeeds or `limit` has passed.
pub(crate) async fn eventually<T, F: Future<Output = Result<T, String>>>(
    limit: Duration,
    attempt: impl Fn() -> F,
) -> Result<T, String> {
    let give_up = Instant::now() + limit;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < give_up => {}
            result => return result,
        }
        sleep(Duration::from_millis(100)).await;
    }
}

impl Operator {
    /// Whether the run has begun to give namespaces fewer replicas than there are stores.
    pub(crate) fn is_scaled_out(&self) -> bool {
        self.tables().placement().default_replicas != 0
    }

    pub(crate) fn new(net: ClientNetwork, trace: Trace) -> Operator {
        Operator { net, trace }
    }

    pub(crate) fn process(&self, store: StoreId) -> Option<Process> {
        self.net.running().into_iter().find(|(id, _)| *id == store).map(|(_, it)| it)
    }

    /// Connects as the CLI does on a store's own host.
    pub(crate) fn cli(&self, store: StoreId) -> Result<rdb_client::Client, String> {
        let process = self.process(store).ok_or("the store is down")?;
        Ok(library::connect(vec![process.address], false, process.sockets))
    }

    fn newest(&self) -> Option<Process> {
        let running = self.net.running().into_iter().map(|(_, process)| process);
        // A store that is cut off may have the newest tables too.
        let term = |it: &Process| {
            it.core
                .manager()
                .peer(RegionId::META)
                .filter(|it| it.quorum().is_leader())
                .map(|it| it.position().term)
        };
        running.min_by_key(|it| Reverse((it.core.namespaces().applied_index(), term(it))))
    }

    pub(crate) fn tables(&self) -> Arc<MetaState> {
        self.newest().map(|it| it.core.namespaces().tables()).unwrap_or_default()
    }

    pub(crate) fn region_of(&self, namespace: &str) -> Option<RegionId> {
        let tables = self.tables();
        tables.regions_of(tables.namespace(namespace)?).first().copied()
    }

    /// The open replicas of a region.
    pub(crate) fn replicas(&self, region: RegionId) -> Vec<(StoreId, Arc<Peer>)> {
        let running = self.net.running().into_iter();
        running.filter_map(|(id, it)| Some((id, it.core.manager().peer(region)?))).collect()
    }

    /// The replica that leads the highest term.
    pub(crate) fn leader(&self, region: RegionId) -> Option<(StoreId, Arc<Peer>)> {
        let leaders = self.replicas(region).into_iter().filter(|(_, it)| it.quorum().is_leader());
        leaders.max_by_key(|(_, peer)| peer.position().term)
    }

    /// Runs a command among the tasks of a store, so that it ends if the store crashes.
    async fn send<F>(
        &self,
        process: Option<Process>,
        what: impl Debug,
        command: impl FnOnce(Process) -> F,
    ) -> Done
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let process = process.ok_or("the store is down")?;
        let tasks = process.tasks.clone();
        let done = match tasks.spawn(command(process)).await {
            Ok(result) => result.map_err(|error| error.message),
            Err(_) => Err("the store died".to_owned()),
        };
        self.trace.record(format_args!("operator: {what:?}: {done:?}"));
        done
    }

    pub(crate) async fn change(&self, change: Change) -> Done {
        self.send(self.newest(), change.clone(), |it| async move {
            it.core.namespaces().change_placement(change, deadline()).await
        })
        .await
    }

    pub(crate) async fn create(
        &self,
        name: &str,
        mode: Mode,
        replicas: Option<u32>,
        policies: Option<Policies>,
    ) -> Done {
        self.create_with_slots((name, 0), mode, replicas, policies).await
    }

    pub(crate) async fn create_with_slots(
        &self,
        (name, slot_shards): (&str, u32),
        mode: Mode,
        replicas: Option<u32>,
        policies: Option<Policies>,
    ) -> Done {
        let create = CreateNamespaceCommand {
            slot_shards,
            name: name.to_owned(),
            mode: mode_to_wire(mode),
            replicas,
            policies,
            ..CreateNamespaceCommand::default()
        };
        self.send(self.newest(), ("create", name), |it| async move {
            it.core.namespaces().create(create, deadline()).await.map(drop)
        })
        .await
    }

    pub(crate) async fn delete(&self, name: &str) -> Done {
        let owned = name.to_owned();
        self.send(self.newest(), ("delete", name), |it| async move {
            it.core.namespaces().delete(&owned, deadline()).await
        })
        .await
    }

    /// Writes a key that no history records, with a time to live.
    pub(crate) async fn put(&self, namespace: &str, number: u64) -> Done {
        let put = PutRequest {
            namespace: namespace.to_owned(),
            key: format!("filler{}", number % 4).into(),
            ttl_ms: 600_000,
            ..PutRequest::default()
        };
        self.send(self.newest(), ("put", namespace), |it| async move {
            it.api.keys.put(&context(), put).await.map(drop).map_err(|failed| failed.error)
        })
        .await
    }

    /// Deletes a key that nobody writes, which lengthens its region's log.
    pub(crate) async fn delete_key(&self, namespace: &str, key: Bytes) -> Done {
        let delete =
            DeleteRequest { namespace: namespace.to_owned(), key, ..DeleteRequest::default() };
        self.send(self.newest(), ("delete a key", namespace), |it| async move {
            it.api.keys.delete(&context(), delete).await.map(drop).map_err(|failed| failed.error)
        })
        .await
    }

    pub(crate) async fn cancel_switch(&self, name: &str) -> Done {
        self.set_target(SetTarget { name: name.to_owned(), cancel: true, ..SetTarget::default() })
            .await
    }

    /// Switches a namespace to the other mode.
    pub(crate) async fn switch(&self, name: &str, missing: Option<StoreId>) -> Done {
        let tables = self.tables();
        let is_strong =
            tables.namespace(name).ok_or("not found")?.mode == mode_to_wire(Mode::Strong);
        self.switch_to(
            name,
            if is_strong { Mode::Eventual } else { Mode::Strong },
            missing.filter(|_| !is_strong),
        )
        .await
    }

    pub(crate) async fn switch_to(&self, name: &str, mode: Mode, missing: Option<StoreId>) -> Done {
        let set = SetTarget {
            name: name.to_owned(),
            mode: mode_to_wire(mode),
            accept_missing: missing.iter().map(|id| id.get().into()).collect(),
            cancel: false,
        };
        self.set_target(set).await
    }

    pub(crate) async fn set_quota(&self, quota: rdb_proto::raft::SetQuota) -> Done {
        self.send(self.newest(), quota.clone(), |it| async move {
            it.core.namespaces().set_quota(quota, deadline()).await
        })
        .await
    }

    pub(crate) async fn prefer_zones(&self, zones: Vec<String>) -> Done {
        self.send(self.newest(), ("prefer zones", zones.clone()), |it| async move {
            it.core.namespaces().prefer_zones(zones, deadline()).await
        })
        .await
    }

    pub(crate) async fn bound_unreplicated(&self, name: &'static str, bound: Duration) -> Done {
        self.send(self.newest(), ("max_unreplicated", name), move |it| async move {
            let max_unreplicated_ms = Some(bound.as_millis() as i64);
            let policies = Policies { max_unreplicated_ms, ..Default::default() };
            let only = ["max_unreplicated_ms".to_owned()];
            it.core.namespaces().update(name, policies, &only, deadline()).await.map(drop)
        })
        .await
    }

    pub(crate) async fn protect(&self, name: &'static str, protects: bool) -> Done {
        self.send(self.newest(), ("protect", name, protects), move |it| async move {
            let policies = Policies { protect: Some(protects), ..Default::default() };
            let only = ["protect".to_owned()];
            it.core.namespaces().update(name, policies, &only, deadline()).await.map(drop)
        })
        .await
    }

    pub(crate) async fn set_keyspace_events(
        &self,
        name: &'static str,
        classes: &'static str,
    ) -> Done {
        self.send(self.newest(), (name, classes), move |it| async move {
            it.core.namespaces().set_keyspace_events(name, classes, deadline()).await
        })
        .await
    }

    pub(crate) async fn use_leases(&self, name: &'static str) -> Done {
        self.send(self.newest(), ("lease reads", name), move |it| async move {
            let policies = Policies { reads: "lease".to_owned(), ..Default::default() };
            it.core.namespaces().update(name, policies, &["reads".to_owned()], deadline()).await?;
            Ok(())
        })
        .await
    }

    pub(crate) async fn load_library(&self, name: &'static str, code: &'static str) -> Done {
        self.send(self.newest(), ("load a library", name), |it| async move {
            let mut connection = Connection::open(&it.api, &format!("SELECT {name}")).await?;
            let replies = connection
                .exchange(&[[words("FUNCTION LOAD REPLACE"), vec![code.into()]].concat()])
                .await?;
            replies[0].error().map_or(Ok(()), |text| Err(Error::invalid("library", text)))
        })
        .await
    }

    /// Creates the root token and one more, and fails until every store has them. The command for it would need TLS.
    pub(crate) async fn enable_auth(&self, secret: &str, grants: &[String]) -> Done {
        let hash =
            |secret: &str| Bytes::copy_from_slice(&rdb_request::context::hash(secret.as_bytes()));
        if self
            .net
            .running()
            .iter()
            .all(|(_, it)| it.core.namespaces().tables().auth.named("app").is_some())
        {
            return Ok(());
        }
        let token = TokenRow {
            name: "app".to_owned(),
            grants: grants.to_vec(),
            hash: hash(secret),
            ..TokenRow::default()
        };
        let (store, peer) = self.leader(RegionId::META).ok_or("no leader")?;
        let auth = self.tables().auth.row.clone();
        let change = Some(match auth.enabled {
            // Some runs create it as a Redis user.
            true if store.get().is_multiple_of(2) => {
                let (rules, grants) = (UNRESTRICTED_RULES.to_owned(), grants.to_vec());
                let user = Some(RedisUser { rules, grants, ..RedisUser::default() });
                let (revision, rows) = (auth.revision, vec![TokenRow { user, ..token }]);
                change_auth::Change::SetUsers(SetUsers {
                    revision,
                    rows,
                    has_tls: true,
                    declared: None,
                })
            }
            true => change_auth::Change::Create(token),
            false => change_auth::Change::Enable(hash(ROOT_SECRET)),
        });
        let command = Command {
            kind: Some(command::Kind::ChangeAuth(ChangeAuth {
                revision: None,
                now_ms: crate::clock::EPOCH_MS,
                change,
            })),
        };
        self.send(self.process(store), "enable auth", |_| async move {
            peer.command(command, deadline()).await.map(drop)
        })
        .await?;
        Err("a store lacks a token".to_owned())
    }

    async fn set_target(&self, set: SetTarget) -> Done {
        self.send(self.newest(), set.clone(), |it| async move {
            it.core.namespaces().set_target(set, deadline()).await.map(drop)
        })
        .await
    }

    pub(crate) async fn remove(&self, store: StoreId, accept_missing: bool) -> Done {
        let request = RemoveMemberRequest {
            store_id: store.get().into(),
            accept_missing,
            ..Default::default()
        };
        self.request_removal(request).await
    }

    pub(crate) async fn request_removal(&self, request: RemoveMemberRequest) -> Done {
        self.send(self.newest(), request, |it| async move {
            it.api
                .members
                .remove_member(&context(), request)
                .await
                .map(drop)
                .map_err(|failed| failed.error)
        })
        .await
    }

    pub(crate) async fn move_replica(&self, region: RegionId, from: StoreId, to: StoreId) -> Done {
        let running = self.net.running().into_iter();
        let statuses = Vec::from_iter(running.map(|(id, it)| (id, it.core.manager().status())));
        let statuses = statuses.iter().map(|(id, status)| (*id, Ok::<_, Duration>(status)));
        let set = manual_move(&self.tables(), &Observed::of(statuses), region, (from, to));
        self.change(Change::SetVoters(set.map_err(|error| error.message)?)).await
    }

    /// Merges empty shards, as the meta region's leader would. Unless it `finishes`, their own leaders must replace them.
    pub(crate) async fn merge_shards(&self, rows: &[NamespaceRow], finishes: bool) -> Done {
        futures::future::join_all(rows.iter().map(|row| self.close_shard(row))).await;
        finishes.then_some(()).ok_or("interrupted")?;
        sleep(Duration::from_millis(400)).await;
        let closed = rows.iter().filter_map(|row| {
            self.leader(RegionId(row.region_id))?.1.report().namespaces.pop()?.closed
        });
        self.change(Change::MergeShards(MergeShards {
            closed: closed.collect(),
            avoid: Vec::new(),
        }))
        .await
    }

    async fn close_shard(&self, row: &NamespaceRow) -> Done {
        let region = RegionId(row.region_id);
        let reports = Vec::from_iter(self.replicas(region).iter().map(|(_, it)| it.report()));
        let close = close_command(&self.tables(), row, &reports).ok_or("it is in use")?;
        let (store, peer) = self.leader(region).ok_or("no leader")?;
        self.send(self.process(store), close.clone(), |_| async move {
            let command = Command { kind: Some(command::Kind::CloseShard(close)) };
            peer.command(command, deadline()).await.map(drop)
        })
        .await
    }

    pub(crate) async fn transfer_leader(&self, region: RegionId) -> Done {
        let (store, peer) = self.leader(region).ok_or("no leader")?;
        self.send(self.process(store), ("transfer leader", region), |_| async move {
            peer.transfer_leader(None).await.map(drop)
        })
        .await
    }
}
