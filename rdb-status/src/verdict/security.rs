//! Findings about TLS and auth.

use super::Verdict;
use crate::text;
use crate::view::name;
use rdb_proto::admin::ClusterStatusResponse;

/// As in the alert `FlareDBCertificateExpiring`.
const EXPIRING_MS: u64 = 14 * 86_400_000;

impl Verdict {
    pub(super) fn of_security(&mut self, answer: &ClusterStatusResponse) {
        let (mut plaintext, mut open) = (Vec::new(), Vec::new());
        for store in &answer.stores {
            let (id, status) = (name(store).0, store.status.as_ref());
            let Some((status, security)) = status.and_then(|it| Some((it, it.security.as_ref()?)))
            else {
                continue;
            };
            if security.exposed && !security.auth_enabled {
                if security.tls {
                    &mut open
                } else {
                    &mut plaintext
                }
                .push(id.to_string());
            }
            if !security.reload_error.is_empty() {
                self.notes.push(format!(
                    "store {id} still uses its previous certificates, and could not restart: {}",
                    security.reload_error
                ));
            }
            let now_ms = status
                .clock
                .as_ref()
                .map_or(0, |clock| clock.hybrid_unix_ms);
            let expiries = [
                ("certificate", security.certificate_expires_at_ms),
                ("CA", security.ca_expires_at_ms),
            ];
            for (what, at_ms) in expiries
                .into_iter()
                .filter(|(_, at_ms)| (1..now_ms + EXPIRING_MS).contains(at_ms))
            {
                let (findings, verb) = if at_ms <= now_ms {
                    (&mut self.degraded, "expired")
                } else {
                    (&mut self.notes, "expires")
                };
                findings.push(format!(
                    "the {what} of store {id} {verb} at {}: renew it",
                    text::utc(at_ms)
                ));
            }
        }
        for (stores, lacks, remedy) in [
            (plaintext, "TLS or auth", "see `flaredb cert --help`"),
            (open, "auth", "run `flaredb auth enable`"),
        ] {
            if !stores.is_empty() {
                self.notes.push(format!(
                    "warning: anyone on the network can read and change all data, because these stores listen beyond loopback without {lacks}: {}; {remedy}",
                    stores.join(", ")
                ));
            }
        }
    }
}
