//! `flaredb txn [FILE]`

use super::put::RequestId;
use super::value::ValueArg;
use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use clap::Args;
use rdb_client::proto::kv::txn_op::Op;
use rdb_client::{TxnRequest, TxnResponse, TxnResult};
use rdb_server::json;
use std::path::PathBuf;
use std::process::ExitCode;

pub(crate) const EXAMPLE: &str = r#"Example:
  {"compare": [{"key": "seat/7", "exists": false}],
   "success": [{"put": {"key": "seat/7", "value": "ada", "ttl_ms": "1h"}},
               {"increment": {"key": "sold", "by": 1}}],
   "failure": [{"get": {"key": "seat/7"}}]}

Compares: version, value, exists or count, with a relation: equal, not_equal, less or greater.
Operations: get, range, put, delete, delete_range, increment, append and set_expiry."#;

/// Arguments of `txn`.
#[derive(Args, Debug)]
pub(crate) struct Txn {
    /// The transaction, in the JSON of POST /v1/txn/{ns}; - for standard input
    #[arg(default_value = "-", value_parser = crate::args::path())]
    file: PathBuf,
    #[command(flatten)]
    id: RequestId,
}

impl Txn {
    pub(crate) async fn run(&self, shared: &Shared) -> Result<ExitCode, Error> {
        let client = shared.client()?;
        let text = ValueArg::of_path(&self.file).read().await?;
        let request = json::parse_txn(text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text))
            .map_err(|error| {
                Error::Usage(format!(
                    "invalid transaction: {}; the end of `flaredb txn --help` shows the format (JSON in UTF-8)",
                    error.message
                ))
            })?;
        let response = client.txn(&shared.namespace, request.clone(), self.id.options()).await?;
        let mut out = Output::one(shared.output, &["OPERATION", "KEY", "RESULT"]);
        let items = match out.is_text() {
            true => lines(&request, &response),
            false => vec![Item {
                row: Vec::new(),
                json: json::render_txn(&request, &response),
                raw: Vec::new(),
            }],
        };
        items.into_iter().try_for_each(|item| out.add(item))?;
        out.end()?;
        if response.succeeded {
            return Ok(ExitCode::SUCCESS);
        }
        exit::note("flaredb: a compare did not hold, so the failure list ran");
        Ok(ExitCode::from(exit::LOST))
    }
}

/// A line for each operation, or for each key that it found.
fn lines(request: &TxnRequest, response: &TxnResponse) -> Vec<Item> {
    let ops = if response.succeeded { &request.success } else { &request.failure };
    let line = |name: &str, key: &[u8], result: &[u8]| Item {
        row: vec![name.to_owned(), text::cell(key), text::cell(result)],
        json: serde_json::Value::Null,
        raw: [name.as_bytes(), key, result].join(&b'\t'),
    };
    let mut lines = Vec::new();
    for (op, result) in ops.iter().flat_map(|op| &op.op).zip(&response.results) {
        let (name, summary) = describe(op, result);
        lines.extend(result.entries.iter().map(|entry| line(name, &entry.key, &entry.value)));
        if result.entries.is_empty() || result.more {
            lines.push(line(name, &op.bounds().0, summary.as_bytes()));
        }
    }
    lines
}

fn describe(op: &Op, result: &TxnResult) -> (&'static str, String) {
    let if_existed = |yes: &str, no: &str| if result.existed { yes } else { no }.to_owned();
    let more = if result.more { ", and more remain" } else { "" };
    match op {
        Op::Get(_) => ("get", "(not found)".to_owned()),
        Op::Range(_) => ("range", format!("({} found{more})", result.entries.len())),
        Op::Put(_) => ("put", if_existed("replaced", "created")),
        Op::Delete(_) => ("delete", if_existed("deleted", "(not found)")),
        Op::DeleteRange(_) => ("delete_range", format!("{} deleted{more}", result.deleted)),
        Op::Increment(_) => ("increment", result.value.to_string()),
        Op::Append(_) => ("append", format!("{} bytes", result.length)),
        Op::SetExpiry(_) => ("set_expiry", if_existed("changed", "(not found)")),
    }
}
