//! Namespace and cluster administration calls.
//!
//! These changes have no request id. After an unknown outcome, only idempotent ones are retried.
//! For the others, the caller must check the state first.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::Call;
use crate::client::{Client, with_deadline};
use crate::cluster_id::PinnedChannel;
use crate::error::{ClientError, ErrorKind};
use rdb_proto::admin::{self, admin_client::AdminClient};
use rdb_proto::policies::Bounds;
use rdb_proto::raft::{self, raft_service_client::RaftServiceClient};
use rdb_proto::{convert, kv};
use rdb_types::{Atomics, Durability, Mode, Policies, Reads, Reason};
use std::time::Duration;
use tonic::{Request, Response, Status};

/// Changes to some of a namespace's policies. Start from `PolicyChange::default()`, which changes
/// nothing. The fields are those of [`Policies`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PolicyChange {
    /// When an eventual write is acknowledged.
    pub durability: Option<Durability>,
    /// The replication lag objective; 0 for none.
    pub max_lag_ms: Option<u64>,
    /// The default time to live; 0 for no expiry.
    pub ttl_ms: Option<u64>,
    /// The size limit of the conflict log; 0 for the default.
    pub conflict_log_bytes: Option<u64>,
}

impl PolicyChange {
    /// Returns `policies` with these changes.
    pub fn apply_to(self, policies: Policies) -> Policies {
        Policies {
            durability: self.durability.unwrap_or(policies.durability),
            max_lag_ms: self.max_lag_ms.unwrap_or(policies.max_lag_ms),
            ttl_ms: self.ttl_ms.unwrap_or(policies.ttl_ms),
            conflict_log_bytes: self.conflict_log_bytes.unwrap_or(policies.conflict_log_bytes),
        }
    }

    fn names(self) -> Vec<String> {
        let given = [
            self.durability.map(|_| "durability"),
            self.max_lag_ms.map(|_| "max_lag_ms"),
            self.ttl_ms.map(|_| "ttl_ms"),
            self.conflict_log_bytes.map(|_| "conflict_log_bytes"),
        ];
        given.into_iter().flatten().map(str::to_owned).collect()
    }
}

/// Detects a store that ignored the atomics policy of a request.
fn require_atomics(
    operation: &'static str,
    namespace: raft::Namespace,
    atomics: Atomics,
) -> Result<raft::Namespace, ClientError> {
    if convert::atomics(namespace.policies.as_ref()) == atomics {
        return Ok(namespace);
    }
    let text = format!(
        "namespace {} exists, but the store is too old for the atomics policy; upgrade every store, then set it",
        namespace.name
    );
    Err(too_old(operation, text))
}

/// Like [`require_atomics`], for the reads policy.
fn require_reads(
    operation: &'static str,
    namespace: raft::Namespace,
    reads: Reads,
) -> Result<raft::Namespace, ClientError> {
    if convert::reads(namespace.policies.as_ref()) == reads {
        return Ok(namespace);
    }
    let text = format!(
        "namespace {} exists, but the store is too old for lease reads; upgrade every store, then set them",
        namespace.name
    );
    Err(too_old(operation, text))
}

const TOO_OLD_FOR_BOUNDS: &str =
    "the store is too old for max_staleness and max_unreplicated; upgrade every store";

const TOO_OLD_TO_PROTECT: &str = "the store is too old to protect a namespace; upgrade every store";

fn too_old(operation: &'static str, text: String) -> ClientError {
    ClientError {
        kind: ErrorKind::Refused,
        reason: Some(Reason::Unimplemented),
        code: tonic::Code::Unimplemented,
        ..ClientError::usage(operation, text)
    }
}

impl Client {
    /// Creates a namespace. Without a `mode`, it gets the cluster's default.
    pub async fn create_namespace(
        &self,
        name: &str,
        mode: Option<Mode>,
        policies: Option<Policies>,
    ) -> Result<raft::Namespace, ClientError> {
        self.create_with(name, mode, policies.as_ref().map(convert::policies_to_wire), None).await
    }

    /// Like [`Client::create_namespace`], with an atomics policy. [`Atomics::Local`] needs every store to be newer than
    /// 0.2.0.
    pub async fn create_namespace_with_atomics(
        &self,
        name: &str,
        mode: Option<Mode>,
        policies: Policies,
        atomics: Atomics,
    ) -> Result<raft::Namespace, ClientError> {
        let policies =
            raft::Policies { atomics: atomics.to_string(), ..convert::policies_to_wire(&policies) };
        let made = self.create_with(name, mode, Some(policies), None).await?;
        require_atomics("creating a namespace", made, atomics)
    }

    /// Like [`Client::create_namespace`], with a number of replicas. 0 means one on every store, and any other number needs
    /// [placement](Client::enable_placement).
    pub async fn create_namespace_with_replicas(
        &self,
        name: &str,
        mode: Option<Mode>,
        replicas: u32,
    ) -> Result<raft::Namespace, ClientError> {
        self.create_with(name, mode, None, Some(replicas)).await
    }

    /// Creates a namespace with any combination of settings.
    pub async fn create_namespace_from(
        &self,
        request: raft::CreateNamespaceRequest,
    ) -> Result<raft::Namespace, ClientError> {
        let (name, replicas, slot_shards) =
            (request.name.clone(), request.replicas, request.slot_shards);
        let atomics = convert::atomics(request.policies.as_ref());
        let reads = convert::reads(request.policies.as_ref());
        let bounds = Bounds::of(request.policies.as_ref());
        let protects = request.policies.as_ref().is_some_and(raft::Policies::protect);
        let operation = "creating a namespace";
        let made = self
            .raft(Call::declaration(operation, &name), request, |mut client, request| async move {
                client.create_namespace(request).await
            })
            .await?;
        if replicas.is_some_and(|replicas| replicas != made.replicas) {
            let text = format!(
                "namespace {name} exists, but the store is too old for a number of replicas; upgrade every store, enable placement, then set it"
            );
            return Err(too_old(operation, text));
        }
        if slot_shards != 0 && made.slot_shards != slot_shards {
            let text = format!(
                "namespace {name} exists, but the store is too old to shard it by slot; upgrade every store, delete it, then create it again"
            );
            return Err(too_old(operation, text));
        }
        if bounds != Bounds::default() && Bounds::of(made.policies.as_ref()) == Bounds::default() {
            return Err(too_old(
                operation,
                format!("namespace {name} exists, but {TOO_OLD_FOR_BOUNDS}"),
            ));
        }
        if protects && !made.policies.as_ref().is_some_and(raft::Policies::protect) {
            return Err(too_old(
                operation,
                format!("namespace {name} exists, but {TOO_OLD_TO_PROTECT}"),
            ));
        }
        let made = match reads {
            Reads::Lease => require_reads(operation, made, reads)?,
            Reads::Quorum => made,
        };
        match atomics {
            Atomics::Local => require_atomics(operation, made, atomics),
            Atomics::Reject => Ok(made),
        }
    }

    async fn create_with(
        &self,
        name: &str,
        mode: Option<Mode>,
        policies: Option<raft::Policies>,
        replicas: Option<u32>,
    ) -> Result<raft::Namespace, ClientError> {
        let request = raft::CreateNamespaceRequest {
            name: name.to_owned(),
            mode: mode.map_or(kv::Mode::Unspecified as i32, convert::mode_to_wire),
            policies,
            replicas,
            ..raft::CreateNamespaceRequest::default()
        };
        self.create_namespace_from(request).await
    }

    /// Replaces all of a namespace's policies except `atomics`, `reads`, `protect` and the bounds. To change only some, use [`Client::change_policies`].
    pub async fn update_namespace(
        &self,
        name: &str,
        policies: Policies,
    ) -> Result<raft::Namespace, ClientError> {
        self.update_policies(name, convert::policies_to_wire(&policies), Vec::new()).await
    }

    /// Changes the policies that are set in `change`. The others keep their values, even if a
    /// concurrent call changes them.
    pub async fn change_policies(
        &self,
        name: &str,
        change: PolicyChange,
    ) -> Result<raft::Namespace, ClientError> {
        // A 0.1.0 store ignores `only`, so the request also carries the other current values.
        let current = self.describe_namespace(name).await?;
        let only = change.names();
        if only.is_empty() {
            return Ok(current);
        }
        let policies = convert::policies(current.policies.as_ref()).map_err(|(field, why)| {
            let text = format!("cannot read the policies of a newer store: {field}: {why}");
            ClientError::usage("updating a namespace", text)
        })?;
        let changed = convert::policies_to_wire(&change.apply_to(policies));
        self.update_policies(name, changed, only).await
    }

    /// Sets a namespace's atomics policy, and keeps the others. [`Atomics::Local`] needs every store to be newer than
    /// 0.2.0.
    pub async fn set_atomics(
        &self,
        name: &str,
        atomics: Atomics,
    ) -> Result<raft::Namespace, ClientError> {
        let current = self.describe_namespace(name).await?;
        if convert::atomics(current.policies.as_ref()) == atomics {
            return Ok(current);
        }
        let policies =
            raft::Policies { atomics: atomics.to_string(), ..current.policies.unwrap_or_default() };
        let updated = self.update_policies(name, policies, vec!["atomics".to_owned()]).await?;
        require_atomics("updating a namespace", updated, atomics)
    }

    /// Sets how a namespace's linearizable reads are confirmed, and keeps the other policies. [`Reads::Lease`] needs every
    /// store to be newer than 0.4.0.
    pub async fn set_reads(
        &self,
        name: &str,
        reads: Reads,
    ) -> Result<raft::Namespace, ClientError> {
        let current = self.describe_namespace(name).await?;
        if convert::reads(current.policies.as_ref()) == reads {
            return Ok(current);
        }
        let policies =
            raft::Policies { reads: reads.to_string(), ..current.policies.unwrap_or_default() };
        match self.update_policies(name, policies, vec!["reads".to_owned()]).await {
            // The only field that an older store can reject.
            Err(error) if error.reason == Some(Reason::InvalidArgument) => {
                let text = "the store is too old for lease reads; upgrade every store";
                Err(too_old("updating a namespace", text.to_owned()))
            }
            updated => require_reads("updating a namespace", updated?, reads),
        }
    }

    /// Sets how far a Redis read of a strong namespace may be behind after `READONLY`. Zero turns the policy off. Any other
    /// value needs every store to be newer than 0.4.0.
    pub async fn set_max_staleness(
        &self,
        name: &str,
        bound: Duration,
    ) -> Result<raft::Namespace, ClientError> {
        self.set_bound(name, "max_staleness_ms", |it| &mut it.max_staleness_ms, bound).await
    }

    /// Makes a replica of an eventual namespace reject writes while it holds one that is older than `bound`, and that no other
    /// zone has synced. Zero turns the policy off. Any other value needs every store to be newer than 0.4.0.
    pub async fn set_max_unreplicated(
        &self,
        name: &str,
        bound: Duration,
    ) -> Result<raft::Namespace, ClientError> {
        self.set_bound(name, "max_unreplicated_ms", |it| &mut it.max_unreplicated_ms, bound).await
    }

    /// Sets whether a namespace refuses a flush, a delete of the whole key range, and its deletion. Protection needs every
    /// store to be newer than 0.4.0.
    ///
    /// Protecting an eventual namespace fails while a store does not respond, although the other stores apply the policy.
    pub async fn set_protected(
        &self,
        name: &str,
        protect: bool,
    ) -> Result<raft::Namespace, ClientError> {
        let current = self.describe_namespace(name).await?;
        let mut policies = current.policies.clone().unwrap_or_default();
        if !policies.protect() && !protect {
            return Ok(current);
        }
        policies.protect = Some(protect);
        self.update_new_policy(name, policies, "protect", TOO_OLD_TO_PROTECT).await
    }

    async fn set_bound(
        &self,
        name: &str,
        policy: &str,
        field: fn(&mut raft::Policies) -> &mut Option<i64>,
        bound: Duration,
    ) -> Result<raft::Namespace, ClientError> {
        let current = self.describe_namespace(name).await?;
        let mut policies = current.policies.clone().unwrap_or_default();
        // Rounds up, so that a tiny bound is rejected instead of turning the policy off.
        let ms = i64::try_from(bound.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX);
        if field(&mut policies).replace(ms).unwrap_or(0) == ms {
            return Ok(current);
        }
        self.update_new_policy(name, policies, policy, TOO_OLD_FOR_BOUNDS).await
    }

    /// Updates a policy that an older store does not know.
    async fn update_new_policy(
        &self,
        name: &str,
        policies: raft::Policies,
        policy: &str,
        if_unknown: &str,
    ) -> Result<raft::Namespace, ClientError> {
        match self.update_policies(name, policies, vec![policy.to_owned()]).await {
            Err(error) if error.metadata.get("field").is_some_and(|it| it == "only") => {
                Err(too_old("updating a namespace", if_unknown.to_owned()))
            }
            updated => updated,
        }
    }

    async fn update_policies(
        &self,
        name: &str,
        policies: raft::Policies,
        only: Vec<String>,
    ) -> Result<raft::Namespace, ClientError> {
        let (name, policies) = (name.to_owned(), Some(policies));
        self.send_update(raft::UpdateNamespaceRequest {
            name,
            policies,
            only,
            ..Default::default()
        })
        .await
    }

    /// Selects a namespace's keyspace notifications, as Redis's `notify-keyspace-events` does. Every store must be newer
    /// than 0.3.0.
    pub async fn set_keyspace_events(
        &self,
        name: &str,
        classes: &str,
    ) -> Result<raft::Namespace, ClientError> {
        // A store that ignores `only` must not reset the policies.
        let current = self.describe_namespace(name).await?;
        if current.keyspace_events == classes {
            return Ok(current);
        }
        let (only, keyspace_events) = (vec!["keyspace_events".to_owned()], classes.to_owned());
        self.send_update(raft::UpdateNamespaceRequest {
            name: current.name,
            policies: current.policies,
            only,
            keyspace_events,
            libraries: Vec::new(),
        })
        .await
    }

    /// Replaces a namespace's Redis functions with those of a backup. Every store must be newer than 0.3.0.
    pub async fn restore_libraries(
        &self,
        name: &str,
        libraries: Vec<raft::Library>,
    ) -> Result<raft::Namespace, ClientError> {
        let raft::Namespace { name, policies, .. } = self.describe_namespace(name).await?;
        let only = vec!["libraries".to_owned()];
        self.send_update(raft::UpdateNamespaceRequest {
            name,
            policies,
            only,
            libraries,
            ..Default::default()
        })
        .await
    }

    async fn send_update(
        &self,
        request: raft::UpdateNamespaceRequest,
    ) -> Result<raft::Namespace, ClientError> {
        let name = &request.name.clone();
        let call = Call::declaration("updating a namespace", name);
        self.raft(call, request, |mut client, request| async move {
            client.update_namespace(request).await
        })
        .await
    }

    /// Changes the limits that are present in `request`. 0 removes a limit.
    pub async fn set_quota(&self, request: raft::SetQuota) -> Result<raft::Namespace, ClientError> {
        let name = request.namespace.clone();
        let call = Call::declaration("setting a quota", &name);
        self.admin(
            call,
            request,
            |mut client, request| async move { client.set_quota(request).await },
        )
        .await
    }

    /// Deletes a namespace and all of its data.
    pub async fn delete_namespace(&self, name: &str) -> Result<(), ClientError> {
        // The delete is not retried, so first find a store that responds, even if with an error.
        if let Err(error) = self.describe_namespace(name).await
            && error.kind != ErrorKind::Refused
        {
            return Err(error);
        }
        let request = raft::DeleteNamespaceRequest { name: name.to_owned() };
        let call = Call::anonymous("deleting a namespace", name);
        self.raft(call, request, |mut client, request| async move {
            client.delete_namespace(request).await
        })
        .await
        .map(drop)
    }

    /// Returns a namespace's mode, policies and size.
    pub async fn describe_namespace(&self, name: &str) -> Result<raft::Namespace, ClientError> {
        let request = raft::DescribeNamespaceRequest { name: name.to_owned() };
        let call = Call::read("describing a namespace", name, None);
        self.raft(call, request, |mut client, request| async move {
            client.describe_namespace(request).await
        })
        .await
    }

    /// Lists all namespaces.
    pub async fn list_namespaces(&self) -> Result<Vec<raft::Namespace>, ClientError> {
        let call = Call::read("listing namespaces", "", None);
        let request = raft::ListNamespacesRequest {};
        let response = self
            .raft(call, request, |mut client, request| async move {
                client.list_namespaces(request).await
            })
            .await?;
        Ok(response.namespaces)
    }

    /// Returns a namespace's mode on every store.
    pub async fn get_mode(&self, name: &str) -> Result<raft::NamespaceMode, ClientError> {
        let request = raft::GetModeRequest { namespace: name.to_owned() };
        let call = Call::read("reading a mode", name, None);
        self.raft(
            call,
            request,
            |mut client, request| async move { client.get_mode(request).await },
        )
        .await
    }

    /// Lists the modes of all namespaces.
    pub async fn list_modes(&self) -> Result<Vec<raft::NamespaceMode>, ClientError> {
        let call = Call::read("listing modes", "", None);
        let request = raft::ListNamespaceModesRequest {};
        let response = self
            .raft(call, request, |mut client, request| async move {
                client.list_namespace_modes(request).await
            })
            .await?;
        Ok(response.namespaces)
    }

    /// Returns the replication progress of each replica of a namespace.
    pub async fn replication_status(
        &self,
        name: &str,
    ) -> Result<Vec<raft::RegionStatus>, ClientError> {
        let request = raft::ReplicationStatusRequest { namespace: name.to_owned() };
        let call = Call::read("reading the replication status", name, None);
        let response = self
            .raft(call, request, |mut client, request| async move {
                client.replication_status(request).await
            })
            .await?;
        Ok(response.regions)
    }

    /// Returns one store's view of the stores, regions and namespaces.
    pub async fn cluster_status(&self) -> Result<admin::ClusterStatusResponse, ClientError> {
        let call = Call::read("reading the cluster's status", "", None);
        let request = admin::ClusterStatusRequest::default();
        self.admin(call, request, |mut client, request| async move {
            client.cluster_status(request).await
        })
        .await
    }

    /// Transfers leadership of a region to `to_store`. Returns the regions that were transferred.
    pub async fn transfer_leader(
        &self,
        region_id: u64,
        to_store: u32,
    ) -> Result<Vec<u64>, ClientError> {
        let request = admin::TransferLeaderRequest { region_id, to_store };
        let call = Call::anonymous("transferring a lead", "");
        let response = self
            .admin(call, request, |mut client, request| async move {
                client.transfer_leader(request).await
            })
            .await?;
        Ok(response.regions)
    }

    /// Reloads the configuration of one store. Use a single endpoint to choose the store.
    pub async fn reload(&self) -> Result<admin::ReloadResponse, ClientError> {
        // Idempotent, so it is retried like a read.
        let call = Call::read("reloading a configuration", "", None);
        self.admin(call, admin::ReloadRequest {}, |mut client, request| async move {
            client.reload(request).await
        })
        .await
    }

    /// Sets the log level of one store, or only reads it if `level` is empty. Use a single endpoint
    /// to choose the store.
    pub async fn set_log_level(
        &self,
        level: &str,
    ) -> Result<admin::SetLogLevelResponse, ClientError> {
        // Idempotent, so it is retried like a read.
        let call = Call::read("changing a log level", "", None);
        let request = admin::SetLogLevelRequest { level: level.to_owned() };
        self.admin(call, request, |mut client, request| async move {
            client.set_log_level(request).await
        })
        .await
    }

    /// Like [`Client::set_log_level`], for any store: the first endpoint relays the call. Returns `None`, with nothing
    /// changed, if that endpoint's release cannot.
    pub async fn set_log_level_of(
        &self,
        store_id: u32,
        level: &str,
    ) -> Result<Option<admin::SetLogLevelResponse>, ClientError> {
        let relay = if self.is_pinned() { self.clone() } else { self.on_endpoint(0) };
        let send = |level: &str| {
            let call = Call::read("changing a log level", "", None);
            let level = level.to_owned();
            relay.admin(
                call,
                admin::SetLogLevelRequest { level },
                move |mut client, mut request| async move {
                    request.metadata_mut().insert(rdb_proto::STORE_ID_HEADER, store_id.into());
                    client.set_log_level(request).await
                },
            )
        };
        // An older store would change its own level.
        match send("").await? {
            current if current.store_id != store_id => Ok(None),
            current if level.is_empty() => Ok(Some(current)),
            _ => send(level).await.map(Some),
        }
    }

    /// Advances every store's timestamps to `to_unix_ms` (milliseconds since the Unix epoch). Use
    /// it when the clocks of a majority are behind. Timestamps never go back, so this cannot be
    /// undone and an earlier time has no effect.
    pub async fn advance_clock(&self, to_unix_ms: u64) -> Result<(), ClientError> {
        // Idempotent, so it is retried like a read.
        let call = Call::read("advancing the clocks", "", None);
        let request = admin::AdvanceClockRequest { to_unix_ms };
        self.admin(call, request, |mut client, request| async move {
            client.advance_clock(request).await
        })
        .await?;
        Ok(())
    }

    pub(crate) async fn raft<Q, R, F, Fut>(
        &self,
        call: Call<'_>,
        request: Q,
        send: F,
    ) -> Result<R, ClientError>
    where
        Q: Clone + Send + Sync,
        R: Send,
        F: Fn(RaftServiceClient<PinnedChannel>, Request<Q>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<R>, Status>> + Send,
    {
        let connect =
            |channel| RaftServiceClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
        self.call_service(call, connect, request, send).await
    }

    pub(crate) async fn admin<Q, R, F, Fut>(
        &self,
        call: Call<'_>,
        request: Q,
        send: F,
    ) -> Result<R, ClientError>
    where
        Q: Clone + Send + Sync,
        R: Send,
        F: Fn(AdminClient<PinnedChannel>, Request<Q>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<R>, Status>> + Send,
    {
        let connect =
            |channel| AdminClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
        self.call_service(call, connect, request, send).await
    }

    /// Sends `request` with the generated client that `connect` builds, retrying as `call` allows.
    pub(crate) async fn call_service<C, Q, R, F, Fut>(
        &self,
        call: Call<'_>,
        connect: fn(PinnedChannel) -> C,
        request: Q,
        send: F,
    ) -> Result<R, ClientError>
    where
        Q: Clone + Send + Sync,
        R: Send,
        F: Fn(C, Request<Q>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<R>, Status>> + Send,
    {
        self.run(call, |node, deadline, _| {
            let (request, send) = (request.clone(), &send);
            async move {
                node.unary(deadline, async |channel| {
                    let response = send(connect(channel), with_deadline(request, deadline));
                    response.await
                })
                .await
            }
        })
        .await
    }
}
