//! Findings about Sentinel and Cluster ports that differ between the stores.

use super::Verdict;
use crate::text;
use crate::view::name;
use rdb_proto::admin::{ClusterStatusResponse, DiscoveryPorts};
use std::collections::BTreeMap;

impl Verdict {
    pub(super) fn check_discovery(&mut self, answer: &ClusterStatusResponse) {
        let stores =
            || answer.stores.iter().filter_map(|it| Some((name(it).0, it.redis.as_ref()?)));
        let primary = answer.redis_primary.as_ref().map(|it| it.store_id);
        let mut check_port = |mode: &str, flag: &str, address: fn(&DiscoveryPorts) -> &str| {
            let with =
                Vec::from_iter(stores().filter(|it| !address(it.1).is_empty()).map(|it| it.0));
            match (primary, &with[..]) {
                (Some(primary), [_, ..]) if !with.contains(&primary) => self.degraded.push(format!(
                    "Redis {mode} clients find no primary, because store {primary} lacks their port: restart it with {flag}"
                )),
                (_, [only]) if answer.stores.len() > 1 => self.notes.push(format!(
                    "Redis {mode} clients cannot fail over, because only store {only} has their port: restart the others with {flag}"
                )),
                _ => {}
            }
        };
        check_port("Sentinel", "--sentinel-addr", |it| &it.sentinel);
        check_port("Cluster", "--resp-cluster-addr", |it| &it.cluster);
        let mut names: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
        for (store, redis) in stores().filter(|it| !it.1.sentinel_name.is_empty()) {
            names.entry(&redis.sentinel_name).or_default().push(store);
        }
        if names.len() > 1 {
            let names =
                names.iter().map(|(name, stores)| format!("{name:?} ({})", text::stores(stores)));
            self.degraded.push(format!(
                "the Sentinels answer for different names, {}: restart them with the same --sentinel-name",
                Vec::from_iter(names).join(" and ")
            ));
        }
    }
}
