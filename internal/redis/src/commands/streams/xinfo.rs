//! `XINFO`.

use super::format::{self, GroupRow};
use super::group::Group;
use super::id::StreamId;
use super::stream::{Stream, array, entry_reply};
use super::{bad_subcommand_options, limit, no_group, subcommand};
use crate::args::{integer, word};
use crate::collection::tag;
use crate::db::Db;
use crate::reply::{Abort, Outcome, Reply, err, help};
use bytes::Bytes;

const SUBCOMMANDS: &[(&str, i64)] = &[("stream", -3), ("groups", 3), ("consumers", 4), ("help", 2)];

const HELP: &[&str] = &[
    "CONSUMERS <key> <group>",
    "    List the consumers of a group.",
    "GROUPS <key>",
    "    List the groups of a stream.",
    "STREAM <key> [FULL [COUNT <count>]]",
    "    Describe a stream. FULL adds its entries, groups and consumers.",
];

const DEFAULT_FULL_COUNT: usize = 10;

pub(super) fn xinfo(db: &mut Db, args: &[Bytes]) -> Outcome {
    let subject = subcommand(args, SUBCOMMANDS)?;
    if subject == "help" {
        return Ok(help("XINFO", HELP));
    }
    let Some(stream) = Stream::open(db, &args[2])? else {
        return err("no such key");
    };
    let options: Vec<String> = args[3..].iter().take(4).map(|arg| word(arg)).collect();
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    Ok(match (subject, &options[..]) {
        ("groups", _) => array(db, groups(db, &stream)?.map(|group| Ok(group_summary(&group?))))?,
        ("consumers", _) => match Group::open(db, &args[2], &args[3])? {
            Some(group) => consumers(db, &group)?,
            None => return Err(no_group(&args[2], &args[3])),
        },
        (_, []) => summary(db, &stream)?,
        (_, ["full"]) => full(db, &stream, DEFAULT_FULL_COUNT)?,
        (_, ["full", "count", _]) => match integer(&args[5])? {
            ..0 => full(db, &stream, DEFAULT_FULL_COUNT)?,
            count => full(db, &stream, limit(count))?,
        },
        _ => return bad_subcommand_options(args),
    })
}

fn groups(db: &Db, stream: &Stream) -> Result<impl Iterator<Item = Result<Group, Abort>>, Abort> {
    let (keys, count) = (tag::all(tag::STREAM_GROUP), stream.state.groups as usize);
    Ok(db.collect_rows(&stream.collection, keys, false, count)?.into_iter().map(|(key, row)| {
        Ok(Group::of(stream.clone(), &format::split_key::<0>(key)?.1, GroupRow::decode(row)?))
    }))
}

/// The fields that both forms of `XINFO STREAM` start with. There is no radix tree: each entry counts as a key of it.
fn counters(stream: &Stream) -> impl Iterator<Item = (&'static str, Reply)> {
    [
        ("length", stream.len().into()),
        ("radix-tree-keys", stream.len().into()),
        ("radix-tree-nodes", (stream.len() + 1).into()),
        ("last-generated-id", stream.state.last.into()),
        ("max-deleted-entry-id", stream.state.max_deleted.into()),
        ("entries-added", stream.state.entries_added.into()),
        ("recorded-first-entry-id", stream.state.first.into()),
    ]
    .into_iter()
}

fn summary(db: &Db, stream: &Stream) -> Result<Reply, Abort> {
    let entry = |id| stream.entry(db, id)?.map_or(Ok(Reply::Nil), |it| entry_reply((id, it)));
    Ok(Reply::named(counters(stream).chain([
        ("groups", stream.state.groups.into()),
        ("first-entry", entry(stream.state.first)?),
        ("last-entry", entry(stream.state.top)?),
    ])))
}

fn progress(group: &Group) -> [(&'static str, Reply); 3] {
    [
        ("last-delivered-id", group.row.last_delivered.into()),
        ("entries-read", group.row.entries_read.map_or(Reply::Nil, Reply::from)),
        ("lag", group.stream.lag(&group.row).map_or(Reply::Nil, Reply::Integer)),
    ]
}

fn group_summary(group: &Group) -> Reply {
    let sizes = [
        ("name", Reply::Bulk(group.name.clone())),
        ("consumers", group.row.consumers.into()),
        ("pending", group.row.pending.count.into()),
    ];
    Reply::named(sizes.into_iter().chain(progress(group)))
}

fn consumers(db: &Db, group: &Group) -> Result<Reply, Abort> {
    let since = |ms: i64| db.now.wall_ms().saturating_sub(ms).max(0);
    let consumers = group.consumers(db)?.into_iter().map(|(name, consumer)| {
        Ok(Reply::named([
            ("name", Reply::Bulk(name)),
            ("pending", consumer.pending.count.into()),
            ("idle", Reply::Integer(since(consumer.seen_ms))),
            ("inactive", Reply::Integer(consumer.active_ms.map_or(-1, since))),
        ]))
    });
    array(db, consumers)
}

fn full(db: &Db, stream: &Stream, count: usize) -> Result<Reply, Abort> {
    let entries = stream.entries(db, StreamId::ALL, false).take(count);
    let groups = groups(db, stream)?.map(|group| full_group(db, &group?, count));
    Ok(Reply::named(counters(stream).chain([
        ("entries", array(db, entries.map(|entry| entry_reply(entry?)))?),
        ("groups", array(db, groups)?),
    ])))
}

fn full_group(db: &Db, group: &Group, count: usize) -> Result<Reply, Abort> {
    let pending = group.pending(db, StreamId::ALL, false).take(count).map(|entry| {
        let (id, entry) = entry?;
        let (consumer, time) = (Reply::Bulk(entry.consumer), Reply::Integer(entry.delivered_ms));
        Ok(Reply::Array(vec![id.into(), consumer, time, entry.deliveries.into()]))
    });
    let consumers = group.consumers(db)?.into_iter().map(|(name, consumer)| {
        let pending = group.pending_of(db, &consumer, StreamId::ALL).take(count).map(|entry| {
            let (id, entry) = entry?;
            let time = Reply::Integer(entry.delivered_ms);
            Ok(Reply::Array(vec![id.into(), time, entry.deliveries.into()]))
        });
        Ok(Reply::named([
            ("name", Reply::Bulk(name)),
            ("seen-time", Reply::Integer(consumer.seen_ms)),
            ("active-time", Reply::Integer(consumer.active_ms.unwrap_or(-1))),
            ("pel-count", consumer.pending.count.into()),
            ("pending", array(db, pending)?),
        ]))
    });
    let name = [("name", Reply::Bulk(group.name.clone()))];
    Ok(Reply::named(name.into_iter().chain(progress(group)).chain([
        ("pel-count", group.row.pending.count.into()),
        ("pending", array(db, pending)?),
        ("consumers", array(db, consumers)?),
    ])))
}
