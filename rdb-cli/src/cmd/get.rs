//! `flaredb get KEY`

mod collection;

use super::receipt;
use crate::args::{Consistency, Format, Shared};
use crate::exit::{self, Error};
use crate::output::{self, Item, Output};
use crate::text::{self, Key};
use bytes::Bytes;
use clap::Args;
use rdb_client::{Client, PageOptions, Receipt};
use rdb_server::json::CollectionPage;
use rdb_types::Reason;
use serde_json::Map;
use std::process::ExitCode;

/// Arguments of `get`.
#[derive(Args, Debug)]
pub(crate) struct Get {
    #[command(flatten)]
    key: Key,
    #[command(flatten)]
    consistency: Consistency,
    /// For a collection, the most elements to show
    #[arg(long, value_name = "COUNT", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// For a collection, continue where an earlier page ended
    #[arg(long, value_name = "CURSOR", value_parser = cursor, allow_hyphen_values = true)]
    cursor: Option<Bytes>,
}

fn cursor(text: &str) -> Result<Bytes, &'static str> {
    CollectionPage::parse_cursor(text.as_bytes()).ok_or("give the cursor as it was printed")
}

impl Get {
    pub(crate) async fn run(&self, shared: &Shared) -> Result<ExitCode, Error> {
        let key = self.key.bytes()?;
        let client = shared.client()?;
        let answer =
            match client.get(&shared.namespace, key.clone(), self.consistency.options()).await {
                Err(error) if error.reason == Some(Reason::WrongType) => {
                    return self.collection(shared, &client, key).await;
                }
                answer => answer?,
            };
        if !self.report(shared, &key, answer.found, answer.receipt.as_ref()) {
            return Ok(ExitCode::from(exit::NOT_FOUND));
        }
        if self.cursor.is_some() {
            let key = text::cell(&key);
            return Err(Error::Usage(format!(
                "--cursor is for collections, and {key} is a string"
            )));
        }
        if matches!(shared.output, None | Some(Format::Raw)) {
            output::raw(&answer.value)?;
            return Ok(ExitCode::SUCCESS);
        }
        let mut json = Map::new();
        json.insert("namespace".into(), shared.namespace.as_str().into());
        text::insert(&mut json, "key", &key);
        text::insert(&mut json, "value", &answer.value);
        json.insert("version".into(), answer.version.to_string().into());
        json.insert("expires_at_ms".into(), answer.expires_at_ms.to_string().into());
        json.insert("receipt".into(), receipt::json(answer.receipt.as_ref()));
        let mut out = Output::one(shared.output, &["KEY", "VALUE", "VERSION"]);
        out.add(Item {
            row: vec![text::cell(&key), text::cell(&answer.value), answer.version.to_string()],
            json: json.into(),
            raw: answer.value.to_vec(),
        })?;
        out.end()?;
        Ok(ExitCode::SUCCESS)
    }

    async fn collection(
        &self,
        shared: &Shared,
        client: &Client,
        key: Bytes,
    ) -> Result<ExitCode, Error> {
        let options = PageOptions::default()
            .with_cursor(self.cursor.clone().unwrap_or_default())
            .with_limit(self.limit)
            .with_read(self.consistency.options());
        let page = client.read_collection(&shared.namespace, key.clone(), options).await?;
        if !self.report(shared, &key, page.found, page.receipt.as_ref()) {
            return Ok(ExitCode::from(exit::NOT_FOUND));
        }
        collection::print(shared, &key, &page)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Reports a stale read and a missing key on stderr. Returns `found`.
    fn report(&self, shared: &Shared, key: &[u8], found: bool, receipt: Option<&Receipt>) -> bool {
        let is_text = !matches!(shared.output, Some(Format::Json | Format::Jsonl));
        if let Some(receipt) = receipt
            && self.consistency.is_stale()
            && (is_text || !found)
        {
            let staleness = receipt::staleness(receipt);
            exit::note(&format!("flaredb: {staleness}"));
        }
        if !found {
            let (key, namespace) = (text::cell(key), &shared.namespace);
            exit::note(&format!("flaredb: {key} does not exist in namespace {namespace}"));
        }
        found
    }
}
