//! The calls behind `flaredb backup`. `backup.proto` describes the messages and their order.

use crate::batch::MAX_ANSWER_BYTES;
use crate::call::Call;
use crate::client::Client;
use crate::cluster_id::PinnedChannel;
use crate::error::ClientError;
use rdb_proto::archive::{self, archive_client::ArchiveClient};
use rdb_proto::backup::{self, backup_client::BackupClient};
use tonic::{Request, Response, Status, Streaming};

const CREATING: &str = "creating a backup";
const ARCHIVING: &str = "taking a point of an archive";

/// The blocks of a backup. It is complete only if the last one is a trailer.
#[derive(Debug)]
pub struct BackupBlocks(Streaming<backup::Block>);

impl BackupBlocks {
    /// Returns the next block, or `None` at the end.
    ///
    /// # Errors
    /// The stream was interrupted. Start a new backup.
    pub async fn next(&mut self) -> Result<Option<backup::Block>, ClientError> {
        let next = self.0.message().await;
        next.map_err(|status| ClientError::of_stream(CREATING, &status))
    }
}

/// The parts of an archive's point. `archive.proto` describes their order.
#[derive(Debug)]
pub struct PointParts(Streaming<archive::Part>);

impl PointParts {
    /// Returns the next part, or `None` at the end.
    ///
    /// # Errors
    /// The stream was interrupted. Ask for the point again.
    pub async fn next(&mut self) -> Result<Option<archive::Part>, ClientError> {
        self.0.message().await.map_err(|status| ClientError::of_stream(ARCHIVING, &status))
    }
}

impl Client {
    /// Starts the next point of a continuous backup. The request timeout covers only the start.
    pub async fn take_point(
        &self,
        request: archive::PointRequest,
    ) -> Result<PointParts, ClientError> {
        let connect =
            |channel| ArchiveClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
        let send = |mut client: ArchiveClient<PinnedChannel>, request| async move {
            client.take_point(request).await
        };
        let call = Call::read(ARCHIVING, "", None);
        self.call_service(call, connect, request, send).await.map(PointParts)
    }

    /// Starts a backup. The default request is for all namespaces. The request timeout covers only the start.
    pub async fn start_backup(
        &self,
        request: backup::CreateRequest,
    ) -> Result<BackupBlocks, ClientError> {
        self.backup(Call::read(CREATING, "", None), request, |mut client, request| async move {
            client.create(request).await
        })
        .await
        .map(BackupBlocks)
    }

    /// Records in the cluster that a backup of all namespaces is safely stored.
    pub async fn confirm_backup(&self, header: &backup::Header) -> Result<(), ClientError> {
        let request = backup::ConfirmRequest { created_at_ms: header.created_at_ms };
        let call = Call::declaration("recording a backup", "");
        self.backup(
            call,
            request,
            |mut client, request| async move { client.confirm(request).await },
        )
        .await
        .map(drop)
    }

    /// Reports the state of these namespaces, and the cluster's size limits.
    pub async fn inspect_restore(
        &self,
        namespaces: Vec<String>,
    ) -> Result<backup::InspectResponse, ClientError> {
        let call = Call::read("inspecting the cluster", "", None);
        let request = backup::InspectRequest { namespaces };
        self.backup(
            call,
            request,
            |mut client, request| async move { client.inspect(request).await },
        )
        .await
    }

    /// Runs one step of a restore or an import.
    pub async fn load_step(
        &self,
        request: backup::LoadRequest,
    ) -> Result<backup::LoadResponse, ClientError> {
        let namespace = request.namespace.clone();
        let call = Call::declaration("loading a namespace", &namespace);
        self.backup(call, request, |mut client, request| async move { client.load(request).await })
            .await
    }

    async fn backup<Q, R, F, Fut>(
        &self,
        call: Call<'_>,
        request: Q,
        send: F,
    ) -> Result<R, ClientError>
    where
        Q: Clone + Send + Sync,
        R: Send,
        F: Fn(BackupClient<PinnedChannel>, Request<Q>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<R>, Status>> + Send,
    {
        let connect =
            |channel| BackupClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
        self.call_service(call, connect, request, send).await
    }
}
