//! The call behind `flaredb debug bundle`.

use crate::call::Call;
use crate::client::Client;
use crate::cluster_id::PinnedChannel;
use crate::error::ClientError;
use rdb_proto::diagnostics::diagnostics_client::DiagnosticsClient;
use rdb_proto::diagnostics::{StoreReport, StoreReportRequest};

impl Client {
    /// A store's recent history, configuration and metrics. If that store does not answer, the report has an `error`.
    pub async fn store_report(&self, store_id: u32) -> Result<StoreReport, ClientError> {
        let request = StoreReportRequest { store_id, history_only: false };
        let call = Call::read("reading a store's report", "", None);
        self.call_service(call, connect, request, |mut client, request| async move {
            client.get_store_report(request).await
        })
        .await
    }
}

/// The metrics of many namespaces can exceed the default limit on a response.
fn connect(channel: PinnedChannel) -> DiagnosticsClient<PinnedChannel> {
    DiagnosticsClient::new(channel).max_decoding_message_size(usize::MAX)
}
