//! Words the commands that carry over the settings on which an application relies: eviction, and keyspace notifications.

use super::side::Pair;
use rdb_proto::EVICTION_POLICIES;
use rdb_types::keyspace::Classes;

/// The settings of a Redis server.
pub(super) struct Settings {
    /// The policy and `maxmemory`, if it has a policy.
    pub(super) eviction: Option<(String, u64)>,
    /// `notify-keyspace-events`, if it has been read.
    pub(super) events: Option<String>,
}

impl Settings {
    /// `selected_as` is the number of the pair's namespace.
    pub(super) fn for_import(
        &self,
        Pair { namespace, limits, .. }: &Pair,
        selected_as: Option<u32>,
        dry_run: bool,
    ) -> Vec<String> {
        let mut notes = Vec::new();
        if let Some((policy, bytes)) = self.eviction.as_ref().filter(|_| !limits.quota.evicts()) {
            let nearest =
                if policy.starts_with("volatile") { "volatile-lru" } else { "allkeys-lru" };
            let ours = EVICTION_POLICIES.into_iter().find(|it| it == policy).unwrap_or(nearest);
            let size = if *bytes > 0 { format!(" --max-bytes {bytes}") } else { String::new() };
            notes.push(format!("the source has maxmemory {bytes} and maxmemory-policy {policy} for all its databases, which is not copied. After the copy, run: flaredb ns update {namespace}{size} --evict {ours}"));
        }
        match (&self.events, selected_as) {
            (None, _) if dry_run => notes.push("the source's user may not run CONFIG GET, so check notify-keyspace-events yourself: it is not copied".to_owned()),
            (Some(events), _) if lacks(&limits.keyspace_events, events) => {
                let set = format!("CONFIG SET notify-keyspace-events '{events}'");
                let command = selected_as.map_or_else(|| format!("SELECT {namespace}, then {set}"), |it| format!("redis-cli -n {it} {set}"));
                notes.push(format!("the source sends keyspace notifications, which is not copied. After the copy, run on a store's Redis port: {command}"));
            }
            _ => {}
        }
        notes
    }

    pub(super) fn for_export(&self, Pair { namespace, limits, .. }: &Pair) -> Vec<String> {
        let (mut notes, quota, events) = (Vec::new(), limits.quota, &limits.keyspace_events);
        match &self.eviction {
            Some((policy, bytes @ 1..)) => notes.push(format!("the target evicts keys beyond {bytes} bytes ({policy}), also those that it has now")),
            _ if quota.evicts() => notes.push(format!("namespace {namespace} is a cache, which is not copied. Give the target a maxmemory, and run there: CONFIG SET maxmemory-policy {}", quota.evict().as_str())),
            _ => {}
        }
        if lacks(self.events.as_deref().unwrap_or_default(), events) {
            notes.push(format!("namespace {namespace} sends keyspace notifications, which is not copied. Run on the target: CONFIG SET notify-keyspace-events '{events}'"));
        }
        notes
    }
}

fn lacks(target: &str, source: &str) -> bool {
    !source.is_empty() && target.parse::<Classes>().ok() != source.parse().ok()
}
