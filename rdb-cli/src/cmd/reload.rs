//! `flaredb reload`: makes stores reload their configuration.
//!
//! Configuration is local to a store, so each of `--endpoints` is contacted directly, without
//! failover.

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use rdb_proto::admin::ReloadResponse;
use serde_json::json;
use std::process::ExitCode;

const RELOADED: &[&str] = &["STORE", "CHANGED", "NEEDS RESTART", "WARNINGS"];

pub(crate) async fn run(shared: &Shared) -> Result<ExitCode, Error> {
    let mut out = Output::list(shared.output, RELOADED);
    let mut worst = 0;
    for endpoint in &shared.endpoints {
        let client = shared.client_of(vec![endpoint.clone()])?;
        match client.reload().await {
            Ok(reloaded) => out.add(item(&reloaded))?,
            // Reload the remaining stores anyway.
            Err(error) => {
                let error = Error::from(error);
                exit::note(&format!("flaredb: {endpoint}: {error}"));
                worst = exit::code(&error).max(worst);
            }
        }
    }
    out.end()?;
    Ok(ExitCode::from(worst))
}

fn item(reloaded: &ReloadResponse) -> Item {
    let cell = |lines: &[String]| match lines {
        [] => "nothing".to_owned(),
        lines => lines.join("\n"),
    };
    Item {
        row: vec![
            reloaded.store_id.to_string(),
            cell(&reloaded.changed),
            cell(&reloaded.waiting),
            cell(&reloaded.warnings),
        ],
        json: json!({
            "store_id": reloaded.store_id,
            "changed": reloaded.changed,
            "waiting": reloaded.waiting,
            "warnings": reloaded.warnings,
        }),
        raw: reloaded.changed.join("\n").into_bytes(),
    }
}
