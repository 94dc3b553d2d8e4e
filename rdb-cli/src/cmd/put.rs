//! `flaredb put KEY VALUE`

use super::receipt;
use super::value::ValueArg;
use crate::args::{Shared, duration};
use crate::exit::Error;
use crate::output::{Item, Output};
use crate::text::Key;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use rdb_client::{PutOptions, WriteOptions};
use serde_json::json;
use std::process::ExitCode;
use std::time::Duration;
use uuid::Uuid;

/// Arguments of `put`.
#[derive(Args, Debug)]
pub(crate) struct Put {
    #[command(flatten)]
    key: Key,
    #[command(flatten)]
    value: ValueArg,
    #[command(flatten)]
    write: WriteArgs,
}

/// Arguments that `put` and `cas` share.
#[derive(Args, Debug)]
pub(crate) struct WriteArgs {
    /// Time to live of the key: 30s, 15m, 7d
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    ttl: Option<Duration>,
    #[command(flatten)]
    id: RequestId,
}

/// The request id of a write.
#[derive(Args, Debug)]
pub(crate) struct RequestId {
    /// Idempotency key of at most 64 bytes; retries within request_id_retention (15m) apply the
    /// write once
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    request_id: Option<String>,
}

impl WriteArgs {
    pub(super) fn options(&self) -> PutOptions {
        let WriteOptions { request_id, request_id_is_new, .. } = self.id.options();
        PutOptions::default()
            .with_ttl(self.ttl)
            .with_request_id(request_id)
            .with_request_id_is_new(request_id_is_new)
    }
}

impl RequestId {
    /// Uses the caller's id, or a fresh one that can be typed: after an unknown outcome, `exit.rs` prints it.
    pub(super) fn options(&self) -> WriteOptions {
        let id = self.request_id.clone().unwrap_or_else(|| Uuid::now_v7().to_string());
        WriteOptions::default()
            .with_request_id(Some(id.into()))
            .with_request_id_is_new(self.request_id.is_none())
    }
}

impl Put {
    pub(crate) async fn run(&self, shared: &Shared) -> Result<ExitCode, Error> {
        let client = shared.client()?;
        let (key, value) = (self.key.bytes()?, self.value.read().await?);
        let answer = client.put(&shared.namespace, key, value, self.write.options()).await?;
        let version = answer.version.to_string();
        let mut out = Output::one(shared.output, &["VERSION"]);
        out.add(Item {
            row: vec![version.clone()],
            json: json!({ "version": version, "receipt": receipt::json(answer.receipt.as_ref()) }),
            raw: version.into_bytes(),
        })?;
        out.end()?;
        Ok(ExitCode::SUCCESS)
    }
}
