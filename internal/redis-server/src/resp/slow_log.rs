//! The `SLOWLOG` command, over this store's slow requests of all protocols.

use super::failure::{Outcome, err};
use super::session::Session;
use bytes::Bytes;
use rdb_proto::slowlog::SlowRequest;
use rdb_redis::args::word;
use rdb_redis::reply::{Reply, help, unknown_subcommand};
use rdb_types::counter::parse_integer;

const DEFAULT_COUNT: usize = 10;

const HELP: &[&str] = &[
    "GET [<count>]",
    "    Show this store's latest slow requests: 10 by default, or all with -1. Each has an id, a Unix time,",
    "    a duration in microseconds, the command with its first key and phases, and the client's address and name.",
    "LEN",
    "    Count them.",
    "RESET",
    "    Remove them.",
];

impl Session {
    pub(super) async fn slow_log(&self, args: &[Bytes]) -> Outcome {
        let (control, context) = (&self.shared.redis.control, &self.context());
        let count = match (&*word(&args[1]), &args[2..]) {
            ("help", []) => return Ok(help("SLOWLOG", HELP)),
            ("len", []) => return Ok(control.slow_log(context, false).await?.len().into()),
            ("reset", []) => {
                control.slow_log(context, true).await?;
                return Ok(Reply::ok());
            }
            ("get", []) => DEFAULT_COUNT,
            ("get", [count]) => match parse_integer(count) {
                Some(count @ -1..) => usize::try_from(count).unwrap_or(usize::MAX),
                _ => return err("count should be greater than or equal to -1"),
            },
            _ => return Ok(unknown_subcommand(args)?),
        };
        Ok(Reply::Array(
            control.slow_log(context, false).await?.iter().take(count).map(entry).collect(),
        ))
    }
}

/// Clients expect exactly six fields, so the details are the command's last argument.
fn entry(request: &SlowRequest) -> Reply {
    let SlowRequest { protocol, namespace, operations, result, key, .. } = request;
    let names = request.operation.split('|').map(|name| name.to_uppercase().into());
    let ellipsis: &[u8] = if request.is_key_truncated { b"..." } else { b"" };
    let key = (!key.is_empty()).then(|| [key, ellipsis].concat().into());
    let details = format!(
        "({} protocol={protocol} namespace={namespace} operations={operations} result={result})",
        request.describe_phases()
    );
    Reply::Array(vec![
        request.id.into(),
        (request.started_at_ms / 1000).into(),
        request.duration_us.into(),
        Reply::bulks(names.chain(key).chain([details.into()])),
        Reply::text(&request.client_address),
        Reply::text(&request.client_name),
    ])
}
