//! Redis jobs that each add a key and list its group, and `FLUSHDB`. A flush and eviction are also tried against protection.
//!
//! The jobs of a burst name different keys, so their batches overlap. Only the commit's check of the listing orders them.

use super::jobs::{run, send};
use crate::client::{CALL_TIMEOUT, Client, Workload};
use crate::features::Counts;
use crate::invariants::outcomes::Outcomes;
use crate::operator::Operator;
use futures::future::join_all;
use rand::RngExt;
use rdb_proto::raft::{Eviction, SetQuota};
use rdb_redis::reply::Reply;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

pub(crate) const LISTED: &str = "listed";
/// Every key starts with this.
pub(crate) const KEY_PREFIX: &str = "{listed";
const NAME: &str = "listings are serializable";
const PROTECTED: &str = "a protected namespace is neither flushed nor made a cache";
const GROUPS: usize = 4;

/// The only client of its namespace.
pub(crate) struct Listings {
    operator: Operator,
    counts: Counts,
    groups: [Group; GROUPS],
    last_id: u64,
    /// Whether a flush may still be applied. Any key may then be missing.
    is_flush_in_flight: bool,
    /// Whether a request to lift the protection may still be applied.
    may_lift: bool,
}

#[derive(Default)]
struct Group {
    additions: Outcomes,
    /// The ids that were acknowledged after the last flush began.
    required: BTreeSet<u64>,
    flushed: BTreeSet<u64>,
}

impl Workload for Listings {
    async fn step(&mut self, client: &mut Client) {
        match client.rng.random_range(0..20) {
            0 => self.flush(client).await,
            1 => self.flush_while_protected(client).await,
            _ => self.burst(client).await,
        }
    }
}

impl Listings {
    pub(crate) fn new(operator: Operator, counts: Counts) -> Listings {
        let (groups, last_id, is_flush_in_flight, may_lift) = Default::default();
        Listings { operator, counts, groups, last_id, is_flush_in_flight, may_lift }
    }

    /// The flush goes to any store, whose metadata may lag. Later listings show that it has removed nothing.
    async fn flush_while_protected(&mut self, client: &mut Client) {
        if self.may_lift || self.operator.protect(LISTED, true).await.is_err() {
            return;
        }
        let store = client.pick_store();
        let result = client.env.net.call(store, CALL_TIMEOUT, run(LISTED, "FLUSHDB")).await;
        match result {
            Ok(replies) if is_protected(&replies) => self.counts.add("flushes refused"),
            Ok(replies) => {
                client.env.findings.report(PROTECTED, format!("store {store}: {replies:?}"))
            }
            Err(error) => self.is_flush_in_flight |= error.maybe_applied,
        }
        let (namespace, evict) = (LISTED.to_owned(), Some(Eviction::AllkeysLru.into()));
        let cache = SetQuota { namespace, max_keys: Some(1), evict, ..Default::default() };
        match self.operator.set_quota(cache).await {
            Ok(()) => client
                .env
                .findings
                .report(PROTECTED, "it has accepted a quota that evicts".to_owned()),
            Err(why) if why.contains("--no-protect") => self.counts.add("evictions refused"),
            Err(_) => {}
        }
        self.may_lift = self.operator.protect(LISTED, false).await.is_err();
    }

    async fn flush(&mut self, client: &mut Client) {
        let store = client.pick_store();
        let result = client.env.net.call(store, CALL_TIMEOUT * 5, run(LISTED, "FLUSHDB")).await;
        // The protection may not have been lifted.
        if result.as_ref().is_ok_and(|replies| is_protected(replies)) {
            return;
        }
        let error = result.as_ref().err();
        client.trace_call(format_args!("flush at store {store}"), error.map(|it| &*it.reason));
        self.is_flush_in_flight |= error.is_some_and(|it| it.maybe_applied);
        for group in &mut self.groups {
            group.required.clear();
            if result.is_ok() {
                group.flushed.append(&mut group.additions.acknowledged);
            }
        }
        result.iter().for_each(|_| self.counts.add("flushes"));
    }

    async fn burst(&mut self, client: &mut Client) {
        let number = client.rng.random_range(0..GROUPS);
        let (prefix, group) = (format!("{KEY_PREFIX}{number}}}"), &mut self.groups[number]);
        let jobs = [(); 3].map(|()| {
            self.last_id += 1;
            (self.last_id, client.pick_store(), client.rng.random_range(0..15))
        });
        let results = jobs.map(async |(id, store, delay_ms)| {
            sleep(Duration::from_millis(delay_ms)).await;
            let job = format!("SET {prefix}{id} v; KEYS {prefix}*");
            (id, send(client, (LISTED, store), "add and list", &job).await)
        });
        let mut lists = Vec::new();
        for (id, result) in join_all(results).await {
            match result {
                Ok(replies) => lists.push((id, ids_in(&replies, &prefix))),
                Err(error) if error.maybe_applied => {}
                Err(_) => drop(group.additions.rejected.insert(id)),
            }
        }
        for (id, found) in &lists {
            let mut required = BTreeSet::from([*id]);
            if !self.is_flush_in_flight {
                required.extend(&group.required);
                required.extend(lists.iter().filter(|it| !it.1.contains(id)).map(|it| it.0));
            }
            let verdict = match found.iter().find(|it| group.flushed.contains(it)) {
                Some(old) => Err(format!("key {old} has survived a flush")),
                None => group.additions.check("key", &required, found),
            };
            client.env.findings.check(NAME, verdict.map_err(|why| format!("job {id}: {why}")));
            self.counts.add("listings");
        }
        group.required.extend(lists.iter().map(|it| it.0));
        group.additions.acknowledged.extend(lists.iter().map(|it| it.0));
    }
}

/// The ids in the reply to `KEYS`. Any other reply has none, and so lacks the job's own.
fn ids_in(replies: &[Reply], prefix: &str) -> Vec<u64> {
    let [_, Reply::Array(keys)] = replies else { return Vec::new() };
    let id_of = |key: &Reply| match key {
        Reply::Bulk(key) => str::from_utf8(key).ok()?.strip_prefix(prefix)?.parse().ok(),
        _ => None,
    };
    keys.iter().filter_map(id_of).collect()
}

fn is_protected(replies: &[Reply]) -> bool {
    matches!(replies, [Reply::Error(text)] if text.contains("--no-protect"))
}
