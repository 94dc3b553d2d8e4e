//! `--replicas`: parses a number of replicas, changes it, and warns about it.

use crate::args::Shared;
use crate::exit::{self, Error};
use crate::output::{Item, Output};
use rdb_client::Client;
use rdb_proto::{convert, raft};
use rdb_status::json::replicas_json;
use rdb_status::text;
use rdb_types::{Mode, StoreId};
use serde_json::json;
use std::time::Duration;

/// How long a warning may delay a switch, which also works when a namespace cannot be described.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Parses a number of replicas, or `all` as 0.
pub(crate) fn parse(text: &str) -> Result<u32, String> {
    match text.trim().parse() {
        Ok(count @ 1..=StoreId::MAX) => Ok(count.into()),
        _ if text.trim().eq_ignore_ascii_case("all") => Ok(0),
        _ => Err(format!("expected all, or a number from 1 to {}", StoreId::MAX)),
    }
}

/// Starts to change a namespace's replicas, and says what that moves.
pub(super) async fn change(client: &Client, name: &str, replicas: u32) -> Result<(), Error> {
    let change = client.set_replicas(name, replicas, false).await?;
    warn(&change.warnings);
    if change.previous_replicas != replicas {
        exit::note(&format!(
            "flaredb: the cluster copies about {} and frees about {} in the background; `flaredb region list -n {name}` shows the progress",
            text::bytes(change.bytes_to_move),
            text::bytes(change.bytes_to_free)
        ));
    }
    Ok(())
}

/// Shows what [`change`] would move.
pub(super) async fn plan(
    shared: &Shared,
    client: &Client,
    name: &str,
    replicas: u32,
) -> Result<(), Error> {
    let plan = client.set_replicas(name, replicas, true).await?;
    warn(&plan.warnings);
    exit::note("flaredb: dry run: the change is possible, and nothing was changed");
    let columns = &["NAME", "REPLICAS", "NEW REPLICAS", "BYTES TO MOVE", "BYTES TO FREE"];
    let mut out = Output::one(shared.output, columns);
    out.add(Item {
        row: vec![
            name.to_owned(),
            text::replicas(plan.previous_replicas),
            text::replicas(replicas),
            plan.bytes_to_move.to_string(),
            plan.bytes_to_free.to_string(),
        ],
        json: json!({
            "name": name,
            "previous_replicas": replicas_json(plan.previous_replicas),
            "replicas": replicas_json(replicas),
            "bytes_to_move": plan.bytes_to_move.to_string(),
            "bytes_to_free": plan.bytes_to_free.to_string(),
            "warnings": plan.warnings,
        }),
        raw: plan.bytes_to_move.to_string().into_bytes(),
    })?;
    out.end()
}

/// Warns about a new namespace with too few replicas, or an eventual one that only some stores hold.
pub(super) fn warn_of_new(namespace: &raft::Namespace) {
    warn(text::too_few_replicas(namespace.replicas).as_slice());
    if convert::mode(namespace.mode) == Some(Mode::Eventual) {
        warn_if_partial(namespace);
    }
}

/// Warns about a switch to eventual, if only some stores hold the namespace.
pub(super) async fn warn_of_switch(client: &Client, name: &str) {
    if let Ok(Ok(namespace)) =
        tokio::time::timeout(DESCRIBE_TIMEOUT, client.describe_namespace(name)).await
    {
        warn_if_partial(&namespace);
    }
}

fn warn_if_partial(namespace: &raft::Namespace) {
    if namespace.replicas != 0 {
        warn(&[text::needs_a_replica(&namespace.name, namespace.replicas)]);
    }
}

pub(super) fn warn(warnings: &[String]) {
    for warning in warnings {
        exit::note(&format!("flaredb: warning: {warning}"));
    }
}
