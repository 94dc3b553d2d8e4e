//! A store stops with a write that only it holds, hands that over as a corrupt store does, and is replaced.
//!
//! The simulated disk has no files, so `make damage` covers reading and moving them.

use super::{FOR_GOOD_MS, KEYS, World, get, put};
use crate::client::CALL_TIMEOUT;
use crate::invariants::liveness;
use crate::operator::eventually;
use crate::outages::Outage;
use crate::plan::Keep;
use crate::workload::requests::value_of;
use rdb_proto::raft::change_placement::Change;
use rdb_region::inventory::{self, Remains};
use rdb_server::server::join_client;
use rdb_server::store::salvage::Salvager;
use rdb_storage::JournalMark;
use rdb_types::Mode;
use std::sync::Arc;
use std::time::Duration;

const SALVAGED: &str = "a rebuild keeps the writes of the corrupt store";
const NAME: &str = "salvaged";

impl World {
    pub(super) async fn rebuild(&mut self) -> Option<()> {
        self.create(NAME, Mode::Eventual).await?;
        let (operator, key) = (self.operator.clone(), KEYS[1]);
        let (tables, mut holders) = (operator.tables(), self.holders(NAME)?.0);
        // A region with fewer than three voters has no quorum without one of them.
        let small = Vec::from_iter(
            tables.plans.values().map(rdb_region::placement::voters).filter(|it| it.len() < 3),
        );
        holders.retain(|store| !small.iter().any(|voters| voters.contains(store)));
        if holders.is_empty() {
            return Some(());
        }
        let victim = self.pick(&holders);
        let other = self.ids().into_iter().find(|it| *it != victim)?;
        self.outages.begin(Outage::Isolate, &[victim], FOR_GOOD_MS);
        let written = self.call(victim, || put(NAME, key, 2)).await?;
        self.expect(
            liveness::NAME,
            written.is_ok(),
            format!("isolated store {victim} answered {written:?}"),
        )?;
        self.crash(victim, Keep::Some, Duration::ZERO).await;
        let stopped = self.stores.remove(&victim)?;
        self.outages.heal();

        let (disk, member) =
            (stopped.disk.engine.clone(), tables.stores.get(&victim)?.member.clone()?);
        let inventory = inventory::take(disk.as_ref(), member, JournalMark { salt: 0, record: 0 });
        let remains = Remains::new(
            inventory.map_err(|it| self.findings.report(SALVAGED, it.to_string())).ok()?,
            Some(disk),
        );
        let process = operator.process(other)?;
        let (send, address) = (join_client(Arc::new(process.sockets)), process.address);
        let hand_over = async || {
            let mut salvager =
                Salvager { send: &send, addresses: vec![address.clone()], remains: &remains };
            salvager.hand_over("simulated", false).await.map(drop).map_err(|it| format!("{it:?}"))
        };
        self.require(SALVAGED, eventually(liveness::WITHIN, hand_over)).await?;

        self.vote_observer.may_leave(victim);
        self.may_leave_out();
        if tables.placement().is_paused {
            self.command(|| operator.change(Change::Pause(false))).await?;
        }
        self.command(|| operator.remove(victim, true)).await?;
        self.join(false, Some(victim)).await;
        let is_kept = async || {
            let read = operator
                .net
                .call(other, CALL_TIMEOUT, get(NAME, key))
                .await
                .map_err(|it| it.message)?;
            let is_removed = operator.tables().removed.contains_key(&victim);
            (is_removed && value_of(&read) == Some(2))
                .then_some(())
                .ok_or(format!("{read:?}; store {victim} is removed: {is_removed}"))
        };
        self.require(SALVAGED, eventually(4 * liveness::WITHIN, is_kept)).await
    }
}
