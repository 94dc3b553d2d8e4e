//! A job, its evaluation on a snapshot, and its result.

use super::errors::too_late;
use super::storage::from_abort;
use crate::Redis;
use crate::channels::Channels;
use crate::store::Snapshot;
use bytes::Bytes;
use prost::Message as _;
use rdb_proto::raft::{
    self, JobResult,
    job_result::{Published, Tracked},
};
use rdb_redis::acl::Rules;
use rdb_redis::changes::{Changes, Message, Needs};
use rdb_redis::command::Command;
use rdb_redis::db::{Db, Wait};
use rdb_redis::monitoring::{Activity, Seen};
use rdb_redis::packed;
use rdb_redis::parse::Args;
use rdb_redis::reply::Reply;
use rdb_redis::storage::{Budget, Server};
use rdb_redis::table;
use rdb_request::context::RequestContext;
use rdb_runtime::error::{Error, Outcome};
use rdb_runtime::tasks::in_place;
use rdb_types::Reason;
use rdb_types::counter::parse_integer;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// Differs from every version. It stands for that of a write that is not committed yet.
pub(super) const UNCOMMITTED: u64 = u64::MAX;
/// Longer replies from another store are not decoded on a worker.
const INLINE_PACKED_BYTES: usize = 256 << 10;

pub(crate) type Watched = BTreeMap<Bytes, Option<raft::job::Mark>>;

#[derive(Clone, Default)]
pub(crate) struct Job {
    pub(crate) commands: Vec<(&'static Command, Args)>,
    pub(crate) watched: Watched,
    /// Whether a conflict or a lack of memory may be an error, because the caller can run the commands one by one.
    pub(crate) is_optional: bool,
    /// Whether it is a `MULTI`.
    pub(crate) is_transaction: bool,
    /// Whether its connection may start the next job before this one has ended. It then commits even without writes.
    pub(crate) is_linked: bool,
    /// Whether the caller waits if its only command blocks.
    pub(crate) may_block: bool,
    /// Whether its store has a client in `MONITOR`.
    pub(crate) is_monitored: bool,
    /// Whether its client may cache the replies.
    pub(crate) is_tracked: bool,
    /// Its connection if that has asked for `NOLOOP`, or 0.
    pub(crate) writer: u64,
    /// The number that its client has selected. The store that runs it may map the numbers differently.
    pub(crate) database: Option<i64>,
    /// For a script without keys on the Cluster port, the shards that its store owns.
    pub(crate) owned: Option<Box<rdb_types::ShardSet>>,
    /// The blocked client whose turn this is, or 0.
    pub(crate) waiter: u64,
    /// The shard that gave the waiter its turn.
    pub(crate) turn_in: Option<rdb_request::shard::ShardRef>,
    /// Whether a follower has sent it after a conflict. It may do so again, so the job runs only where its id is recorded.
    pub(crate) is_for_leader: bool,
    /// In an eventual namespace, the request id of its commit. That commit compares nothing, because a failed compare
    /// would use up the id.
    pub(crate) request_id: Option<Bytes>,
}

/// The result of a job.
#[derive(Default)]
pub(crate) struct Done {
    /// `None` if a watched key has changed.
    pub(crate) replies: Option<Vec<Reply>>,
    /// The messages that the client's store must send.
    pub(crate) published: Vec<Message>,
    /// See [`super::messages`].
    pub(crate) first_message_id: u64,
    /// The number of messages that the leader has sent instead.
    pub(crate) sent_messages: u64,
    /// Set if the caller must wait. The reply is then that of a timeout.
    pub(crate) blocked: Option<raft::Blocked>,
    pub(crate) has_written: bool,
    /// The highest level that its commands asked for.
    pub(crate) needs: Needs,
    /// Whether it has used keys outside the group of its first. That is known only for a script or a command without keys.
    pub(super) crosses_groups: bool,
    pub(crate) activity: Activity,
}

/// The surroundings of one evaluation.
#[derive(Clone, Copy)]
pub(super) struct Setting<'a> {
    pub(super) redis: &'a Redis,
    pub(super) server: &'a dyn Server,
    pub(super) snapshot: &'a dyn Snapshot,
    pub(super) budget: &'a dyn Budget,
    pub(super) deadline: Instant,
}

/// Whether the command can wait for data.
pub(crate) fn is_blocking(command: &Command) -> bool {
    matches!(command.name, "blpop" | "brpop" | "blmove" | "brpoplpush" | "blmpop")
        || matches!(command.name, "bzpopmin" | "bzpopmax" | "bzmpop" | "xread" | "xreadgroup")
}

impl Job {
    pub(crate) fn of(commands: Vec<(&'static Command, Args)>) -> Job {
        Job { commands, ..Job::default() }
    }

    pub(super) fn parse(commands: Vec<Vec<Bytes>>) -> Result<Job, Error> {
        let find = |args: Vec<Bytes>| {
            if args.is_empty() {
                return Err(Error::invalid("command", "a command is empty"));
            }
            match table::find(&args) {
                Ok(command) => Ok((command, args)),
                Err(rdb_redis::reply::Failure::Command(text)) => {
                    Err(Error::invalid("command", text))
                }
                Err(rdb_redis::reply::Failure::Abort(abort)) => Err(from_abort(abort)),
            }
        };
        commands.into_iter().map(find).collect::<Result<_, _>>().map(Job::of)
    }

    pub(super) fn may_write(&self) -> bool {
        self.commands.iter().any(|(command, _)| command.writes)
    }

    /// Whether it neither writes, watches nor waits.
    pub(crate) fn only_reads(&self) -> bool {
        let has_block =
            |(_, args): &(_, Args)| args.iter().any(|it| it.eq_ignore_ascii_case(b"block"));
        let may_wait = self.may_block && self.commands.iter().any(has_block);
        !self.may_write() && !self.is_linked && !may_wait && self.watched.is_empty()
    }

    /// The keys that the arguments name. A script may use others too.
    pub(super) fn keys(&self) -> BTreeSet<Bytes> {
        self.named_keys().into_iter().collect()
    }

    /// Like [`Job::keys`], with any repeats.
    pub(super) fn named_keys(&self) -> Vec<Bytes> {
        let mut keys = Vec::new();
        self.commands.iter().for_each(|(it, args)| keys.extend_from_slice(&it.keys_of(args)));
        keys
    }

    /// The keys that it watches, or names in a command that may read them. Other writes cannot conflict with the rest.
    pub(super) fn read_keys(&self) -> Vec<Bytes> {
        let is_blind = |(command, args): &&(&Command, Args)| {
            matches!((command.name, args.len()), ("mset" | "setex" | "psetex", _) | ("set", 3))
        };
        let mut keys = Vec::from_iter(self.watched.keys().cloned());
        let reading = self.commands.iter().filter(|it| !is_blind(it));
        reading.for_each(|(it, args)| keys.extend_from_slice(&it.keys_of(args)));
        keys
    }

    /// Runs the job after those that made `changes`. After an error, the caller must roll them back.
    pub(super) fn evaluate(&self, setting: Setting, changes: &mut Changes) -> Result<Done, Error> {
        let may_stray = |(command, _): &(&Command, Args)| command.finds_keys_as_it_runs();
        if !self.commands.iter().any(may_stray) || self.only(&["randomkey"]).is_some() {
            return self.run(setting, changes);
        }
        setting.snapshot.enter_group(self.first_key());
        let done = self.run(setting, changes);
        let has_strayed = setting.snapshot.leave_group();
        done.map(|done| Done { crosses_groups: has_strayed && !self.is_optional, ..done })
    }

    fn run(&self, setting: Setting, changes: &mut Changes) -> Result<Done, Error> {
        let Setting { redis, server, snapshot, budget, deadline } = setting;
        let is_overwritten = self.watched.keys().any(|key| changes.writes.contains_key(key));
        let (context, caller, namespace) = snapshot.caller();
        let channels =
            Channels { redis, context, caller: caller.clone(), namespace, counts_locally: false };
        let earlier = |id| redis.known_cursor(id, namespace).map(|it| it.key);
        let is_selected = |given: &[u8]| {
            given == namespace.as_bytes()
                || parse_integer(given).is_some_and(|it| Some(it) == self.database)
        };
        changes.notices.is_on |= self.may_write() && snapshot.notifies();
        changes.notices.writer = self.writer;
        let rules = caller.rules().map(|(name, rules)| (name, Rules::of(rules)));
        // The connection has checked the commands, but a blocked one may have waited through a change of the rules.
        if let Some((name, rules)) = rules.as_ref().filter(|_| self.may_block)
            && let Some(denial) = self.commands.iter().find_map(|it| rules.check(it.0, &it.1).err())
        {
            return Err(Error::permission_denied(denial.explain(name)));
        }
        let mut db = Db::new(server, snapshot, budget, changes);
        db.user = rules.as_ref().map(|(name, rules)| (*name, rules));
        db.is_tracked = self.is_tracked;
        db.is_selected = &is_selected;
        db.monitored_bytes = self.is_monitored.then_some(0);
        db.cursors.earlier = Some(&earlier);
        db.is_read_only = !self.may_write() && !self.is_linked;
        db.channels = Some(&channels);
        for (key, mark) in &self.watched {
            db.read(key).map_err(from_abort)?;
            if is_overwritten
                || !snapshot.offers(Needs::Atomics)
                || snapshot.has_changed(key, *mark)?
            {
                return Ok(Done::default());
            }
        }
        let replies = self.commands.iter().map(|(command, args)| {
            if Instant::now() >= deadline {
                return Err(too_late());
            }
            let reply = command.run(&mut db, args).map_err(from_abort)?;
            db.hold(reply.size()).map(|()| reply).map_err(from_abort)
        });
        let replies = Some(replies.collect::<Result<_, _>>()?);
        db.cursors
            .open()
            .for_each(|cursor| redis.save_cursor(cursor, 0, (namespace, rdb_types::ShardSet::ALL)));
        let wait = db.wait.take().filter(|_| self.may_block);
        let activity = std::mem::take(&mut db.activity);
        // A missing grant must show now, and not when the first element arrives.
        if wait.is_some() && self.may_write() {
            self.keys()
                .iter()
                .try_for_each(|key| snapshot.check_write(key, None))
                .map_err(from_abort)?;
        }
        // Otherwise the waiters of a consumer group would wake each other forever.
        if wait.is_some() && self.waiter != 0 {
            changes.roll_back();
        }
        Ok(Done {
            replies,
            blocked: wait.map(|wait| blocked(wait, snapshot, changes)).transpose()?,
            has_written: changes.has_new_writes(),
            needs: changes.needs,
            crosses_groups: false,
            activity,
            first_message_id: 0,
            sent_messages: 0,
            published: std::mem::take(&mut changes.published),
        })
    }
}

/// The caller sets the arrival.
fn blocked(wait: Wait, snapshot: &dyn Snapshot, changes: &Changes) -> Result<raft::Blocked, Error> {
    snapshot.require(Needs::Strong).map_err(from_abort)?;
    let seen = |key: Bytes| {
        let version = match changes.writes.contains_key(&key) {
            true => UNCOMMITTED,
            false => snapshot.get(&key).map_err(from_abort)?.map_or(0, |record| record.timestamp.0),
        };
        Ok(raft::blocked::Key { key, version })
    };
    Ok(raft::Blocked {
        keys: wait.keys.into_iter().map(seen).collect::<Result<_, Error>>()?,
        r#type: wait.kind as i32,
        timeout_us: wait.timeout.map(|it| u64::try_from(it.as_micros()).unwrap_or(u64::MAX)),
        repeat: Some(raft::Arguments { arguments: wait.repeat }),
        arrival: 0,
    })
}

impl Done {
    /// The reply of a job with one command.
    pub(crate) fn into_reply(self) -> Reply {
        self.replies.and_then(|mut replies| replies.pop()).unwrap_or(Reply::Nil)
    }

    /// The approximate size of its replies and messages.
    pub(super) fn size(&self) -> usize {
        self.replies
            .iter()
            .flatten()
            .map(Reply::size)
            .chain(self.published.iter().map(Message::size))
            .sum()
    }

    pub(super) fn into_wire(self) -> JobResult {
        let published = self.published.into_iter();
        let pack =
            |all: Vec<Reply>| in_place(Reply::are_large(&all), || packed::pack(&Reply::Array(all)));
        JobResult {
            replies: self.replies.map(pack).unwrap_or_default(),
            has_written: self.has_written,
            positions: Vec::new(),
            needs: self.needs as u32,
            crosses_groups: self.crosses_groups,
            published: published
                .map(|Message { is_shard, channel, payload, also_in }| Published {
                    is_shard,
                    channel,
                    payload,
                    also_in,
                })
                .collect(),
            blocked: self.blocked,
            first_message_id: self.first_message_id,
            sent_messages: self.sent_messages,
            hits: self.activity.hits,
            misses: self.activity.misses,
            script_calls: self.activity.script_calls,
            tracked: self
                .activity
                .tracked
                .into_iter()
                .map(|(key, Seen { version, expires_at_ms })| Tracked {
                    key,
                    version,
                    expires_at_ms,
                })
                .collect(),
        }
    }

    pub(super) fn from_wire(context: &RequestContext, result: JobResult) -> Result<Done, Error> {
        context.record_positions(result.positions);
        let is_large = result.replies.len() > INLINE_PACKED_BYTES;
        let replies = match in_place(is_large, || packed::unpack(result.replies.clone())) {
            Some(Reply::Array(replies)) => Some(replies),
            None if result.replies.is_empty() => None,
            _ => return Err(super::errors::unexpected()),
        };

        Ok(Done {
            replies,
            has_written: result.has_written,
            needs: Needs::from_number(result.needs),
            crosses_groups: result.crosses_groups,
            published: super::messages::from_wire(result.published),
            blocked: result.blocked,
            first_message_id: result.first_message_id,
            sent_messages: result.sent_messages,
            activity: Activity {
                hits: result.hits,
                misses: result.misses,
                script_calls: result.script_calls,
                tracked: result
                    .tracked
                    .into_iter()
                    .map(|Tracked { key, version, expires_at_ms }| {
                        (key, Seen { version, expires_at_ms })
                    })
                    .collect(),
            },
        })
    }
}

/// The result of a job that has been applied, or `None` if it has not.
pub(super) fn recorded(snapshot: &dyn Snapshot, id: &Bytes) -> Result<Option<JobResult>, Error> {
    let lost = || {
        let text = "the command was applied, but its reply was lost in a leader change";
        Error::new(Reason::RequestIdExpired, text).outcome(Outcome::Unknown)
    };
    let decode = |result: Bytes| match result.is_empty() {
        true => Err(lost()),
        false => JobResult::decode(result).map_err(|_| lost()),
    };
    snapshot.job_result(id)?.map(decode).transpose()
}
