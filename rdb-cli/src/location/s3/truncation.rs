//! Makes the library see that a listing is truncated. It looks only for a continuation token, which some services leave out.

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

/// The token of a page that has more after it, and no token of its own.
pub(super) const NO_TOKEN: &str = "flaredb:truncated";
const TRUNCATED: &str = "<IsTruncated>true</IsTruncated>";

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Service(HttpClient);

#[tonic::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if !request.uri().query().is_some_and(|it| it.contains("list-type=2")) {
            return self.0.execute(request).await;
        }
        let (head, body) = self.0.execute(request).await?.into_parts();
        // XML escapes the brackets in a key, so no key can look like these elements.
        let mut text = String::from_utf8_lossy(&body.bytes().await?).into_owned();
        for empty in ["<NextContinuationToken/>", "<NextContinuationToken></NextContinuationToken>"]
        {
            text = text.replace(empty, "");
        }
        if !text.contains("<NextContinuationToken>") {
            let token = format!("<NextContinuationToken>{NO_TOKEN}</NextContinuationToken>");
            text = text.replace(TRUNCATED, &format!("{TRUNCATED}{token}"));
        }
        Ok(HttpResponse::from_parts(head, text.into()))
    }
}
