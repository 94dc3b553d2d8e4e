//! The calls with which `flaredb backup follow` reports its progress. `archives.proto` describes the messages.

use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use rdb_proto::archives::archives_client::ArchivesClient;
use rdb_proto::archives::{ForgetArchiveRequest, ReportArchiveRequest};
use std::time::Duration;

impl Client {
    /// Records that the archive at this location is complete through a Unix time, which is 0 while it has no point. An empty
    /// `namespace` means all. The cluster then reports the archive's lag, until [`Client::forget_archive`].
    pub async fn report_archive(
        &self,
        archive: &str,
        namespace: &str,
        through_ms: u64,
        every: Duration,
    ) -> Result<(), ClientError> {
        let request = ReportArchiveRequest {
            archive: archive.to_owned(),
            namespace: namespace.to_owned(),
            through_ms,
            every_ms: u64::try_from(every.as_millis()).unwrap_or(u64::MAX),
        };
        let call = Call::declaration("reporting the archive's progress", "");
        self.call_service(call, ArchivesClient::new, request, |mut client, request| async move {
            client.report_archive(request).await
        })
        .await
        .map(drop)
    }

    /// Ends the reports of an archive's lag, and leaves its files alone. Returns whether the cluster knew the archive.
    pub async fn forget_archive(&self, archive: &str) -> Result<bool, ClientError> {
        let request = ForgetArchiveRequest { archive: archive.to_owned() };
        let call = Call::declaration("forgetting the archive", "");
        self.call_service(call, ArchivesClient::new, request, |mut client, request| async move {
            client.forget_archive(request).await
        })
        .await
        .map(|response| response.was_known)
    }
}
