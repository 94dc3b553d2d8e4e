//! Final checks of the namespaces that get every Redis command.

use super::World;
use crate::client::Environment;
use crate::invariants::kept::Writes;
use crate::invariants::liveness;
use crate::switch_observer::live_records;
use crate::workload::commands::facts::Listed;
use crate::workload::commands::model::is_soon;
use bytes::Bytes;
use futures::future::try_join_all;
use rdb_region::eventual::listing;
use rdb_types::NamespaceId;
use rdb_types::collection::{MEMBER_AT, parse_row_key};

const EXPIRES: &str = "what has expired goes";

impl World {
    /// The clients must have stopped.
    pub(super) async fn check_commands(&mut self, env: &Environment) -> Option<()> {
        let clocks_are_right = self.eventual_ledger.with_writes(Writes::clocks_are_right);
        for namespace in self.commands.clone() {
            let (name, mut rounds) = (namespace.name, namespace.rounds.take());
            if clocks_are_right {
                let verdict =
                    self.poll((0, liveness::WITHIN_MS), |it| it.check_expired(name)).await?;
                self.findings.check(EXPIRES, verdict);
            }
            // After clock skew, a switch may stay unfinished, and replicas may differ.
            if self.skewed.is_empty() {
                self.check_rows(name, None).await?;
                let reads = rounds
                    .iter_mut()
                    .zip(self.ids().into_iter().cycle())
                    .map(|(it, store)| it.read_back(env, &namespace, store));
                self.require(liveness::NAME, try_join_all(reads)).await?;
            }
            let listed = self.conflicts_of(name);
            for round in rounds
                .iter()
                .filter(|it| self.skewed.is_empty() || (it.is_strong && self.skewed.len() < 2))
            {
                round.check(env, &namespace, &listed, clocks_are_right);
                (!self.findings.any()).then_some(())?;
            }
        }
        Some(())
    }

    fn check_expired(&self, name: &str) -> Result<(), String> {
        for (row, store, peer) in self.replicas_of(name) {
            let records =
                live_records(&peer, NamespaceId(row.id), self.stores[&store].disk.engine.as_ref())
                    .map_err(|it| it.to_string())?;
            if let Some((key, record)) = records.iter().find(|(_, it)| is_soon(it.expires_at_ms)) {
                return Err(format!(
                    "{name} at store {store} keeps {}: {record:?}",
                    key.escape_ascii()
                ));
            }
        }
        Ok(())
    }

    fn conflicts_of(&self, name: &str) -> Listed {
        let mut all = Listed::new();
        for (row, store, peer) in self.replicas_of(name) {
            let rows = listing::listed(
                self.stores[&store].disk.engine.as_ref(),
                peer.home(),
                NamespaceId(row.id),
                None,
            );
            all.extend(rows.flatten().map(|it| match parse_row_key(&it.key) {
                Some((key, subkey)) => (key, subkey.slice(MEMBER_AT.min(subkey.len())..)),
                None => (it.key, Bytes::new()),
            }));
        }
        all
    }
}
