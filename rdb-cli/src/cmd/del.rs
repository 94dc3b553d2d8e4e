//! `flaredb del KEY` and `flaredb del --prefix PREFIX`

use super::put::RequestId;
use super::receipt;
use crate::args::Shared;
use crate::exit::Error;
use crate::output::{Item, Output};
use crate::text;
use clap::Args;
use serde_json::json;
use std::process::ExitCode;

/// Arguments of `del`.
#[derive(Args, Debug)]
pub(crate) struct Del {
    /// The key
    #[arg(required_unless_present = "prefix")]
    key: Option<String>,
    /// Delete all keys with this prefix. A strong namespace deletes up to 5,000 keys or 64 MiB atomically; an
    /// eventual one deletes those that the store sees
    #[arg(long, conflicts_with_all = ["key", "request_id"])]
    prefix: Option<String>,
    /// Decode KEY or PREFIX from base64
    #[arg(long)]
    base64_key: bool,
    #[command(flatten)]
    id: RequestId,
}

impl Del {
    pub(crate) async fn run(&self, shared: &Shared) -> Result<ExitCode, Error> {
        let Some(prefix) = &self.prefix else {
            return self.delete_key(shared).await;
        };
        shared.require_namespace()?;
        let prefix = text::argument("PREFIX", prefix, self.base64_key)?;
        let deleted = shared.bulk_client()?.delete_prefix(&shared.namespace, prefix).await;
        let deleted = deleted.map_err(|mut error| {
            // The command makes several requests, so it cannot be retried by one request's id.
            error.request_id = None;
            crate::exit::of_one_request(&mut error);
            error.message =
                format!("{} (keys deleted before this error stay deleted)", error.message);
            error
        })?;
        let mut out = Output::one(shared.output, &["DELETED"]);
        out.add(Item {
            row: vec![deleted.to_string()],
            json: json!({ "deleted": deleted.to_string() }),
            raw: deleted.to_string().into_bytes(),
        })?;
        out.end()?;
        Ok(ExitCode::SUCCESS)
    }

    async fn delete_key(&self, shared: &Shared) -> Result<ExitCode, Error> {
        let client = shared.client()?;
        let key = text::argument("KEY", self.key.as_deref().unwrap_or_default(), self.base64_key)?;
        let answer = client.delete(&shared.namespace, key, self.id.options()).await?;
        let version = answer.version.to_string();
        let mut out = Output::one(shared.output, &["EXISTED", "VERSION"]);
        out.add(Item {
            row: vec![answer.existed.to_string(), version.clone()],
            json: json!({
                "existed": answer.existed,
                "version": version,
                "receipt": receipt::json(answer.receipt.as_ref()),
            }),
            raw: version.into_bytes(),
        })?;
        out.end()?;
        Ok(ExitCode::SUCCESS)
    }
}
