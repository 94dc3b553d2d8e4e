//! Runs operations on a plain map, which the differential test holds equal to Valkey.
//!
//! Its clock stands still. A key or field with a short time to live, or one that a cache may evict, can instead vanish at any time.

use super::Op;
use super::generator::SCRIPT;
use super::namespace::Policies;
use crate::clock::EPOCH_MS;
use bytes::{Buf, Bytes};
use rdb_cases::frame::error_code;
use rdb_cases::{Command, Frame};
use rdb_proto::raft::{Eviction, EvictionOrder};
use rdb_redis::memory::Memory;
use rdb_redis::output::Output;
use rdb_redis::storage::Storage;
use rdb_redis::table;
use rdb_types::Record;
use rdb_types::collection::MEMBER_AT;
use std::hash::{Hash, Hasher};
use xxhash_rust::xxh3::Xxh3;

/// Whether a deadline is within the run.
pub(crate) fn is_soon(deadline_ms: u64) -> bool {
    (1..EPOCH_MS + 1_000_000).contains(&deadline_ms)
}

#[derive(Clone)]
pub(super) struct Model {
    memory: Memory,
    evict: Eviction,
    is_resp3: bool,
}

/// Removes what may differ between a store and the model.
pub(super) fn comparable(op: &Op, replies: Vec<Frame>) -> Vec<Frame> {
    let normalize =
        |(command, reply): (&Command, Frame)| match (command.normalize)(error_code(reply)) {
            // A command that has blocked ends with a null array.
            Frame::Line(b'*', text) => Frame::Line(b'$', text),
            reply => reply,
        };
    op.commands.iter().zip(replies).map(normalize).collect()
}

impl Model {
    pub(super) fn new(policies: &Policies, is_resp3: bool) -> Model {
        let mut memory = Memory::default();
        (memory.now_ms, memory.default_ttl_ms) =
            (EPOCH_MS as i64, policies.ttl.map(|it| it.as_millis() as i64));
        memory.read_count = (policies.evict_order == EvictionOrder::Frequency as i32).then_some(0);
        Model { memory, evict: policies.evict, is_resp3 }
    }

    pub(super) fn run(&mut self, op: &Op) -> Vec<Frame> {
        // Committing each command checks a transaction's view of its own writes too.
        let replies = op.commands.iter().filter_map(|command| {
            let (mut args, mut output) = (
                Vec::from_iter(command.args.iter().map(|it| Bytes::copy_from_slice(it))),
                Output::default(),
            );
            if table::named(&args[0])
                .is_some_and(|it| it.is_fcall() || it.name.starts_with("evalsha"))
            {
                (args[0], args[1]) = ("eval".into(), SCRIPT.into());
            }
            self.memory.execute(&args).encode(self.is_resp3, &mut output);
            Frame::read(&mut output.reader())
        });
        comparable(op, replies.collect())
    }

    fn rows(&self, key: &[u8], record: &Record) -> impl Iterator<Item = (Bytes, Record)> {
        let cleared_at = record.header().map(|it| it.cleared_at);
        let all =
            self.memory.rows(key, &(Bytes::new()..Bytes::from_static(&[0xff])), false).flatten();
        all.filter(move |(_, row)| cleared_at.is_some_and(|it| row.timestamp > it))
    }

    fn records(&self) -> impl Iterator<Item = (Bytes, Record)> {
        self.memory.scan(&[]).into_iter().flatten().flatten()
    }

    /// The states in which one of these keys, or one of their fields, has vanished.
    pub(super) fn losses(&self, is_used: impl Fn(&Bytes) -> bool) -> Vec<Model> {
        let mut removals = Vec::new();
        for (key, record) in self.records().filter(|(key, _)| is_used(key)) {
            let may_vanish = match self.evict {
                Eviction::None => is_soon(record.expires_at_ms),
                Eviction::AllkeysLru => true,
                _ => record.expires_at_ms > 0,
            };
            removals.extend(may_vanish.then(|| vec!["del".into(), key.clone()]));
            let fields = self.rows(&key, &record).filter(|(_, row)| is_soon(row.expires_at_ms));
            removals
                .extend(fields.map(|(subkey, _)| {
                    vec!["hdel".into(), key.clone(), subkey.slice(MEMBER_AT..)]
                }));
        }
        let after = |args: Vec<Bytes>| {
            let mut next = self.clone();
            next.memory.execute(&args);
            next
        };
        removals.into_iter().map(after).collect()
    }

    /// Equal for states that differ only in their timestamps.
    pub(super) fn digest(&self) -> u64 {
        let mut hasher = Xxh3::new();
        for (key, record) in self.records() {
            let value =
                record.header().map_or((0, record.value.clone()), |it| (it.count, it.fields));
            (&key, record.kind as u8, record.expires_at_ms, value).hash(&mut hasher);
            self.rows(&key, &record)
                .for_each(|(subkey, row)| (subkey, row.value, row.expires_at_ms).hash(&mut hasher));
        }
        hasher.finish()
    }
}
