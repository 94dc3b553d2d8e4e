//! Times single large commands, and the longest wait of a write to another key meanwhile.

use super::data::{Kind, Loader, with_members};
use super::removal::longest_write_ms;
use super::{System, Testbed};
use crate::floor::{Bound, Floor};
use crate::host;
use crate::record::Record;
use rdb_load::Measurement;
use rdb_testkit::Error;
use std::time::Duration;

/// The longest wait for a command's work in the background.
const SETTLE: Duration = Duration::from_secs(30);

pub(super) async fn measure(testbed: &Testbed<'_>, record: &mut Record) -> Result<(), Error> {
    // The sizes are given for a million elements.
    let scaled = |size: u64| size * testbed.suite.types.elements.min(1_000_000) / 1_000_000;
    let [members, scores, keys, deleted, items, fields] =
        [1_000_000, 500_000, 170_000, 70_000, 40_000, 20_000].map(scaled);
    let commands = [
        (format!("SMEMBERS of {members}"), "SMEMBERS set".to_owned()),
        (format!("COPY of {members} members"), "COPY set copy".to_owned()),
        (
            format!("ZREMRANGEBYSCORE of half of {scores}"),
            format!("ZREMRANGEBYSCORE scores 1 {}", scores / 2),
        ),
        (format!("RENAME of {fields} fields of 1 kB"), "RENAME hash renamed".to_owned()),
        (format!("LREM amid {items} items of 1 kB"), "LREM list 1 middle".to_owned()),
        (format!("SADD of {}", members / 10), with_members("SADD ids", 0..members / 10, "")),
        (
            format!("SET of {} kB", members / 100),
            format!("SET large {}", "x".repeat(10 * members as usize)),
        ),
        (format!("DEL of {deleted} keys"), with_members("DEL", 0..deleted, "")),
        (format!("FLUSHDB of {} keys", keys - deleted), "FLUSHDB".to_owned()),
    ];
    for (index, System { servers, addrs }) in testbed.systems().enumerate() {
        let (loader, writer) =
            (Loader::connect(addrs[0], 1000).await?, Loader::connect(addrs[0], 1).await?);
        loader.fill(Kind::Set, "set", 0..members).await?;
        loader.fill(Kind::SortedSet, "scores", 0..scores).await?;
        loader.fill(Kind::Hash, "hash", 0..fields).await?;
        loader.fill(Kind::List, "list", 0..items).await?;
        loader.call::<()>(&format!("LSET list {} middle", items / 2)).await?;
        loader.call_each("MSET", 0..keys, " value").await?;
        for (at, (name, line)) in commands.iter().enumerate() {
            host::wait_idle(&servers.pids, SETTLE).await;
            let (mut waited_ms, mut measured) = (0.0, Measurement::default());
            let measuring = async {
                let command =
                    async { loader.repeat(&[line], Duration::ZERO).await.map(|it| measured = it) };
                waited_ms = longest_write_ms(&writer, command).await?;
                Ok(measured.clone())
            };
            record.sample(1, name, &servers.name, servers, measuring).await?;
            let share = waited_ms * 1e3 / measured.max_us as f64;
            println!("  the longest SET of another key took {waited_ms:.0} ms");
            if index == 0 && at < 3 {
                record.floors.push(Floor::new(
                    format!("longest SET beside {name}, over its time"),
                    share,
                    "x",
                    Bound::AtMost(0.1),
                ));
            }
        }
    }
    Ok(())
}
