//! Checks a move that an operator asks for.

use super::{Observed, command, exchanged};
use crate::meta::MetaState;
use crate::meta::members::refused;
use crate::placement::{Role, member, spread, voters};
use rdb_proto::raft::change_placement::SetVoters;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{RegionId, StoreId};

/// Checks an operator's move of a replica, or of a vote if every store holds the region.
///
/// # Errors
/// The reason why the move is impossible.
pub fn manual_move(
    tables: &MetaState,
    observed: &Observed,
    region: RegionId,
    (from, to): (StoreId, StoreId),
) -> Result<SetVoters, Error> {
    let plan = tables.plans.get(&region).ok_or_else(|| {
        let text = format!("there is no region {region}: see `flaredb region list`");
        Error::not_found("region_id", text).outcome(Outcome::NotApplied)
    })?;
    tables.member(from).and(tables.member(to))?;
    let (before, state) =
        (voters(plan), observed.regions.get(&region).cloned().unwrap_or_default());
    let (after, bytes) = (exchanged(&before, from, to), state.total_bytes());
    let [spread_before, spread_after] = [&before, &after].map(|it| spread::crowding(tables, it));
    let why = if plan.is_splitting {
        "it is being split off".to_owned()
    } else if !before.contains(&from) {
        format!("store {from} is not one of its voters")
    } else if before.contains(&to) {
        format!("store {to} is already one of its voters")
    } else if !tables.voters().contains(&to) {
        format!("store {to} is joining, leaving or does not vote")
    } else if !observed.responds(to) {
        format!("store {to} does not respond")
    } else if state.leader.is_none() {
        "it has no leader".to_owned()
    } else if state.voters != before || member(plan, to).is_some_and(|it| it.role() > Role::Learner)
    {
        "its last move has not finished".to_owned()
    } else if !state.serving.contains(&to) && !observed.fits(to, bytes) {
        format!("the disk of store {to} lacks space: a copy of {bytes} bytes needs twice that")
    } else if spread_after.pairs > spread_before.pairs {
        format!("zone {:?} would hold too many of its voters", tables.zone(to))
    } else if spread_after > spread_before {
        format!("the preferred zone {:?} would have none of its voters", tables.zone(from))
    } else {
        return Ok(SetVoters { pin: to.get().into(), ..command(plan, &after) });
    };
    Err(refused(format!("region {region} cannot move from store {from} to store {to}: {why}")))
}
