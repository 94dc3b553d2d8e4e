//! Notes about the leaders and the primary that are outside the first preferred zone.

use super::{Verdict, abbreviate_list};
use crate::view::name;
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use std::collections::BTreeMap;

impl Verdict {
    pub(super) fn note_unmet_preference(&mut self, answer: &ClusterStatusResponse) {
        let Some(zone) = answer.preferred_zones.first() else { return };
        let there = || answer.stores.iter().filter(|it| it.zone == *zone);
        if there().next().is_none() {
            return self.notes.push(format!(
                "no store is in the preferred zone {zone:?}: change the list with `flaredb cluster prefer-zones`"
            ));
        }
        let mut regions: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        let reports = answer.stores.iter().flat_map(|it| &it.status).flat_map(|it| &it.regions);
        for report in reports.filter(|it| it.quorum && !it.unmet_preference.is_empty()) {
            regions.entry(&report.unmet_preference).or_default().push(report.region_id);
        }
        self.notes.extend(regions.into_iter().map(|(why, mut ids)| {
            ids.sort_unstable();
            let (noun, verb) = if ids.len() == 1 { ("region", "is") } else { ("regions", "are") };
            format!(
                "{noun} {} {verb} led outside the preferred zone {zone:?}: {why}",
                abbreviate_list(&ids)
            )
        }));
        let primary = answer.redis_primary.as_ref().map(|it| it.store_id);
        let Some(primary) = primary.filter(|id| there().all(|it| name(it).0 != *id)) else {
            return;
        };
        let ports = |it: &StoreSummary| {
            it.redis
                .iter()
                .flat_map(|it| [&it.sentinel, &it.cluster])
                .filter(|it| !it.is_empty())
                .count()
        };
        let needed = answer.stores.iter().filter(|it| name(it).0 == primary).map(ports).max();
        let able = || there().filter(|it| Some(ports(it)) >= needed);
        let why = if able().next().is_none() {
            "no store there has the same Sentinel and Cluster ports"
        } else if able().all(|it| it.non_voting) {
            "no store there has a vote"
        } else {
            "it moves once a store there has been healthy for `placement.return_after`"
        };
        self.notes.push(format!(
            "the Redis primary, store {primary}, is outside the preferred zone {zone:?}: {why}"
        ));
    }
}
