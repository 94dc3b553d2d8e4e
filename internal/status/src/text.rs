//! Formats sizes, durations, times and modes.

use rdb_proto::{convert, raft};
use std::time::{Duration, UNIX_EPOCH};

/// A size in binary units.
pub fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut unit = 0;
    let mut size = bytes as f64;
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        size /= 1024.0;
        unit += 1;
    }
    match unit {
        0 => format!("{bytes} B"),
        _ if size < 10.0 => format!("{size:.1} {}", UNITS[unit]),
        _ => format!("{size:.0} {}", UNITS[unit]),
    }
}

/// A duration, in milliseconds if it is short.
pub fn age(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{ms}ms"),
        _ => uptime(ms),
    }
}

/// A duration in whole seconds, minutes, hours or days.
pub fn uptime(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7_200 => format!("{}m", seconds / 60),
        7_200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// A Unix time in RFC 3339 form.
pub fn utc(unix_ms: u64) -> String {
    // Times after the year 9999 cannot be formatted.
    let since_1970 = Duration::from_millis(unix_ms.min(253_402_300_799_999));
    humantime::format_rfc3339_millis(UNIX_EPOCH + since_1970).to_string()
}

/// The name of a mode.
pub fn mode(wire: i32) -> &'static str {
    convert::mode(wire).map_or("unspecified", |mode| mode.as_str())
}

/// The name of a namespace's state in a mode switch.
pub fn state(wire: i32) -> &'static str {
    match raft::State::try_from(wire).unwrap_or_default() {
        raft::State::Stable => "stable",
        raft::State::Switching => "switching",
        raft::State::Sealing => "sealing",
        raft::State::Unspecified => "unspecified",
    }
}

/// A number of replicas, where 0 stands for one on every store.
pub fn replicas(count: u32) -> String {
    if count == 0 { "all".to_owned() } else { count.to_string() }
}

/// Formats ids as `store 3` or `stores 1, 2`.
pub fn stores(ids: &[u32]) -> String {
    let noun = if ids.len() == 1 { "store" } else { "stores" };
    format!("{noun} {}", Vec::from_iter(ids.iter().map(u32::to_string)).join(", "))
}

/// The warning for a number of replicas that tolerates no failure.
pub fn too_few_replicas(replicas: u32) -> Option<String> {
    let text = match replicas {
        1 => "with one replica, a namespace is lost with the disk of its store",
        2 => "with two replicas, a strong namespace stops if either store fails: use three",
        _ => return None,
    };
    Some(text.to_owned())
}

/// The warning for an eventual namespace that only some stores hold.
pub fn needs_a_replica(namespace: &str, replicas: u32) -> String {
    format!(
        "with --replicas {replicas}, a store that reaches no replica of {namespace} rejects its eventual reads and writes: \
         use `flaredb ns update {namespace} --replicas all` if every store must serve it in a partition"
    )
}

/// The advice for the rollback of a switch that makes no progress.
pub fn stuck_rollback(namespace: &str) -> String {
    format!(
        "it cannot finish until its regions have a quorum; start the missing stores. If they are lost for good, see \
         `rdb-server --recover`, or give up the data with `flaredb ns delete {namespace}`"
    )
}
