//! Namespace and cluster administration calls.
//!
//! These changes have no request id. After an unknown outcome, only idempotent ones are retried.
//! For the others, the caller must check the state first.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::Call;
use crate::client::{Client, with_deadline};
use crate::cluster_id::PinnedChannel;
use crate::error::{ClientError, Stage};
use crate::policies::{NamespaceOptions, PolicyChange};
use rdb_proto::admin::{self, admin_client::AdminClient};
use rdb_proto::raft::{self, raft_service_client::RaftServiceClient};
use tonic::{Request, Response, Status};

impl Client {
    /// Creates a namespace, and then sets its `keyspace_events` if the options have any.
    pub async fn create_namespace(
        &self,
        name: &str,
        options: NamespaceOptions,
    ) -> Result<raft::Namespace, ClientError> {
        let call = Call::declaration("creating a namespace", name);
        let made = self.raft(call, options.to_wire(name), |mut client, request| async move {
            client.create_namespace(request).await
        });
        let made = made.await?;
        match options.policies.and_then(|it| it.keyspace_events) {
            Some(classes) => self.set_keyspace_events(name, classes).await,
            None => Ok(made),
        }
    }

    /// Changes the policies that are set in `change`. The others keep their values, even if a concurrent call changes
    /// them. `keyspace_events` changes first, and then the rest at once.
    pub async fn change_policies(
        &self,
        name: &str,
        change: PolicyChange,
    ) -> Result<raft::Namespace, ClientError> {
        let (policies, only) = (Some(change.to_wire()), change.names());
        if let Some(classes) = change.keyspace_events {
            self.set_keyspace_events(name, classes).await?;
        }
        // A request that names no policy would replace them all.
        if only.is_empty() {
            return self.describe_namespace(name).await;
        }
        let name = name.to_owned();
        self.send_update(raft::UpdateNamespaceRequest {
            name,
            policies,
            only,
            ..Default::default()
        })
        .await
    }

    async fn set_keyspace_events(
        &self,
        name: &str,
        keyspace_events: String,
    ) -> Result<raft::Namespace, ClientError> {
        let (name, only) = (name.to_owned(), vec!["keyspace_events".to_owned()]);
        self.send_update(raft::UpdateNamespaceRequest {
            name,
            only,
            keyspace_events,
            ..Default::default()
        })
        .await
    }

    /// Replaces a namespace's Redis functions with those of a backup.
    pub async fn restore_libraries(
        &self,
        name: &str,
        libraries: Vec<raft::Library>,
    ) -> Result<raft::Namespace, ClientError> {
        let (name, only) = (name.to_owned(), vec!["libraries".to_owned()]);
        self.send_update(raft::UpdateNamespaceRequest {
            name,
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
            && error.stage != Stage::Refused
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

    /// Sets the log level of a store, or only reads it if `level` is empty. The endpoint relays the call to the store
    /// with this id. Without an id, it answers for itself.
    pub async fn set_log_level(
        &self,
        store_id: Option<u32>,
        level: &str,
    ) -> Result<admin::SetLogLevelResponse, ClientError> {
        // Idempotent, so it is retried like a read.
        let call = Call::read("changing a log level", "", None);
        let request = admin::SetLogLevelRequest { level: level.to_owned() };
        self.admin(call, request, |mut client, mut request| async move {
            if let Some(id) = store_id {
                request.metadata_mut().insert(rdb_proto::STORE_ID_HEADER, id.into());
            }
            client.set_log_level(request).await
        })
        .await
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
