//! `flaredb incr KEY [AMOUNT]`

use super::put::RequestId;
use super::receipt;
use crate::args::{Format, Shared};
use crate::exit::Error;
use crate::output::{Item, Output};
use crate::text::Key;
use clap::Args;
use rdb_client::{TxnOp, TxnRequest};
use serde_json::json;
use std::process::ExitCode;

/// Arguments of `incr`.
#[derive(Args, Debug)]
pub(crate) struct Incr {
    #[command(flatten)]
    key: Key,
    /// What to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    amount: i64,
    #[command(flatten)]
    id: RequestId,
}

impl Incr {
    pub(crate) async fn run(&self, shared: &Shared) -> Result<ExitCode, Error> {
        let request = TxnRequest::of([TxnOp::increment(self.key.bytes()?, self.amount)]);
        let response = shared.client()?.txn(&shared.namespace, request, self.id.options()).await?;
        let value = response.results.first().map_or(0, |result| result.value).to_string();
        let version = response.version.to_string();
        let mut out = Output::one(shared.output.or(Some(Format::Raw)), &["VALUE", "VERSION"]);
        out.add(Item {
            json: json!({ "value": value, "version": version, "receipt": receipt::json(response.receipt.as_ref()) }),
            row: vec![value.clone(), version],
            raw: value.into_bytes(),
        })?;
        out.end()?;
        Ok(ExitCode::SUCCESS)
    }
}
