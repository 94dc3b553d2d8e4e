//! Reads the contents of a key as a set of facts, and accounts for those that concurrent eventual writes have lost.

use super::{Call, Op, describe};
use crate::clock::EPOCH_MS;
use bytes::Bytes;
use rdb_cases::frame::exact;
use rdb_cases::{Command, Frame};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const NAME: &str = "a write is visible, merged, overwritten or listed";

/// Returns a type, an element and its value for each fact. A deadline is rounded, to 0 if it is within the run.
const READ: &str = "-- facts
local key, facts = KEYS[1], {}
local kind = redis.call('type', key).ok
local function deadline(of, name, at)
  if at > 0 then table.insert(facts, {of, name, tostring(math.floor((at - ARGV[1]) / 1e7 + 0.5))}) end
end
local function add(name, value) table.insert(facts, {kind, name, value}) end
local function pairs_of(all) for at = 1, #all, 2 do add(all[at], all[at + 1]) end end
if kind == 'string' then add('', redis.call('get', key))
elseif kind == 'list' then add('', table.concat(redis.call('lrange', key, 0, -1), ','))
elseif kind == 'stream' then add('', cmsgpack.pack(redis.call('xrange', key, '-', '+'), redis.call('xinfo', 'groups', key)))
elseif kind == 'set' then for _, member in ipairs(redis.call('smembers', key)) do add(member, '') end
elseif kind == 'zset' then pairs_of(redis.call('zrange', key, 0, -1, 'withscores'))
elseif kind == 'hash' then
  pairs_of(redis.call('hgetall', key))
  local names = redis.call('hkeys', key)
  for at, ms in ipairs(redis.call('hpexpiretime', key, 'fields', #names, unpack(names))) do deadline('field ttl', names[at], ms) end
end
deadline('ttl', '', redis.call('pexpiretime', key))
return facts";

/// The keys and elements that are listed as conflicts. The element of a string is empty.
pub(crate) type Listed = BTreeSet<(Bytes, Bytes)>;

pub(super) fn read(key: &Bytes) -> Op {
    let args =
        vec!["EVAL_RO".into(), READ.into(), "1".into(), key.to_vec(), EPOCH_MS.to_string().into()];
    Op {
        commands: vec![Command { args, normalize: exact }],
        keys: [key.clone()].into(),
        ..Op::default()
    }
}

type Fact<'a> = [&'a [u8]; 3];

fn facts_in(reply: &Frame) -> BTreeSet<Fact<'_>> {
    reply.items().iter().map(|it| [0, 1, 2].map(|at| it.items()[at].bytes())).collect()
}

/// Whether the key or one of its fields expires within the run.
pub(super) fn expires_soon(reply: &Frame) -> bool {
    facts_in(reply).iter().any(|[kind, _, value]| kind.ends_with(b"ttl") && value == b"0")
}

impl Call {
    /// The replies to its reads of a key's facts.
    pub(super) fn views_of(&self, key: &[u8]) -> Vec<&Frame> {
        let replies = self.op.commands.iter().zip(self.replies.iter().flatten());
        replies.filter(|(it, _)| matches!(&it.args[..], [_, code, _, of, _] if code == READ.as_bytes() && of == key)).map(|it| it.1).collect()
    }

    fn may_merge(&self) -> bool {
        let mut words = self.op.commands.iter().flat_map(|it| &it.args);
        words.any(|it| {
            it.starts_with(b"PF") || it.windows(4).any(|it| it == b"INCR" || it == b"DECR")
        })
    }
}

/// Checks calls that each read their keys before and after they write. The last call on each key is its final read.
/// Returns the number of facts that were checked.
pub(super) fn check(calls: &[Call], listed: &Listed) -> Result<usize, String> {
    let mut checked = 0;
    for key in BTreeSet::from_iter(calls.iter().flat_map(|it| &it.op.keys)) {
        let calls = Vec::from_iter(calls.iter().filter(|it| it.op.keys.contains(key)));
        if calls
            .iter()
            .any(|it| it.replies.is_none() || it.views_of(key).into_iter().any(expires_soon))
        {
            continue;
        }
        let merges = calls.iter().any(|it| it.may_merge());
        let facts = |view| {
            let values = facts_in(view).into_iter().filter(|it| !it[0].ends_with(b"ttl"));
            BTreeSet::from_iter(
                values.map(|[kind, name, value]| [kind, name, if merges { &[] } else { value }]),
            )
        };
        let (mut written, mut explained) = (BTreeMap::new(), BTreeSet::new());
        for call in &calls {
            match &Vec::from_iter(call.views_of(key).into_iter().map(facts))[..] {
                [before, after] => {
                    written.extend(after.difference(before).map(|it| (*it, call)));
                    explained.extend(before.difference(after).copied());
                }
                last => explained.extend(last.iter().flatten().copied()),
            }
        }
        checked += written.len();
        let is_listed = |name| listed.contains(&(key.clone(), Bytes::copy_from_slice(name)));
        if let Some((fact, call)) =
            written.iter().find(|(it, _)| !explained.contains(*it) && !is_listed(it[1]))
        {
            let fact = fact.map(|it| it.escape_ascii().to_string());
            return Err(format!(
                "{fact:?} of {}, written at {} ms, is lost:{}",
                key.escape_ascii(),
                call.began_ms,
                describe(calls.iter().copied())
            ));
        }
    }
    Ok(checked)
}
