//! `flaredb scan`

use super::receipt;
use crate::args::{Consistency, Shared};
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use bytes::Bytes;
use clap::Args;
use rdb_client::{KeyValue, Receipt, ScanOptions};
use rdb_server::json;
use rdb_types::{SessionToken, WatchCursor, WatchToken};
use serde_json::{Value, json};
use std::process::ExitCode;

/// Arguments of `scan`.
#[derive(Args, Debug)]
pub(crate) struct Scan {
    /// Only keys with this prefix
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Start of the range, inclusive
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// End of the range, exclusive
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    /// Maximum number of entries, or 0 for all
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    limit: u32,
    /// Scan in descending order
    #[arg(long)]
    reverse: bool,
    /// Omit values
    #[arg(long)]
    keys_only: bool,
    #[command(flatten)]
    consistency: Consistency,
    /// Print the receipt on stderr at the end, as one line of JSON; pass its `session` to `watch
    /// --session`
    #[arg(long)]
    receipt: bool,
    /// Decode --prefix, --start and --end from base64
    #[arg(long)]
    base64_key: bool,
}

impl Scan {
    pub(crate) async fn run(&self, shared: &Shared) -> Result<ExitCode, Error> {
        let bytes = |name, given: &Option<String>| match given {
            Some(text) => text::argument(name, text, self.base64_key),
            None => Ok(Bytes::new()),
        };
        let options = ScanOptions::default()
            .with_prefix(bytes("--prefix", &self.prefix)?)
            .with_start(bytes("--start", &self.start)?)
            .with_end(bytes("--end", &self.end)?)
            .with_limit(self.limit)
            .with_reverse(self.reverse)
            .with_keys_only(self.keys_only)
            .with_read(self.consistency.options());
        let header: &[&str] =
            if self.keys_only { &["KEY", "VERSION"] } else { &["KEY", "VERSION", "VALUE"] };
        let mut pages = shared.client()?.scanner(&shared.namespace, options).with_collections();
        let mut out = Output::list(shared.output, header);
        let mut oldest: Option<Receipt> = None;
        let mut all = ScanReceipt::default();
        let mut empty = true;
        while let Some(page) = pages.next().await {
            match page {
                Ok(page) => {
                    all.add(page.receipt.as_ref());
                    let receipt = page.receipt.filter(|_| self.consistency.is_stale());
                    empty &= page.entries.is_empty();
                    for entry in &page.entries {
                        out.add(self.item(entry, receipt.as_ref()))?;
                    }
                    let bound_ms =
                        |it: &Option<Receipt>| it.as_ref().map(|it| it.staleness_bound_ms);
                    if bound_ms(&receipt) > bound_ms(&oldest) {
                        oldest = receipt;
                    }
                }
                Err(error) => {
                    // Print the entries received before the failure, and close the JSON array.
                    out.end()?;
                    return Err(error.into());
                }
            }
        }
        let is_text = out.is_text();
        out.end()?;
        if pages.spans_snapshots() {
            exit::note(
                "flaredb: the scan was interrupted and resumed, so it is not one point in time; `flaredb export` is",
            );
        }
        if self.receipt {
            exit::note(&all.line());
            return Ok(ExitCode::SUCCESS);
        }
        // In JSON, each entry carries its own staleness bound.
        if let Some(receipt) = oldest.filter(|_| is_text || empty) {
            let staleness = receipt::staleness(&receipt);
            exit::note(&format!("flaredb: {staleness}"));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// `receipt` is the page's receipt if the read may be stale.
    fn item(&self, entry: &KeyValue, receipt: Option<&Receipt>) -> Item {
        let mut json = json!(json::Entry::of(entry, self.keys_only));
        if let Some(receipt) = receipt {
            json["staleness_bound_ms"] = receipt.staleness_bound_ms.to_string().into();
        }
        let mut row = vec![text::cell(&entry.key), entry.version.to_string()];
        let mut raw = entry.key.to_vec();
        if !self.keys_only {
            let value = text::value_of(entry);
            row.push(text::cell(&value));
            raw.push(b'\t');
            raw.extend_from_slice(&value);
        }
        Item { row, json, raw }
    }
}

/// The combined receipt of all pages.
#[derive(Default)]
struct ScanReceipt {
    /// The first page's, with the highest staleness of any.
    receipt: Option<Receipt>,
    /// Whether the pages came from regions that the token does not cover.
    spans_regions: bool,
}

impl ScanReceipt {
    fn add(&mut self, page: Option<&Receipt>) {
        match (&mut self.receipt, page) {
            (Some(receipt), Some(page)) => {
                match extended(&receipt.session, &page.session) {
                    Some(token) => receipt.session = token,
                    None => self.spans_regions |= receipt.region_id != page.region_id,
                }
                receipt.staleness_bound_ms =
                    receipt.staleness_bound_ms.max(page.staleness_bound_ms);
            }
            // Keep the first page's token. That page may lack changes that later pages have seen, so a watch must
            // resume from it.
            (None, page) => self.receipt = page.cloned(),
            (Some(_), None) => {}
        }
    }

    /// One line of JSON.
    fn line(&self) -> String {
        let mut json = receipt::json(self.receipt.as_ref());
        if self.spans_regions {
            json["session"] = Value::Null;
        }
        json.to_string()
    }
}

/// Adds the further shards of a page's token to `known`. `None` unless the page continues a scan of several shards.
fn extended(known: &[u8], page: &[u8]) -> Option<Bytes> {
    let single = || Some(WatchToken(vec![SessionToken::decode(known)?.into()]));
    let mut known = WatchToken::decode(known).or_else(single)?;
    let is_known = |it: &WatchCursor| known.cursor(it.seen.region()).is_some();
    let (shared, further): (Vec<_>, Vec<_>) =
        WatchToken::decode(page)?.0.into_iter().partition(is_known);
    known.0.extend(further);
    (!shared.is_empty()).then(|| known.encode())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipt_keeps_the_first_session_token_within_one_region() {
        let page = |region_id, staleness_bound_ms, session: &'static str| Receipt {
            region_id,
            staleness_bound_ms,
            session: session.into(),
            ..Receipt::default()
        };
        let mut all = ScanReceipt::default();
        all.add(Some(&page(2, 5, "one")));
        all.add(Some(&page(2, 9, "two")));
        all.add(Some(&page(2, 7, "three")));
        let printed: Value = serde_json::from_str(&all.line()).unwrap_or_default();
        assert_eq!(printed["session"], "b25l");
        assert_eq!(printed["staleness_bound_ms"], "9");
        all.add(Some(&page(3, 0, "four")));
        let printed: Value = serde_json::from_str(&all.line()).unwrap_or_default();
        assert!(printed["session"].is_null() && printed["region_id"] == "2");
        assert_eq!(ScanReceipt::default().line(), "null");
    }
}
