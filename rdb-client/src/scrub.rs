//! The call behind `flaredb verify --deep`.

use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use rdb_proto::scrub::{PollRequest, StoreScrub, scrub_client::ScrubClient};

impl Client {
    /// Starts a scrub of a namespace on every store, or returns its progress. Choose a random
    /// `scrub_id`, and repeat the call with it until all stores are done.
    pub async fn poll_scrub(
        &self,
        namespace: &str,
        scrub_id: u64,
    ) -> Result<Vec<StoreScrub>, ClientError> {
        let request = PollRequest { namespace: namespace.to_owned(), scrub_id };
        let call = Call::read("scrubbing", namespace, None);
        let response =
            self.call_service(call, ScrubClient::new, request, |mut client, request| async move {
                client.poll(request).await
            });
        Ok(response.await?.stores)
    }
}
