//! A second client writes, or an operator switches, halfway through an eventual command that is applied in steps.

use super::World;
use crate::client::CALL_TIMEOUT;
use crate::invariants::liveness;
use crate::operator::eventually;
use crate::workload::jobs::{numbers_of, run};
use futures::future::join;
use rdb_redis::reply::Reply;
use rdb_types::Mode;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const KEEPS: &str = "a large command keeps a later write";
const MOVES: &str = "concurrent renames keep each element, or list it as a conflict";
const WHOLE: &str = "a switch finds a gap between large commands";
/// A large command, the write, and a read that must give 7.
const RACES: [[&str; 3]; 2] = [
    ["ZREMRANGEBYSCORE {k}a 0 1", "ZADD {k}a 7 49", "ZSCORE {k}a 49"],
    ["RENAME {k}a {k}b", "SET {k}b 7", "GET {k}b"],
];

impl World {
    pub(super) async fn write_between_steps(&mut self) -> Option<()> {
        let (name, net) = ("stepped", self.client_net.clone());
        self.create_unsharded(name, Mode::Eventual).await?;
        self.settle_map().await?;
        let store = self.pick(&self.holders(name)?.0);
        let members = String::from_iter((10..90).map(|it| format!(" {} {it}", it / 25)));
        for [large, write, read] in RACES {
            self.run_job(name, store, &format!("ZADD {{k}}a{members}")).await?;
            let call = async |job, after_ms| {
                sleep(Duration::from_millis(after_ms)).await;
                net.call(store, CALL_TIMEOUT * 2, run(name, job)).await
            };
            let (Ok(_), Ok(_)) = self.during(join(call(large, 0), call(write, 30))).await? else {
                break;
            };
            let found = self.run_job(name, store, read).await?;
            self.expect(
                KEEPS,
                numbers_of(&found) == Ok(vec![vec![7]]),
                format!("{write} during {large} leaves {found:?}"),
            )?;
            self.counts.add("writes during large commands");
        }
        Some(())
    }

    /// Another store renames the target of a `RENAME` as soon as it has a part of it.
    pub(super) async fn rename_twice(&mut self) -> Option<()> {
        let (name, net) = ("contested", self.client_net.clone());
        self.create_unsharded(name, Mode::Eventual).await?;
        self.settle_map().await?;
        let [first, second, ..] = self.holders(name)?.0[..] else { return Some(()) };
        let members = String::from_iter((10..30).map(|it| format!(" {it}")));
        self.run_job(name, first, &format!("SADD {{k}}a{members}")).await?;
        let call = |store, job| net.call(store, CALL_TIMEOUT * 2, run(name, job));
        let again = async {
            let give_up = Instant::now() + CALL_TIMEOUT;
            let mut replies = Vec::new();
            while replies != [Reply::ok()] && Instant::now() < give_up {
                replies = call(second, "RENAME {k}b {k}c").await.ok()?;
            }
            Some(())
        };
        let (Ok(_), Some(())) = self.during(join(call(first, "RENAME {k}a {k}b"), again)).await?
        else {
            return Some(());
        };
        let give_up = Instant::now() + liveness::WITHIN;
        loop {
            let found = self.run_job(name, second, "SUNION {k}a {k}b {k}c").await?;
            let (kept, listed) =
                (numbers_of(&found).unwrap_or_default().concat(), self.conflicts_of(name));
            let is_listed = |it: &u64| listed.iter().any(|(_, member)| *member == it.to_string());
            let lost = Vec::from_iter((10..30).filter(|it| !kept.contains(it) && !is_listed(it)));
            if lost.is_empty() || Instant::now() > give_up {
                if !listed.is_empty() {
                    self.counts.add("renames of half-written keys");
                }
                return self.expect(MOVES, lost.is_empty(), format!("{lost:?} are gone"));
            }
            self.during(sleep(Duration::from_millis(200))).await?;
        }
    }

    pub(super) async fn switch_among_renames(&mut self) -> Option<()> {
        let (name, net, operator) = ("renamed", self.client_net.clone(), self.operator.clone());
        self.create_unsharded(name, Mode::Eventual).await?;
        self.settle_map().await?;
        let store = self.pick(&self.holders(name)?.0);
        let members = String::from_iter((10..50).map(|it| format!(" {it}")));
        self.run_job(name, store, &format!("SADD {{k}}a{members}")).await?;
        let is_strong = || {
            operator
                .tables()
                .namespace(name)
                .is_some_and(|it| it.mode() == rdb_proto::kv::Mode::Strong)
        };
        let renames = async {
            let give_up = Instant::now() + liveness::WITHIN;
            for job in ["RENAME {k}a {k}b", "RENAME {k}b {k}a"].into_iter().cycle() {
                if is_strong() || Instant::now() > give_up {
                    break;
                }
                drop(net.call(store, CALL_TIMEOUT * 2, run(name, job)).await);
            }
        };
        let switch = eventually(liveness::WITHIN, || operator.switch_to(name, Mode::Strong, None));
        let ((), asked) = self.during(join(renames, switch)).await?;
        self.expect(WHOLE, is_strong(), format!("the switch has not ended: {asked:?}"))?;
        let found = self.run_job(name, store, "SCARD {k}a; SCARD {k}b").await?;
        let is_whole = [[40, 0], [0, 40]].iter().any(|it| found == it.map(Reply::Integer));
        self.expect(WHOLE, is_whole, format!("the two sets have {found:?} members"))
    }
}
