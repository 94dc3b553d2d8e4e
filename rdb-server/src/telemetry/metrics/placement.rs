//! Metrics of placement, collected at scrape time. They count regions, so their number does not grow with the cluster.

use super::regions::number;
use crate::peer_manager::PeerManager;
use crate::stores::SILENCE;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;
use rdb_proto::raft::RegionReport;
use rdb_region::members::stores_from_wire;
use rdb_region::meta::MetaState;
use rdb_region::placement::{self, Role};
use rdb_types::{RegionId, StoreId};
use std::fmt;

/// `led` has the reports of the regions that this store leads.
pub(super) fn encode<'r>(
    encoder: &mut DescriptorEncoder<'_>,
    manager: &PeerManager,
    tables: &MetaState,
    led: impl Iterator<Item = &'r RegionReport>,
) -> fmt::Result {
    let settings = tables.placement();
    let me = manager.context().me;
    let responds = |store: &StoreId| *store == me || manager.contact_age(*store) < SILENCE;
    let (mut short, mut moving) = (0, 0);
    for report in led {
        let Some(plan) =
            tables.plans.get(&RegionId(report.region_id)).filter(|it| !it.is_splitting)
        else {
            continue;
        };
        let voters = stores_from_wire(&report.voters).unwrap_or_default();
        short +=
            u64::from(voters.iter().filter(|it| responds(it)).count() < tables.wanted_voters(plan));
        let is_leaving = plan.members.iter().any(|replica| replica.role() >= Role::Leaving);
        moving += u64::from(is_leaving || voters != placement::voters(plan));
    }
    let plans = tables.plans.iter().filter(|(_, plan)| !plan.is_splitting);
    let unreachable = plans.filter(|(id, _)| !tables.holders(**id).iter().any(responds)).count();
    for (name, help, value) in [
        ("placement_paused", "1 while automatic moves are paused", u64::from(settings.is_paused)),
        ("placement_regions", "Regions in the cluster", tables.plans.len() as u64),
        (
            "placement_under_replicated_regions",
            "Regions that this store leads, and in which too few voters respond",
            short,
        ),
        (
            "placement_moving_regions",
            "Regions that this store leads, and whose replicas or votes are moving",
            moving,
        ),
        (
            "placement_unreachable_regions",
            "Regions of which this store reaches no replica",
            unreachable as u64,
        ),
    ] {
        let gauge = ConstGauge::new(number(value));
        gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
    }
    Ok(())
}
