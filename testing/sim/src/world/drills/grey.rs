//! A store that seems healthy, but whose disk hangs or whose metadata is old.

use super::{FOR_GOOD_MS, KEYS, World, put};
use crate::client::CALL_TIMEOUT;
use crate::invariants::kept::Writes;
use crate::invariants::liveness;
use crate::outages::Outage;
use crate::workload::jobs::run;
use futures::future::join_all;
use rdb_proto::raft::change_placement::Change;
use rdb_redis::reply::Reply;
use rdb_types::Mode;
use std::time::Duration;
use tokio::time::sleep;

const RESUMES: &str = "writes avoid a hung disk";
const OWNS: &str = "a shard serves only its own keys";

impl World {
    pub(super) async fn hang_leaders_disk(&mut self) -> Option<()> {
        let name = "hung";
        self.create(name, Mode::Strong).await?;
        // A disk that was slow must have been fast for a while to stand in for another.
        self.during(sleep(Duration::from_secs(3))).await?;
        let leader = self.operator.leader(self.operator.region_of(name)?)?.0;
        let store = self.pick(&Vec::from_iter(self.ids().into_iter().filter(|it| *it != leader)));
        let limit_ms = self.trace.now_ms() + 5_000;
        self.outages.begin(Outage::HangDisk, &[leader], FOR_GOOD_MS);
        loop {
            let is_in_time = self.trace.now_ms() < limit_ms;
            let Err(error) = self.call(store, || put(name, KEYS[0], 2)).await? else { break };
            self.expect(
                RESUMES,
                is_in_time,
                format!("the disk of store {leader} hangs, and store {store} answers {error:?}"),
            )?;
        }
        self.counts.add("failovers from a hung disk");
        Some(())
    }

    /// A store misses that a namespace is sharded and split. It gets commands for both halves as it returns.
    pub(super) async fn shard_unnoticed(&mut self) -> Option<()> {
        let (name, operator) = ("unnoticed", self.operator.clone());
        let mode = if self.options.seed.is_multiple_of(3) { Mode::Eventual } else { Mode::Strong };
        self.create_unsharded(name, mode).await?;
        self.settle_map().await?;
        let (holders, others) = self.holders(name)?;
        let store = self.pick(&others);
        // The split leaves behind the index rows of the sets that have just expired.
        let expiring = String::from_iter(
            (1..16).map(|at| format!("SADD x{at} m; PEXPIRE x{at} {}; ", 30 * at)),
        );
        self.run_job(name, store, &(expiring + "SADD expiring m; PEXPIRE expiring 1000; SADD y m"))
            .await?;
        self.outages.begin(Outage::Isolate, &[store], FOR_GOOD_MS);
        self.command(|| operator.change(Change::MakeSharded(name.to_owned()))).await?;
        self.split(name).await?;
        let is_split = |it: &World| {
            (it.replicas_of(name).len() >= 6).then_some(()).ok_or(format!("{name} does not split"))
        };
        let verdict = self.poll((0, liveness::WITHIN_MS), is_split).await?;
        self.findings.check(liveness::NAME, verdict);
        let calls = ["RENAME y c", "GET z; SET b new"]
            .map(|it| operator.net.call(store, CALL_TIMEOUT * 3, run(name, it)));
        self.outages.heal();
        let results = self.during(join_all(calls)).await?;
        self.settle_map().await?;
        let mut found = self.run_job(name, holders[0], "EXISTS y c").await?;
        found.extend(self.run_job(name, holders[0], "EXISTS b").await?);
        let is_kept =
            found[0] == Reply::Integer(1) && (results[1].is_err() || found[1] == Reply::Integer(1));
        if self.eventual_ledger.with_writes(Writes::clocks_are_right) {
            self.check_rows(name, Some("expiring")).await?;
        }
        self.counts.add("unnoticed splits");
        self.expect(
            OWNS,
            is_kept,
            format!("store {store} answered {results:?}, and left {found:?}"),
        )
    }
}
