//! The kinds of event. Their names are a released interface, and `docs/reference/diagnostics.md` lists them.

use rdb_proto::events::{Event, Severity};

/// A kind of event. Its name is `GROUP.WHAT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// The group, a dot and a word.
    pub name: &'static str,
    severity: Severity,
}

macro_rules! kinds {
    ($($constant:ident: $name:literal, $severity:ident;)*) => {
        $(#[doc = $name] pub const $constant: Kind = Kind { name: $name, severity: Severity::$severity };)*

        /// Every kind, with those of a group next to each other.
        pub const ALL: &[Kind] = &[$($constant),*];
    };
}

kinds! {
    CLUSTER_CREATED: "cluster.created", Info;
    CLUSTER_RECOVERED: "cluster.recovered", Warning;
    ELECTION_WON: "election.won", Info;
    QUORUM_LOST: "quorum.lost", Error;
    QUORUM_RESTORED: "quorum.restored", Info;
    STORE_STARTED: "store.started", Info;
    STORE_RESTARTED: "store.restarted", Warning;
    STORE_STOPPED: "store.stopped", Info;
    STORE_FAILED: "store.failed", Error;
    STORE_UNREACHABLE: "store.unreachable", Warning;
    STORE_REACHABLE: "store.reachable", Info;
    STORE_DISK_FULL: "store.disk_full", Error;
    STORE_DISK_FREED: "store.disk_freed", Info;
    STORE_DISK_SLOW: "store.disk_slow", Error;
    STORE_DISK_RECOVERED: "store.disk_recovered", Info;
    STORE_CLOCK_SKEWED: "store.clock_skewed", Warning;
    STORE_CLOCK_CORRECTED: "store.clock_corrected", Info;
    STORE_CORRUPT: "store.corrupt", Error;
    STORE_INTACT: "store.intact", Info;
    STORE_REBUILDING: "store.rebuilding", Warning;
    MEMBER_JOINING: "member.joining", Info;
    MEMBER_JOINED: "member.joined", Info;
    MEMBER_LEAVING: "member.leaving", Info;
    MEMBER_REMOVED: "member.removed", Info;
    MEMBER_ABANDONED: "member.abandoned", Warning;
    MEMBER_PROMOTED: "member.promoted", Info;
    MEMBER_DEMOTED: "member.demoted", Info;
    MEMBER_CHANGED: "member.changed", Info;
    PLACEMENT_CHANGED: "placement.changed", Info;
    PLACEMENT_PAUSED: "placement.paused", Warning;
    PLACEMENT_RESUMED: "placement.resumed", Info;
    REGION_CREATED: "region.created", Info;
    REGION_MOVING: "region.moving", Info;
    REGION_MOVED: "region.moved", Info;
    REGION_SPLITTING: "region.splitting", Info;
    REGION_SPLIT: "region.split", Info;
    REGION_MERGED: "region.merged", Info;
    REGION_DELETED: "region.deleted", Info;
    NAMESPACE_CREATED: "namespace.created", Info;
    NAMESPACE_CHANGED: "namespace.changed", Info;
    NAMESPACE_DELETED: "namespace.deleted", Info;
    SWITCH_STARTED: "switch.started", Info;
    SWITCH_FINISHED: "switch.finished", Info;
    SWITCH_ABORTED: "switch.aborted", Warning;
    SWITCH_ROLLED_BACK: "switch.rolled_back", Info;
    BACKUP_SENT: "backup.sent", Info;
    BACKUP_FAILED: "backup.failed", Warning;
    BACKUP_STORED: "backup.stored", Info;
    PRIMARY_ANNOUNCED: "primary.announced", Info;
    ZONES_PREFERRED: "zones.preferred", Info;
    RESTORE_STARTED: "restore.started", Info;
    RESTORE_FINISHED: "restore.finished", Info;
    RESTORE_ABORTED: "restore.aborted", Warning;
    AUTH_ENABLED: "auth.enabled", Info;
    AUTH_TOKEN_CREATED: "auth.token_created", Info;
    AUTH_TOKEN_ROTATED: "auth.token_rotated", Info;
    AUTH_TOKEN_REVOKED: "auth.token_revoked", Info;
}

impl Kind {
    /// An event of this kind, with no id, time or subject yet.
    pub fn event(self, message: String) -> Event {
        let severity = self.severity.into();
        Event { kind: self.name.to_owned(), severity, message, ..Event::default() }
    }

    /// Whether the event has this kind.
    pub fn is_of(self, event: &Event) -> bool {
        event.kind == self.name
    }
}

/// The group of a kind's name.
pub fn group(kind: &str) -> &str {
    kind.split_once('.').map_or(kind, |(group, _)| group)
}

/// The name of a severity in JSON and in filters.
pub fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Info => "info",
        Severity::Warning => "warning",
        Severity::Error => "error",
    }
}

/// Parses the name of a severity, in any case.
pub fn parse_severity(name: &str) -> Result<Severity, String> {
    let mut all = [Severity::Info, Severity::Warning, Severity::Error].into_iter();
    let found = all.find(|severity| name.eq_ignore_ascii_case(severity_name(*severity)));
    found.ok_or_else(|| "it must be info, warning or error".to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_kind_is_documented() {
        let page = include_str!("../../../../docs/reference/diagnostics.md");
        for kind in super::ALL {
            assert!(page.contains(&format!("`{}`", kind.name)), "{}", kind.name);
        }
    }
}
