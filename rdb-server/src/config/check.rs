//! Validation rules that involve more than one key.
//!
//! A rule runs only if its keys are individually valid, so one mistake gives one error. The error
//! points at the key that was set last, never at a default.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::error::{ConfigError, Origin, Problem};
use super::layer::{Builder, is_peer_path, peer_path};
use super::schema::AUTO_STORE_ID;
use rdb_runtime::units::{ByteSize, show_duration};

/// Adds errors, and warnings about legal but suspicious values, to `builder`.
pub(crate) fn check(builder: &mut Builder) {
    // Skip the checks if the file is unreadable, because the configuration is then incomplete.
    let is_unreadable =
        |error: &ConfigError| matches!(error.problem, Problem::Syntax(_) | Problem::Unreadable(_));
    if builder.errors.iter().any(is_unreadable) {
        return;
    }
    check_timing(builder);
    check_sizes(builder);
    check_listen_addresses(builder);
    check_join(builder);
    check_auto_id(builder);
    check_security(builder);
    if !builder.errors.iter().any(|error| is_peer_path(&error.key)) {
        check_membership(builder);
    }
}

fn check_timing(builder: &mut Builder) {
    let raft = builder.config.raft.clone();
    let consistency = builder.config.consistency.clone();
    let (heartbeat, min, max) = (
        ("raft.heartbeat", raft.heartbeat),
        ("raft.election_min", raft.election_min),
        ("raft.election_max", raft.election_max),
    );
    require_less(builder, heartbeat, min, "a follower would campaign against a live leader");
    if heartbeat.1 < min.1 && min.1 < heartbeat.1 * 2 && all_valid(builder, &[heartbeat.0, min.0]) {
        let (path, other) = last_set_first(builder, min.0, heartbeat.0);
        let (beat, election) = (show_duration(heartbeat.1), show_duration(min.1));
        let text = if path == min.0 {
            format!(
                "{election} must be at least twice {other} ({beat}): one late heartbeat must not call an election"
            )
        } else {
            format!(
                "{beat} must be at most half of {other} ({election}): one late heartbeat must not call an election"
            )
        };
        reject(builder, path, text);
    }
    require_less(builder, min, max, "election timeouts need a random range to avoid split votes");

    let quorum = ("consistency.quorum_timeout", consistency.quorum_timeout);
    let request = ("consistency.request_timeout", consistency.request_timeout);
    warn_unless_less(
        builder,
        quorum,
        request,
        "requests time out before NO_QUORUM can be reported",
    );
    warn_unless_less(builder, max, quorum, "an ordinary election will be answered with NO_QUORUM");
    let retention = ("consistency.request_id_retention", consistency.request_id_retention);
    warn_unless_less(
        builder,
        request,
        retention,
        "a request id may expire while its write is still being retried",
    );
    let seal = ("consistency.seal_timeout", consistency.seal_timeout);
    let switch = ("consistency.switch_timeout", consistency.switch_timeout);
    warn_unless_less(
        builder,
        seal,
        switch,
        "writes may be rejected for longer than the switch timeout",
    );
}

fn check_sizes(builder: &mut Builder) {
    if builder.origin("limits.max_value") == Origin::Default {
        let limits = &mut builder.config.limits;
        let share = ByteSize::from_bytes(limits.max_request.as_bytes() / 4 * 3);
        limits.max_value = share.max(ByteSize::from_mib(1)).min(limits.max_value);
    }

    let limits = builder.config.limits.clone();
    let request = ("limits.max_request", limits.max_request);
    let key = ("limits.max_key", limits.max_key);
    let value = ("limits.max_value", limits.max_value);
    for part in [key, value] {
        if part.1 > request.1 && all_valid(builder, &[part.0, request.0]) {
            let (path, other) = last_set_first(builder, part.0, request.0);
            let text = if path == part.0 {
                format!("{} must not be more than {} ({})", part.1, other, request.1)
            } else {
                format!("{} must not be less than {} ({})", request.1, other, part.1)
            };
            reject(builder, path, text);
        }
    }
    let record_bytes = limits.max_key.as_bytes().saturating_add(limits.max_value.as_bytes());
    let fits_alone = value.1 <= request.1 && key.1 <= request.1;
    if fits_alone && record_bytes > limits.max_request.as_bytes() {
        builder.warnings.push(format!(
            "limits.max_request ({}) is less than max_key and max_value together ({}): the largest record cannot be written",
            limits.max_request,
            ByteSize::from_bytes(record_bytes)
        ));
    }
}

fn check_listen_addresses(builder: &mut Builder) {
    let (addr, http) = (builder.config.store.addr, builder.config.store.http_addr);
    let mut earlier = vec![("store.addr", addr), ("store.http_addr", http)];
    for (_, (resp, path, _)) in builder.config.resp.ports() {
        for &(key, taken) in &earlier {
            if overlap(resp, taken) && all_valid(builder, &[path, key]) {
                reject(
                    builder,
                    path,
                    format!("{resp} is taken by {key} ({taken}): give each its own port"),
                );
            }
        }
        earlier.push((path, resp));
    }
    let resp = &builder.config.resp;
    if resp.sentinel_addr.is_some()
        && resp.addr.is_none()
        && all_valid(builder, &["resp.addr", "resp.sentinel_addr"])
    {
        reject(builder, "resp.sentinel_addr", "it requires resp.addr (--resp-addr)".to_owned());
    }
    let (path, other) = last_set_first(builder, "store.http_addr", "store.addr");
    if overlap(addr, http) && all_valid(builder, &[path, other]) {
        let (this_addr, other_addr) =
            if path == "store.addr" { (addr, http) } else { (http, addr) };
        reject(
            builder,
            path,
            format!("{this_addr} is taken by {other} ({other_addr}): give each its own port"),
        );
    }
}

/// Whether two listen addresses conflict. Port 0 never does, because the system picks a free port.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let same_ip = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() != 0 && a.port() == b.port() && same_ip
}

fn check_security(builder: &mut Builder) {
    if builder.config.auth.requirepass.is_some() && builder.config.auth.requirepass_file.is_some() {
        let (path, other) = last_set_first(builder, "auth.requirepass_file", "auth.requirepass");
        reject(builder, path, format!("{other} is set too: give only one of them"));
    }
    let config = &builder.config;
    let keys = ["tls.ca", "tls.cert", "tls.key", "auth.root_token_file"];
    let given = [&config.tls.ca, &config.tls.cert, &config.tls.key, &config.auth.root_token_file]
        .map(Option::is_some);
    let missing: Vec<_> = (0..3)
        .filter(|at| !given[*at])
        .map(|at| format!("{} (--{})", keys[at], keys[at].replace('.', "-")))
        .collect();
    if let Some(at) = given.iter().position(|is_given| *is_given)
        && !missing.is_empty()
        && all_valid(builder, &keys)
    {
        reject(builder, keys[at], format!("it requires {}", missing.join(" and ")));
    }
}

fn check_join(builder: &mut Builder) {
    if !all_valid(builder, &["store.id", "cluster.join", "cluster.replace", "cluster.non_voting"]) {
        return;
    }
    let (id, cluster) = (builder.config.store.id, builder.config.cluster.clone());
    if cluster.join.is_empty() {
        let given = [
            ("cluster.replace", cluster.replace.is_some()),
            ("cluster.non_voting", cluster.non_voting),
        ];
        for (key, _) in given.into_iter().filter(|(_, is_given)| *is_given) {
            reject(builder, key, "it requires cluster.join (--join)".to_owned());
        }
    } else if builder.origin("store.id") == Origin::Default {
        let text = "store.id (--store-id) is not set: a joining store needs an unused id";
        reject(builder, "cluster.join", text.to_owned());
    } else if cluster.replace == Some(id) {
        let text = format!(
            "store {id} cannot replace itself: ids are never reused, so choose a new --store-id"
        );
        reject(builder, "cluster.replace", text);
    }
}

fn check_auto_id(builder: &mut Builder) {
    if !all_valid(builder, &["store.id", "cluster.join", "cluster.bootstrap_expect"]) {
        return;
    }
    let cluster = builder.config.cluster.clone();
    if builder.config.store.id != AUTO_STORE_ID {
        let given = [
            ("cluster.bootstrap_expect", cluster.bootstrap_expect.is_some()),
            ("cluster.replace_lost", cluster.replace_lost),
        ];
        for (key, _) in given.into_iter().filter(|(_, is_given)| *is_given) {
            reject(builder, key, "it requires store.id = auto (--store-id auto)".to_owned());
        }
        return;
    }
    let listed = cluster.join.iter().collect::<BTreeSet<_>>().len();
    if listed == 0 || !cluster.peers.is_empty() {
        let text = "auto requires cluster.join (--join), and no cluster.peers (--peer)";
        reject(builder, "store.id", text.to_owned());
    } else if let Some(expected) = cluster.bootstrap_expect.filter(|it| usize::from(*it) > listed) {
        let text = format!(
            "{expected} stores are expected, but cluster.join (--join) lists {listed}: list the address of each"
        );
        reject(builder, "cluster.bootstrap_expect", text);
    }
}

fn check_membership(builder: &mut Builder) {
    let config = builder.config.clone();
    let (id, peers) = (config.store.id, &config.cluster.peers);
    let has_other_stores = peers.keys().any(|peer| *peer != id) || !config.cluster.join.is_empty();
    let advertised = config.advertised_addr();

    let mut owners: BTreeMap<&str, u16> = BTreeMap::new();
    for (peer, addr) in peers {
        match owners.get(addr.as_str()) {
            Some(owner) => {
                let text = format!(
                    "{addr} is also the address of store {owner}: addresses must be unique"
                );
                reject(builder, &peer_path(*peer), text);
            }
            None => {
                owners.insert(addr, *peer);
            }
        }
    }
    if !all_valid(builder, &["store.id", "store.addr", "store.advertise_addr"]) {
        return;
    }
    if let Some(first) = peers.keys().next()
        && builder.origin("store.id") == Origin::Default
    {
        let text = "store.id (--store-id) is not set: it is required when peers are configured";
        reject(builder, &peer_path(*first), text.to_owned());
        return;
    }
    match peers.get(&id) {
        Some(peer_addr) if *peer_addr != advertised => {
            let (key, written) = match &config.store.advertise_addr {
                Some(addr) => ("store.advertise_addr", addr.clone()),
                None => ("store.addr", config.store.addr.to_string()),
            };
            let text = format!(
                "{peer_addr} differs from {key} ({written}), and store {id} is this store: \
                 make them equal, or set store.advertise_addr to {peer_addr}"
            );
            reject(builder, &peer_path(id), text);
        }
        Some(_) => {}
        None => {
            if let Some(owner) = owners.get(advertised.as_str()) {
                let text = format!(
                    "{advertised} is the address of this store, which is store {id} and not {owner}"
                );
                reject(builder, &peer_path(*owner), text);
            }
        }
    }
    if has_other_stores
        && config.store.addr.port() == 0
        && builder.origin("store.addr") == Origin::Default
    {
        let text = "a store of a cluster needs a fixed address, and this --port has no default one: set --addr";
        reject(builder, "store.addr", text.to_owned());
    }
    let is_wildcard = advertised.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified());
    // A store with an assigned id finds its address in `cluster.join`.
    let finds_address = id == AUTO_STORE_ID && config.store.advertise_addr.is_none();
    if is_wildcard && has_other_stores && !finds_address {
        let path = if config.store.advertise_addr.is_some() {
            "store.advertise_addr"
        } else {
            "store.addr"
        };
        let text = format!(
            "other stores cannot reach {advertised}: set store.advertise_addr (--advertise-addr) \
             to a reachable host and port"
        );
        reject(builder, path, text);
    }
}

/// An error unless `small` is less than `large`.
fn require_less(
    builder: &mut Builder,
    small: (&str, Duration),
    large: (&str, Duration),
    why: &str,
) {
    if small.1 < large.1 || !all_valid(builder, &[small.0, large.0]) {
        return;
    }
    let (path, other) = last_set_first(builder, large.0, small.0);
    let (low, high) = (show_duration(small.1), show_duration(large.1));
    let text = if path == large.0 {
        format!("{high} must be more than {other} ({low}): {why}")
    } else {
        format!("{low} must be less than {other} ({high}): {why}")
    };
    reject(builder, path, text);
}

/// A warning unless `small` is less than `large`.
fn warn_unless_less(
    builder: &mut Builder,
    small: (&str, Duration),
    large: (&str, Duration),
    what: &str,
) {
    if small.1 >= large.1 && all_valid(builder, &[small.0, large.0]) {
        let (low, high) = (show_duration(small.1), show_duration(large.1));
        builder
            .warnings
            .push(format!("{} ({low}) is not less than {} ({high}): {what}", small.0, large.0));
    }
}

fn all_valid(builder: &Builder, paths: &[&str]) -> bool {
    paths.iter().all(|path| builder.is_sound(path))
}

/// Orders two conflicting keys, starting with the one that was set last. On a tie, keeps the argument order.
fn last_set_first<'a>(builder: &Builder, first: &'a str, second: &'a str) -> (&'a str, &'a str) {
    if builder.origin(second) > builder.origin(first) { (second, first) } else { (first, second) }
}

fn reject(builder: &mut Builder, path: &str, text: String) {
    builder.reject(path, Problem::Inconsistent(text));
}
