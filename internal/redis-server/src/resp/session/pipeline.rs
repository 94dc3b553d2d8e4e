//! Merges neighbouring commands of a pipeline, so that they share a commit or a read barrier.
//!
//! Merged commands run as one job, or in a sharded namespace as one for each shard. A job that fails has applied nothing,
//! unless its outcome is unknown. Its commands then run one by one, so each gets its own result.
//!
//! # Invariants
//!
//! - The commands of one shard run in order.
//! - A write to a queue follows the earlier commands in all shards, because its consumer expects to find their writes.

use super::super::atomic;
use super::{Failure, Job, Reply, Session, direct, is_blocking, may_name_database};
use crate::jobs::is_contended;
use crate::store::Namespace;
use bytes::Bytes;
use rdb_redis::command::{Command, Handler};
use rdb_redis::parse::{self, Args};
use rdb_redis::{pubsub, table};
use rdb_request::shard::ShardRef;
use rdb_types::Sharding;
use std::collections::{BTreeMap, VecDeque};

pub(in crate::resp) const MAX_COMMANDS: usize = 512;
/// The most bytes of arguments, unless the last command exceeds it.
const MAX_BYTES: usize = 256 << 10;
/// This many plain reads or writes in a row are worth a batch of their own, which is cheaper and cannot conflict.
const LONG_DIRECT_RUN: usize = 128;
/// After a failure that may pass, this many commands run one by one before the others are merged again.
const SINGLY_AFTER_CONFLICT: usize = 16;

type Commands = Vec<(&'static Command, Args)>;

impl Session {
    /// Runs some commands together, and returns the replies that are next in order. Any later ones go to
    /// [`Session::merged`]. Returns none if the first command must run by itself.
    pub(super) async fn run_together(&mut self, commands: &mut VecDeque<Args>) -> Vec<Reply> {
        if !self.flights.is_empty() {
            let replies = Box::pin(self.end_flight(commands)).await;
            if !replies.is_empty() {
                return replies;
            }
        }
        if !self.merged.is_empty() {
            let ready = self.merged.iter().take_while(|it| it.is_some()).count();
            commands.drain(..ready);
            return self.merged.drain(..ready).flatten().collect();
        }
        if self.runs_singly() {
            return Vec::new();
        }
        if commands.len() > 1 && self.unmerged == 0 {
            let whole = ShardRef::whole(&self.namespace);
            let namespace = self.shared.redis.store.namespace(&whole);
            let merged = self.mergeable(commands, namespace);
            if merged.len() > 1 {
                let jobs = match namespace.and_then(|it| it.sharding) {
                    Some(sharding) => divide(merged, sharding, |key| {
                        self.shared.redis.store.map().shard_for(&whole, key)
                    }),
                    None => vec![(None, merged.into_iter().enumerate().unzip())],
                };
                let replies = Box::pin(self.run_merged(jobs, commands)).await;
                if !replies.is_empty() || !self.merged.is_empty() {
                    return replies;
                }
            }
        }
        // Only a job reports its reads and its writer.
        if self.tracking.is_some() {
            return Vec::new();
        }
        let replies = direct::run(self, commands).await;
        self.unmerged = self.unmerged.saturating_sub(replies.len());
        replies
    }

    /// Like [`Session::run_together`], for at most the first `count` commands.
    pub(super) async fn run_leading(
        &mut self,
        commands: &mut VecDeque<Args>,
        count: usize,
    ) -> Vec<Reply> {
        let mut leading = VecDeque::from_iter(commands.drain(..count));
        let replies = self.run_together(&mut leading).await;
        leading.into_iter().rev().for_each(|args| commands.push_front(args));
        replies
    }

    /// The leading commands that can be one job. There are none if [`direct`] serves them better.
    fn mergeable(&self, commands: &VecDeque<Args>, namespace: Option<Namespace>) -> Commands {
        let store = &self.shared.redis.store;
        let now_ms = store.cluster_ms();
        let first = commands
            .front()
            .and_then(|args| direct::batch_of(args, now_ms))
            .filter(|_| self.tracking.is_none());
        let is_like_first =
            |args: &&Args| first.is_some() && direct::batch_of(args, now_ms) == first;
        let direct_run = commands.iter().take(LONG_DIRECT_RUN).take_while(is_like_first).count();
        if direct_run == LONG_DIRECT_RUN.min(commands.len()) {
            return Vec::new();
        }
        // A rate quota would count the job only once.
        if namespace.is_some_and(|it| it.quota.max_rate != 0) {
            return Vec::new();
        }
        let merges_direct = namespace.is_some();
        let found = mergeable(commands.iter(), |args| {
            merges_direct || direct::batch_of(args, now_ms).is_none()
        });
        Some(found).filter(|it| it.len() > direct_run).unwrap_or_default()
    }

    async fn run_merged(&mut self, jobs: Vec<Part>, commands: &mut VecDeque<Args>) -> Vec<Reply> {
        let count = jobs.iter().map(|(_, (positions, _))| positions.len()).sum();
        if count < 2 {
            return Vec::new();
        }
        let split = |(shard, (positions, commands)): Part| {
            (positions, (shard, Job { is_optional: true, ..Job::of(commands) }))
        };
        let (positions, jobs): (Vec<_>, Vec<_>) = jobs.into_iter().map(split).unzip();
        let (mut all, mut most_unmerged) = (vec![None; count], usize::MAX);
        for (positions, result) in positions.into_iter().zip(atomic::submit_all(self, jobs).await) {
            let replies = match result {
                Ok(done) => done.replies.unwrap_or_default(),
                Err(error) if error.is_unknown() => {
                    vec![Failure::Api(error).into(); positions.len()]
                }
                Err(error) => {
                    if is_contended(&error) || error.is_transient() {
                        most_unmerged = SINGLY_AFTER_CONFLICT;
                    }
                    Vec::new()
                }
            };
            positions.into_iter().zip(replies).for_each(|(at, reply)| all[at] = Some(reply));
        }
        let ready = all.iter().take_while(|it| it.is_some()).count();
        let later = all.split_off(ready);
        match later.iter().any(Option::is_some) {
            true => self.merged = later.into(),
            false => self.unmerged = later.len().min(most_unmerged),
        }
        commands.drain(..ready);
        all.into_iter().flatten().collect()
    }
}

/// The leading commands that can be one job, while `accepts` takes them.
pub(super) fn mergeable<'a>(
    commands: impl Iterator<Item = &'a Args>,
    accepts: impl Fn(&Args) -> bool,
) -> Commands {
    let mut bytes = 0;
    let found = commands.take(MAX_COMMANDS).map_while(|args| {
        let command = table::find(args).ok().filter(|_| bytes < MAX_BYTES)?;
        bytes += parse::size(args);
        let is_data = matches!(command.handler, Handler::Data(_))
            && !is_blocking(command)
            && (command.name != "memory" || args.len() > 2);
        (is_data && !pubsub::has(command) && !may_name_database(command, args) && accepts(args))
            .then(|| (command, args.clone()))
    });
    found.collect()
}

/// The commands of one job, with their positions in the pipeline, and its shard if its keys may be in several groups.
type Part = (Option<ShardRef>, (Vec<usize>, Commands));

/// Divides the leading commands of a sharded namespace into jobs.
fn divide(
    mut commands: Commands,
    sharding: Sharding,
    shard_of: impl Fn(&Bytes) -> ShardRef,
) -> Vec<Part> {
    let is_queue_write =
        |command: &Command| command.name.contains("push") || command.name == "xadd";
    // The shards of the commands that a write to a queue must follow.
    let (mut shards, mut prerequisites) = (Vec::new(), Vec::new());
    for (command, args) in &commands {
        let keys = command.keys_of(args);
        // Only a job of one group can check the keys that a command finds as it runs.
        let Some(first) = keys.first().filter(|_| !command.finds_keys_as_it_runs()) else {
            break;
        };
        let shard = shard_of(first);
        if keys.iter().any(|key| !sharding.together(key, first))
            || (is_queue_write(command) && prerequisites.iter().any(|it| *it != shard))
        {
            break;
        }
        if !is_queue_write(command) && !prerequisites.contains(&shard) {
            prerequisites.push(shard.clone());
        }
        shards.push(shard);
    }
    let first = commands.iter().find_map(|(command, args)| command.first_key(args)).cloned();
    let is_in_group = |(command, args): &&(&Command, Args)| {
        let is_like_first =
            |key: &Bytes| first.as_ref().is_some_and(|it| sharding.together(it, key));
        let keys = command.keys_of(args);
        !keys.is_empty() && keys.iter().all(is_like_first)
    };
    let in_group = commands.iter().take_while(is_in_group).count();
    if in_group >= shards.len() {
        commands.truncate(in_group);
        return vec![(None, commands.into_iter().enumerate().unzip())];
    }
    let mut parts = BTreeMap::<_, (Vec<_>, Commands)>::new();
    for (shard, command) in shards.into_iter().zip(commands.into_iter().enumerate()) {
        parts.entry(Some(shard)).or_default().extend([command]);
    }
    parts.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The positions in each job. Keys that start with `a` are in shard 1, and the others in shard 2.
    fn divided(pipeline: &str) -> Vec<(bool, Vec<usize>)> {
        let commands = pipeline.split("; ").map(|line| {
            let args = Args::from_iter(line.split(' ').map(|it| Bytes::from(it.to_owned())));
            (table::find(&args).unwrap(), args)
        });
        let shard_of =
            |key: &Bytes| ShardRef::from_wire(if key[0] == b'a' { "n#1" } else { "n#2" });
        let parts = divide(commands.collect(), Sharding::RANGES, shard_of).into_iter();
        parts.map(|(shard, (positions, _))| (shard.is_some(), positions)).collect()
    }

    #[test]
    fn commands_are_divided_by_shard_until_one_must_wait() {
        let both = [(true, vec![0, 2]), (true, vec![1])];
        let after =
            ["MSET a1 1 a2 2", "EVAL script 1 a1", "RANDOMKEY", "LPUSH a1 x", "XADD b1 * f v"];
        for last in after {
            assert_eq!(divided(&format!("HSET a1 f v; GET b1; INCR a2; {last}")), both, "{last}");
        }
        assert_eq!(divided("LPUSH a1 x; LPUSH b1 x; LPUSH a2 x"), both);
        assert_eq!(divided("HSET a1 f v; LPUSH a2 x"), [(true, vec![0, 1])]);
    }

    #[test]
    fn scripts_merge_within_one_group() {
        assert_eq!(divided("GET a{1}x; EVAL s 1 a{1}y; GET a2"), [(false, vec![0, 1])]);
        assert_eq!(divided("GET a1; EVAL s 0"), [(false, vec![0])]);
    }
}
