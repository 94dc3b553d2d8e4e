//! Moves a vote to an intact store when a region's quorum depends on several corrupt ones.
//!
//! A store gives up its votes to rebuild itself. If a second corrupt voter stopped meanwhile, the quorum would be lost for good.

use super::{ALL, Limits, Observed, RegionState, Round, exchanged, spread, voters};
use crate::meta::MetaState;
use rdb_proto::raft::RegionPlan;
use rdb_types::{RegionId, StoreId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The regions in which such a move is possible or running. Their voters must not rebuild themselves yet.
pub fn awaited_rescues(tables: &MetaState, observed: &Observed) -> BTreeSet<RegionId> {
    let round = Round::new(tables, observed, Limits { dead_after: Duration::MAX, region_bytes: 0 });
    let is_allowed = !tables.placement().is_paused;
    let is_awaited = |plan: &&RegionPlan| {
        round.endangered(plan).is_some_and(|state| {
            let can_arrive = |it: &StoreId| round.targets.contains(it) && observed.fits(*it, 0);
            voters(plan).difference(&state.voters).any(can_arrive)
                || (is_allowed && round.rescue(plan).is_some())
        })
    };
    tables.plans.values().filter(is_awaited).map(|plan| RegionId(plan.id)).collect()
}

impl<'a> Round<'a> {
    /// The region's state, if its intact stores are no majority and it has a replica to copy.
    fn endangered(&self, plan: &RegionPlan) -> Option<&'a RegionState> {
        self.state(plan).filter(|it| {
            let corrupt = it.voters.iter().filter(|it| self.observed.is_corrupt(**it)).count();
            let can_move = plan.replicas != ALL && !plan.is_splitting && !it.serving.is_empty();
            can_move && corrupt > 1 && 2 * corrupt >= it.voters.len()
        })
    }

    /// The voters after the move, if the region needs one now.
    pub(super) fn rescue(&self, plan: &RegionPlan) -> Option<BTreeSet<StoreId>> {
        let state = self.endangered(plan).filter(|it| it.voters == voters(plan))?;
        let candidates = self.candidates(plan);
        let corrupt = state.voters.iter().filter(|it| self.observed.is_corrupt(**it));
        let moves = corrupt.flat_map(|from| candidates.iter().map(|to| (*from, *to)));
        let ranked = moves.map(|(from, to)| {
            let after = exchanged(&state.voters, from, to);
            let crowding = spread::crowding(self.tables, &after);
            (self.receiving.contains(&to), crowding, self.rank(to), from, after)
        });
        ranked.min().map(|(.., after)| after)
    }
}
