//! Aliases for log targets, so that a filter under `rdb_server` also covers the crates that the server is made of.

/// Each alias, and the module that it selects.
const ALIASES: &[(&str, &str)] = &[
    ("rdb_server::raft", "rdb_raft"),
    ("rdb_server::transport", "rdb_raft::transport"),
    ("rdb_server::region", "rdb_region"),
    ("rdb_server::eventual", "rdb_region::eventual"),
    ("rdb_server::clock", "rdb_runtime::clock"),
    ("rdb_server::tasks", "rdb_runtime::tasks"),
    ("rdb_server::error", "rdb_runtime::error"),
    ("rdb_server::host", "rdb_runtime::host"),
    ("rdb_server::room", "rdb_runtime::disk_space"),
    ("rdb_server::logging", "rdb_server::telemetry::logging"),
    ("rdb_server::http", "rdb_server::frontend::http"),
    ("rdb_server::grpc_edge", "rdb_server::frontend::grpc"),
    ("rdb_server::kv_service", "rdb_server::api::kv"),
    ("rdb_server::admin_service", "rdb_server::api::admin"),
    ("rdb_server::raft_service", "rdb_server::api::modes"),
];

/// Adds a directive for each module that `filter` selects through an alias.
pub(super) fn expand(filter: &str) -> String {
    // Of two directives for one target the later wins, so the more specific ones go last.
    let mut given: Vec<_> = filter
        .split(',')
        .filter_map(|it| it.split_once('='))
        .collect();
    given.sort_by_key(|(target, _)| target.len());
    let mut directives = Vec::new();
    for (target, level) in given {
        for (alias, module) in ALIASES {
            let submodule = target
                .strip_prefix(alias)
                .filter(|rest| rest.starts_with("::"));
            // A parent of both the alias and the module selects the module already.
            let parent = alias.starts_with(target) && !module.starts_with(target);
            if let Some(rest) = submodule.or(parent.then_some("")) {
                directives.push(format!("{module}{rest}={level}"));
            }
        }
    }
    directives.push(filter.to_owned());
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::prelude::*;

    /// Whether the filter passes debug lines of Raft's network, the clock and the API.
    fn passes(filter: &str) -> [bool; 3] {
        let subscriber = tracing_subscriber::registry().with(super::super::filter(filter).unwrap());
        tracing::subscriber::with_default(subscriber, || {
            [
                enabled!(target: "rdb_raft::network", Level::DEBUG),
                enabled!(target: "rdb_runtime::clock", Level::DEBUG),
                enabled!(target: "rdb_server::api::kv", Level::DEBUG),
            ]
        })
    }

    #[test]
    fn filters_under_rdb_server_select_the_other_crates() {
        for (filter, expected) in [
            ("info,rdb_server=debug", [true, true, true]),
            ("info,rdb_server::raft=debug", [true, false, false]),
            (
                "rdb_server::raft=debug,rdb_server=warn",
                [true, false, false],
            ),
            ("rdb_server::raft::network=debug", [true, false, false]),
            ("rdb_server::raft::inbound=debug", [false, false, false]),
            ("rdb_raft=off,rdb_server=debug", [false, true, true]),
            (
                "rdb_server=warn,rdb_server::api=debug",
                [false, false, true],
            ),
        ] {
            assert_eq!(passes(filter), expected, "{filter}");
        }
    }
}
