//! Quotas and token expiry times, collected from the cluster metadata at scrape time.

use super::regions::{gauges, number, seconds};
use crate::namespace::Namespaces;
use crate::peer_manager::PeerManager;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use rdb_proto::raft::{NamespaceRow, TokenRow};
use std::fmt;
use std::sync::Weak;
use std::time::Duration;

#[derive(Debug)]
pub(super) struct Limits {
    manager: Weak<PeerManager>,
}

impl Limits {
    pub(super) fn new(manager: Weak<PeerManager>) -> Limits {
        Limits { manager }
    }
}

/// The limits that a namespace has, by their names in `QUOTA_EXCEEDED` errors.
pub(super) fn quotas_of(row: &NamespaceRow) -> impl Iterator<Item = (&'static str, u64)> {
    let quota = row.quota.unwrap_or_default();
    let limits = [
        ("max_keys", quota.max_keys),
        ("max_bytes", quota.max_bytes),
        ("max_rate", quota.max_rate),
    ];
    limits.into_iter().filter(|(_, limit)| *limit > 0)
}

impl Collector for Limits {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Some(manager) = self.manager.upgrade() else {
            return Ok(());
        };
        let tables = Namespaces::new(manager).tables();
        for (name, quota) in [
            ("namespace_quota_keys", "max_keys"),
            ("namespace_quota_bytes", "max_bytes"),
            ("namespace_quota_rate", "max_rate"),
        ] {
            let rows = tables.namespaces.values().filter(|row| !row.deleted);
            let limits = rows.filter_map(|row| {
                let (_, limit) = quotas_of(row).find(|(it, _)| *it == quota)?;
                Some((vec![("namespace", row.name.clone())], number(limit)))
            });
            let help = format!("The namespace's {quota}; absent if unset");
            gauges(&mut encoder, name, &help, limits)?;
        }
        let caches = tables.namespaces.values().filter(|row| row.evicts());
        let caches = caches.map(|row| (vec![("namespace", row.name.clone())], 1));
        gauges(&mut encoder, "namespace_evicts", "1 for a cache; otherwise absent", caches)?;
        let token_series = |ms: fn(&TokenRow) -> u64| {
            let rows = tables.auth.tokens().map(|token| &token.row);
            rows.filter(|row| row.expires_at_ms > 0)
                .map(move |row| (vec![("token", row.name.clone())], Duration::from_millis(ms(row))))
        };
        let (help, expiries) =
            ("Unix time at which a token expires", token_series(|row| row.expires_at_ms));
        seconds(&mut encoder, "token_expiry_timestamp", help, expiries)?;
        let help = "Time to live of a token, from its creation or last rotation";
        seconds(&mut encoder, "token_ttl", help, token_series(|row| row.ttl_ms))
    }
}
