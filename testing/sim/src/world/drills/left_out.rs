//! A switch to strong leaves a replica out, which holds a write of its own.
//!
//! No store that knows of the switch may use that replica. Once it returns, also after a split, its write can be restored.

use super::{FOR_GOOD_MS, KEYS, World, get, put};
use crate::client::CALL_TIMEOUT;
use crate::features::Feature;
use crate::invariants::{done_or_undone, kept, liveness};
use crate::operator::eventually;
use crate::outages::Outage;
use crate::resp::{Connection, ROOT_SECRET, rejection, words};
use crate::workload::jobs::numbers_of;
use crate::workload::requests::value_of;
use rdb_proto::kv;
use rdb_types::Mode;
use std::time::Duration;
use tokio::time::sleep;

const NO_OLDER_EPOCH: &str = "nothing is served in an older epoch";
const RESTORABLE: &str = "quarantined writes can be restored";
const NAME: &str = "sealed";
const CONFIRMS: &str = "WAIT counts only the stores that have a write";
const SHARED: &str = "HSET y{1}h kept 1 removed 1; SADD y{1}s a; PFADD y{1}p a";
const QUARANTINED: &str =
    "HSET y{1}h kept 2 removed 2; SADD y{1}s b; ZADD y{1}z 3 m; PFADD y{1}p b";
const RESTORED: &str =
    "HEXISTS y{1}h removed; HGET y{1}h kept; SCARD y{1}s; ZSCORE y{1}z m; PFCOUNT y{1}p";

impl World {
    pub(super) async fn leave_replica_out(&mut self) -> Option<()> {
        self.create(NAME, Mode::Eventual).await?;
        let ((holders, others), operator, key) =
            (self.holders(NAME)?, self.operator.clone(), KEYS[1]);
        let planned_move = self.pick_move(&holders);
        let (victim, store) = planned_move.unwrap_or((self.pick(&holders), self.pick(&others)));
        self.run_job(NAME, holders[0], SHARED).await?;
        self.during(sleep(Duration::from_millis(300))).await?;
        self.outages.begin(Outage::Isolate, &[victim], FOR_GOOD_MS);
        let written = self.call(victim, || put(NAME, key, 2)).await?;
        self.expect(
            liveness::NAME,
            written.is_ok(),
            format!("isolated store {victim} answered {written:?}"),
        )?;
        let process = operator.process(victim)?;
        let write = async move {
            // A store's first login waits some seconds for the current users.
            let greeting = format!("AUTH default {ROOT_SECRET}; SELECT {NAME}");
            let open =
                async || Connection::open(&process.api, &greeting).await.map_err(|it| it.message);
            let mut connection = eventually(liveness::WITHIN, open).await?;
            let commands = Vec::from_iter(QUARANTINED.split(';').map(words));
            let replies = connection.exchange(&commands).await.map_err(|it| it.message)?;
            replies.iter().find_map(rejection).map_or(Ok(connection), |it| Err(it.message))
        };
        let written = self.during(process.tasks.spawn(write)).await?.ok()?;
        let mut connection =
            written.map_err(|why| self.findings.report(liveness::NAME, why)).ok()?;

        let is_strong = |it: &World| {
            let tables = it
                .operator
                .process(store)
                .map(|it| it.core.namespaces().tables())
                .unwrap_or_default();
            tables.namespace(NAME).filter(|row| row.mode() == kv::Mode::Strong).map(drop).ok_or(())
        };
        self.command(|| operator.switch_to(NAME, Mode::Strong, Some(victim))).await?;
        let has_switched = self.poll((0, done_or_undone::WITHIN_MS), is_strong).await?.is_ok();
        self.expect(
            done_or_undone::NAME,
            has_switched,
            format!("the switch without store {victim} does not end"),
        )?;

        self.run_job(NAME, store, "HDEL y{1}h removed").await?;
        self.outages.heal();
        self.outages.begin(Outage::Isolate, &[victim, store], FOR_GOOD_MS);
        // The store turns to that replica once it has noticed that the others are silent.
        for _ in 0..3 {
            let read = self.call(store, || get(NAME, key)).await?;
            self.expect(NO_OLDER_EPOCH, read.is_err(), format!("store {store} answered {read:?}"))?;
        }
        self.outages.heal();
        if self.has(Feature::Shards) && planned_move.is_some() {
            self.outages.begin(Outage::Isolate, &[victim], FOR_GOOD_MS);
            // A split waits for all voters.
            let region = operator.region_of(NAME)?;
            self.command(|| operator.move_replica(region, victim, store)).await?;
            self.during(sleep(Duration::from_secs(2))).await?;
            self.split(NAME).await?;
            let is_split = |it: &World| {
                it.replicas_of(NAME)
                    .iter()
                    .any(|(.., peer)| peer.id() != region)
                    .then_some(())
                    .ok_or(())
            };
            let has_split = self.poll((1_000, liveness::WITHIN_MS), is_split).await?.is_ok();
            self.expect(
                liveness::NAME,
                has_split,
                format!("region {region} does not split without store {victim}"),
            )?;
            self.outages.heal();
        }
        self.settle_map().await?;

        let restore = async || {
            let restored = operator
                .cli(store)?
                .restore_conflicts(NAME, rdb_client::ConflictSelection::prefix(key), false)
                .await
                .map_err(|it| it.message)?;
            let read = operator
                .net
                .call(store, CALL_TIMEOUT, get(NAME, key))
                .await
                .map_err(|it| it.message)?;
            (value_of(&read) == Some(2))
                .then_some(())
                .ok_or(format!("the write of store {victim} is missing after {restored:?}"))
        };
        self.counts.add(kept::LEFT_OUT);
        self.require(RESTORABLE, eventually(liveness::WITHIN, restore)).await?;
        let waited =
            self.during(connection.exchange(&[words("WAIT 2 500")])).await?.unwrap_or_default();
        self.expect(
            CONFIRMS,
            waited.iter().all(|it| it.number() < Some(1)),
            "it confirms a quarantined write".to_owned(),
        )?;
        // After a split, any missing element counts as touched.
        for (if_untouched, expected) in [(true, &[0, 2][..]), (false, &[1, 2, 2, 3, 2])] {
            self.command(async || {
                operator
                    .cli(store)?
                    .restore_conflicts(
                        NAME,
                        rdb_client::ConflictSelection::prefix("y"),
                        if_untouched,
                    )
                    .await
                    .map(drop)
                    .map_err(|it| it.message)
            })
            .await?;
            let found = self.run_job(NAME, store, RESTORED).await?;
            self.expect(
                RESTORABLE,
                numbers_of(&found).is_ok_and(|it| it.concat().starts_with(expected)),
                format!("{RESTORED} gives {found:?}"),
            )?;
        }
        Some(())
    }
}
