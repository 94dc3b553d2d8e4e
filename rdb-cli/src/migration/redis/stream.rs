//! Reads a stream from the source: its state and groups, its entries, then each group's consumers and pending entries.
//!
//! In this order, an entry that is delivered meanwhile can be delivered again by the copy, but is not skipped.

use super::connection::Connection;
use super::reply::{Failure, Reply, unexpected};
use crate::records::now_ms;
use bytes::Bytes;
use rdb_proto::collections::element::{
    Consumer, Entry, Field, Group, Kind as Contents, Pending, StreamId, StreamState,
};

#[derive(Default)]
pub(super) struct Position {
    step: Step,
    /// The id at which the next page of entries, or of pending entries, starts.
    start: StreamId,
    /// Entries that are added later are not followed.
    last_id: StreamId,
    /// The groups that are not finished. The last is the current one.
    groups: Vec<Group>,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Step {
    #[default]
    State,
    Entries,
    Consumers,
    Pending,
}

impl Position {
    pub(super) fn is_done(&self) -> bool {
        self.step == Step::Consumers && self.groups.is_empty()
    }

    pub(super) fn command(&self, key: Bytes, count: Bytes) -> Vec<Bytes> {
        let [start, end] =
            [self.start, self.last_id].map(|id| Bytes::from(format!("{}-{}", id.ms, id.sequence)));
        match self.step {
            Step::State => vec!["XINFO".into(), "STREAM".into(), key],
            Step::Entries => vec!["XRANGE".into(), key, start, end, "COUNT".into(), count],
            Step::Consumers => vec!["XINFO".into(), "CONSUMERS".into(), key, self.group()],
            Step::Pending => vec!["XPENDING".into(), key, self.group(), start, end, count],
        }
    }

    /// Decodes the reply to [`Position::command`], and moves past it.
    pub(super) fn advance(
        &mut self,
        connection: &mut Connection,
        key: &[u8],
        reply: Reply,
        count: usize,
    ) -> Result<Vec<Contents>, Failure> {
        let (step, name, now_ms) = (self.step, self.group(), now_ms() as i64);
        if step == Step::State {
            let state = state(Named::of(reply)?)?;
            let groups = connection.call(&[b"XINFO", b"GROUPS", key])?.array()?.into_iter();
            self.groups = groups.map(|it| group(Named::of(it)?)).collect::<Result<_, _>>()?;
            (self.step, self.last_id) = (Step::Entries, state.last_id.unwrap_or_default());
            let groups = self.groups.iter().cloned().map(Contents::Group);
            return Ok([Contents::State(state)].into_iter().chain(groups).collect());
        }
        let decode = |item| match step {
            Step::Entries => entry(item),
            Step::Consumers => consumer(Named::of(item)?, name.clone(), now_ms),
            _ => pending(item, name.clone(), now_ms),
        };
        let page = reply.array()?.into_iter().map(decode).collect::<Result<Vec<_>, _>>()?;
        let last = match page.last().filter(|_| page.len() >= count) {
            Some(Contents::Entry(Entry { id, .. }) | Contents::Pending(Pending { id, .. })) => *id,
            _ => None,
        };
        match last.and_then(successor) {
            Some(next) => self.start = next,
            None => {
                self.start = StreamId::default();
                self.step = if step == Step::Consumers { Step::Pending } else { Step::Consumers };
                self.groups.truncate(self.groups.len() - usize::from(step == Step::Pending));
            }
        }
        Ok(page)
    }

    fn group(&self) -> Bytes {
        self.groups.last().map(|group| group.name.clone()).unwrap_or_default()
    }
}

/// Ranges cannot exclude their start before Redis 6.2.
fn successor(StreamId { ms, sequence }: StreamId) -> Option<StreamId> {
    let (sequence, has_wrapped) = sequence.overflowing_add(1);
    Some(StreamId { ms: ms.checked_add(has_wrapped.into())?, sequence })
}

/// The fields of a reply to `XINFO`. Older servers lack some.
struct Named(Vec<(Reply, Reply)>);

impl Named {
    fn of(reply: Reply) -> Result<Named, Failure> {
        reply.pairs().map(Named)
    }

    fn optional(&mut self, name: &'static str) -> Option<Reply> {
        let at = self.0.iter().position(|it| it.0 == Reply::Text(name.into()))?;
        Some(self.0.swap_remove(at).1).filter(|value| *value != Reply::Nil)
    }

    fn required(&mut self, name: &'static str) -> Result<Reply, Failure> {
        self.optional(name).ok_or_else(unexpected)
    }
}

fn id(reply: Reply) -> Result<Option<StreamId>, Failure> {
    let text = reply.text()?;
    let parse = |(ms, sequence): (&str, &str)| {
        Some(StreamId { ms: ms.parse().ok()?, sequence: sequence.parse().ok()? })
    };
    text.split_once('-').and_then(parse).map(Some).ok_or_else(unexpected)
}

fn state(mut info: Named) -> Result<StreamState, Failure> {
    let added = info.optional("entries-added").map_or_else(|| info.required("length"), Ok)?;
    Ok(StreamState {
        last_id: id(info.required("last-generated-id")?)?,
        max_deleted_id: info.optional("max-deleted-entry-id").map_or(Ok(None), id)?,
        entries_added: added.integer()?.unsigned_abs(),
    })
}

fn group(mut info: Named) -> Result<Group, Failure> {
    let entries_read = info.optional("entries-read").map(Reply::integer).transpose()?;
    Ok(Group {
        name: info.required("name")?.bytes()?,
        last_delivered_id: id(info.required("last-delivered-id")?)?,
        entries_read: entries_read.and_then(|count| count.try_into().ok()),
    })
}

fn entry(reply: Reply) -> Result<Contents, Failure> {
    let [entry_id, fields] = reply.tuple()?;
    let field = |(name, value): (Reply, Reply)| {
        Ok(Field { name: name.bytes()?, value: value.bytes()?, expires_at_ms: 0 })
    };
    let fields = fields.pairs()?.into_iter().map(field).collect::<Result<_, _>>()?;
    Ok(Contents::Entry(Entry { id: id(entry_id)?, fields }))
}

fn consumer(mut info: Named, group: Bytes, now_ms: i64) -> Result<Contents, Failure> {
    let idle_ms = info.required("idle")?.integer()?;
    // Before Redis 7.2, `idle` is the time since the last success.
    let inactive_ms = info.optional("inactive").map_or(Ok(idle_ms), Reply::integer)?;
    Ok(Contents::Consumer(Consumer {
        group,
        name: info.required("name")?.bytes()?,
        seen_at_ms: ago(now_ms, idle_ms),
        active_at_ms: (inactive_ms >= 0).then(|| ago(now_ms, inactive_ms)),
    }))
}

fn pending(reply: Reply, group: Bytes, now_ms: i64) -> Result<Contents, Failure> {
    let [entry_id, consumer, idle_ms, deliveries] = reply.tuple()?;
    Ok(Contents::Pending(Pending {
        group,
        id: id(entry_id)?,
        consumer: consumer.bytes()?,
        delivered_at_ms: ago(now_ms, idle_ms.integer()?),
        deliveries: deliveries.integer()?.unsigned_abs(),
    }))
}

fn ago(now_ms: i64, ms: i64) -> i64 {
    now_ms - ms.clamp(0, now_ms)
}
