//! `flaredb slowlog`: lists or resets the stores' slow requests.

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use crate::text;
use clap::Args;
use rdb_proto::slowlog::{SlowRequest, StoreSlowLog};
use rdb_status::text::utc;
use serde_json::json;
use std::cmp::Reverse;
use std::process::ExitCode;

const REQUESTS: &[&str] =
    &["STARTED", "STORE", "TOOK", "REQUEST", "NAMESPACE", "KEY", "RESULT", "PHASES"];

#[derive(Args, Debug)]
pub(crate) struct SlowLog {
    /// Only this store [default: all stores]
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    store: Option<u32>,

    /// Show at most this many requests; 0 shows all
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    limit: usize,

    /// Empty the log instead of showing it
    #[arg(long, conflicts_with = "limit")]
    reset: bool,
}

impl SlowLog {
    pub(crate) async fn run(self, shared: &Shared) -> Result<ExitCode, Error> {
        let logs = match self.reset {
            true => reset(shared, self.store).await?,
            false => self.list(shared).await?,
        };
        let mut code = 0;
        for StoreSlowLog { store_id, error, .. } in logs.iter().filter(|it| !it.error.is_empty()) {
            exit::note(&format!("flaredb: store {store_id} did not answer: {error}"));
            code = exit::UNAVAILABLE;
        }
        Ok(ExitCode::from(code))
    }

    async fn list(&self, shared: &Shared) -> Result<Vec<StoreSlowLog>, Error> {
        let logs = shared.client()?.slow_requests(self.store).await?;
        let all = logs.iter().flat_map(|log| log.requests.iter().map(|it| (log.store_id, it)));
        let namespace = shared.given_namespace();
        let mut requests: Vec<_> =
            all.filter(|(_, it)| namespace.is_none_or(|name| name == it.namespace)).collect();
        requests.sort_by_key(|(_, request)| Reverse(request.started_at_ms));
        let shown = if self.limit == 0 { requests.len() } else { self.limit.min(requests.len()) };
        let mut out = Output::list(shared.output, REQUESTS);
        for (store, request) in &requests[..shown] {
            out.add(item(*store, request))?;
        }
        out.end()?;
        if shown < requests.len() {
            let count = requests.len();
            exit::note(&format!(
                "flaredb: showing the latest {shown} of {count}; --limit 0 shows all"
            ));
        }
        Ok(logs)
    }
}

async fn reset(shared: &Shared, store: Option<u32>) -> Result<Vec<StoreSlowLog>, Error> {
    if shared.given_namespace().is_some() {
        let text = "--reset empties the log for all namespaces; leave --namespace out";
        return Err(Error::Usage(text.to_owned()));
    }
    let logs = shared.client()?.reset_slow_log(store).await?;
    let mut out = Output::list(shared.output, &["STORE", "RESET"]);
    for StoreSlowLog { store_id, error, .. } in &logs {
        let answer = if error.is_empty() { "yes" } else { "no" };
        out.add(Item {
            row: vec![store_id.to_string(), answer.to_owned()],
            json: json!({ "store_id": store_id, "reset": error.is_empty() }),
            raw: format!("{store_id}\t{answer}").into_bytes(),
        })?;
    }
    out.end()?;
    Ok(logs)
}

fn item(store_id: u32, request: &SlowRequest) -> Item {
    let SlowRequest { protocol, operation, operations, namespace, key, result, .. } = request;
    let more = if *operations > 1 { format!(" +{}", operations - 1) } else { String::new() };
    let row = vec![
        utc(request.started_at_ms),
        store_id.to_string(),
        format!("{:.1}ms", request.duration_us as f64 / 1e3),
        format!("{protocol} {operation}{more}"),
        namespace.clone(),
        text::cell(key) + if request.is_key_truncated { "..." } else { "" },
        result.clone(),
        request.describe_phases(),
    ];
    let json = json!(rdb_server::json::SlowRequest::new(store_id, request.clone()));
    Item { raw: row.join("\t").into_bytes(), row, json }
}
