//! Starts a mode switch and streams its progress. The switch continues if the client disconnects.

use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use rdb_proto::raft;
use rdb_types::Reason;
use tonic::Streaming;

const SWITCHING: &str = "switching a mode";

/// A stream of progress reports for a mode switch.
#[derive(Debug)]
pub struct ModeChanges(Streaming<raft::ModeChange>);

impl ModeChanges {
    /// Returns the next report, or `None` at the end of the stream.
    ///
    /// # Errors
    /// The switch was aborted (`SWITCH_ABORTED`), or the stream was interrupted.
    pub async fn next(&mut self) -> Result<Option<raft::ModeChange>, ClientError> {
        self.0.message().await.map_err(|status| {
            let mut error = ClientError::of_stream(SWITCHING, &status);
            if matches!(error.reason, None | Some(Reason::ConnectionLost)) {
                error.message.push_str(
                    "; the switch was requested and continues: `flaredb ns modes` shows its progress",
                );
            }
            error
        })
    }
}

impl Client {
    /// Starts, cancels or plans a mode switch. With `request.wait`, the stream lasts until the
    /// switch ends. The request timeout covers only the initial call.
    ///
    /// # Errors
    /// The request was rejected, or no store was reachable. Retrying after an unknown outcome is
    /// safe, because the request joins a switch in progress.
    pub async fn update_mode(
        &self,
        request: raft::UpdateNamespaceModeRequest,
    ) -> Result<ModeChanges, ClientError> {
        let name = request.namespace.clone();
        let call = if request.dry_run {
            Call::read(SWITCHING, &name, None)
        } else {
            Call::anonymous(SWITCHING, &name)
        };
        self.raft(call, request, |mut client, request| async move {
            client.update_namespace_mode(request).await
        })
        .await
        .map(ModeChanges)
    }
}
