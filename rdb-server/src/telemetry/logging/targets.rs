//! Aliases for log targets, which keep the filters of earlier releases working.

/// Each released target, and the module that writes its lines.
#[rustfmt::skip]
const ALIASES: &[(&str, &str)] = &[
    ("rdb_server", "rdb_raft"),
    ("rdb_server", "rdb_region"),
    ("rdb_server", "rdb_runtime"),
    ("rdb_server::api::slow::timer", "rdb_server::api::gate::timer"),
    ("rdb_server::client_buffers", "rdb_request::client_buffers"),
    ("rdb_server::events", "rdb_diagnostics::events"),
    ("rdb_server::events::file", "rdb_diagnostics::events::file"),
    ("rdb_server::frontend::resp", "rdb_redis_server::resp"),
    ("rdb_server::frontend::resp::session", "rdb_redis_server::resp::session"),
    ("rdb_server::store::reload", "rdb_server::reload"),
    ("rdb_server::clock", "rdb_runtime::clock"),
    ("rdb_server::raft::inbound", "rdb_raft::inbound"),
    ("rdb_server::raft::log_store", "rdb_raft::log_store"),
    ("rdb_server::raft::snapshot_receiver", "rdb_raft::snapshot_receiver"),
    ("rdb_server::raft::snapshot_sender", "rdb_raft::network"),
    ("rdb_server::transport::grpc::accept", "rdb_raft::transport::tcp::accept"),
    ("rdb_server::transport::grpc::line", "rdb_raft::transport::tcp::line"),
    ("rdb_server::region::install", "rdb_region::install"),
    ("rdb_server::region::machine", "rdb_region::machine"),
    ("rdb_server::region::fresh_copy", "rdb_server::peer::resync"),
    ("rdb_server::http::accept", "rdb_server::frontend::http::listener"),
    ("rdb_server::http::listing", "rdb_server::frontend::http::scan"),
    ("rdb_server::logging", "rdb_server::telemetry::logging"),
    ("rdb_server::raft_service::switching", "rdb_server::api::modes::switching"),
    ("rdb_server::server::edges", "rdb_server::server::front_ends"),
    ("rdb_server::peer::damage", "rdb_server::peer::corruption"),
    ("rdb_server::peer::eventual::copy", "rdb_server::peer::eventual::anti_entropy"),
    ("rdb_server::peer::eventual::keeper", "rdb_server::peer::eventual::maintenance"),
    ("rdb_server::peer::room", "rdb_server::peer::disk_space"),
    ("rdb_server::peer::telling", "rdb_server::peer::quarantine"),
    ("rdb_server::peer::watching", "rdb_server::peer::monitor"),
    ("rdb_server::store::room", "rdb_server::store::disk_monitor"),
    ("rdb_server::store::starts", "rdb_server::store::incarnations"),
];

/// Adds a directive for each module that `filter` selects through an alias.
pub(super) fn expand(filter: &str) -> String {
    // As in `EnvFilter`, the longest matching prefix wins.
    let best_match = |name: &str| {
        filter
            .split(',')
            .filter_map(|directive| directive.split_once('='))
            .filter(|(target, _)| name.starts_with(target))
            .max_by_key(|(target, _)| target.len())
    };
    let mut directives = vec![filter.to_owned()];
    for (alias, module) in ALIASES {
        let named_directly =
            best_match(module).is_some_and(|(target, _)| !alias.starts_with(target));
        if !named_directly && let Some((_, level)) = best_match(alias) {
            directives.push(format!("{module}={level}"));
        }
    }
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::prelude::*;

    /// Whether the filter passes debug lines of Raft, the transport and the peer monitor.
    fn passes(filter: &str) -> [bool; 3] {
        let subscriber = tracing_subscriber::registry().with(super::super::filter(filter).unwrap());
        tracing::subscriber::with_default(subscriber, || {
            [
                enabled!(target: "rdb_raft::inbound", Level::DEBUG),
                enabled!(target: "rdb_raft::transport::tcp::line", Level::DEBUG),
                enabled!(target: "rdb_server::peer::monitor", Level::DEBUG),
            ]
        })
    }

    #[test]
    fn filters_under_rdb_server_select_the_other_crates() {
        for (filter, expected) in [
            ("info,rdb_server=debug", [true, true, true]),
            ("info,rdb_server::raft=debug", [true, false, false]),
            ("rdb_server::raft=debug,rdb_server=warn", [true, false, false]),
            ("rdb_server::raft::inbound=debug", [true, false, false]),
            ("rdb_server::raft::log_store=debug", [false, false, false]),
            ("rdb_raft=off,rdb_server=debug", [false, false, true]),
            ("debug,rdb_server::raft=off", [false, true, true]),
            ("rdb_server::peer::watching=debug", [false, false, true]),
            ("rdb_server=warn,rdb_server::peer::monitor=debug", [false, false, true]),
        ] {
            assert_eq!(passes(filter), expected, "{filter}");
        }
    }
}
