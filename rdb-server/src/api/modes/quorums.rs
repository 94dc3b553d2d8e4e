//! Rejects a switch that a region could not follow. No I/O.
//!
//! The other regions would switch, and their rollback could then wait for the same stores.

use crate::stores::reports_of;
use rdb_diagnostics::events::store_list;
use rdb_proto::raft::{NamespaceRow, StoreStatus};
use rdb_region::members::stores_from_wire;
use rdb_region::meta::MetaState;
use rdb_region::placement;
use rdb_runtime::error::{Error, Outcome};
use rdb_types::{Reason, StoreId};
use std::collections::BTreeMap;

/// Checks that a majority of each region's voters is among the stores that responded.
pub(super) fn check(
    tables: &MetaState,
    row: &NamespaceRow,
    statuses: &BTreeMap<StoreId, Result<StoreStatus, String>>,
) -> Result<(), Error> {
    for region in tables.regions_of(row) {
        let reports = statuses.values().flatten().flat_map(|it| reports_of(it, &[region]));
        let newest = reports.max_by_key(|report| report.applied_index);
        let reported =
            newest.and_then(|it| stores_from_wire(&it.voters)).filter(|it| !it.is_empty());
        let planned = || tables.plans.get(&region).map(placement::voters);
        let Some(voters) = reported.or_else(planned) else { continue };
        let mut down = voters.clone();
        down.retain(|store| !statuses.get(store).is_some_and(Result::is_ok));
        if down.len() * 2 >= voters.len() {
            let text = format!(
                "the switch of {} was not started, because region {region} has no quorum without {}: see `flaredb status`",
                row.name,
                store_list(&down)
            );
            let error = Error::new(Reason::NoQuorum, text).with("namespace", &row.name);
            return Err(error.outcome(Outcome::NotApplied));
        }
    }
    Ok(())
}
