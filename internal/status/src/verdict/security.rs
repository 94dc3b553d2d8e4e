//! Findings about TLS and auth.

use super::Verdict;
use super::namespaces::{Findings, Kind};
use crate::text;
use crate::view::{name, now_ms};
use rdb_proto::admin::ClusterStatusResponse;

const HOUR_MS: u64 = 3_600_000;
/// As in the alerts `FlareDBCertificateExpiring` and `FlareDBTokenExpiring`.
const EXPIRING_MS: u64 = 14 * 24 * HOUR_MS;

/// Reports the tokens that are close to their expiry, on either side of it, closest first.
///
/// The warning period scales with the time to live, so that a token that is rotated daily is no permanent problem.
pub(super) fn token_findings(answer: &ClusterStatusResponse) -> Findings {
    let now_ms = now_ms(answer);
    let tokens = answer.token_expiries.iter();
    let tokens = tokens.map(|token| (token.expires_at_ms.abs_diff(now_ms), token));
    let mut tokens = Vec::from_iter(tokens.filter(|(distance_ms, _)| *distance_ms < EXPIRING_MS));
    tokens.sort_by_key(|(distance_ms, _)| *distance_ms);
    let findings = tokens.into_iter().map(|(distance_ms, token)| {
        let kind = match distance_ms < (token.ttl_ms / 4).max(HOUR_MS) {
            true => Kind::TokenExpiring,
            false => Kind::TokenNote,
        };
        let when = match token.expires_at_ms <= now_ms {
            true => format!("expired {} ago", text::uptime(distance_ms)),
            false => format!("expires in {}", text::uptime(distance_ms)),
        };
        let text = format!(
            "token {0} {when}, at {1}: renew it with `flaredb token rotate {0}`, or revoke it if it is no longer needed",
            token.name,
            text::utc(token.expires_at_ms)
        );
        (kind, text)
    });
    findings.collect()
}

impl Verdict {
    pub(super) fn check_security(&mut self, answer: &ClusterStatusResponse) {
        let (mut plaintext, mut open) = (Vec::new(), Vec::new());
        for store in &answer.stores {
            let (id, status) = (name(store).0, store.status.as_ref());
            let Some((status, security)) = status.and_then(|it| Some((it, it.security.as_ref()?)))
            else {
                continue;
            };
            if security.exposed && !security.auth_enabled {
                if security.tls { &mut open } else { &mut plaintext }.push(id.to_string());
            }
            if !security.reload_error.is_empty() {
                self.notes.push(format!(
                    "store {id} still uses its previous certificates, and could not restart: {}",
                    security.reload_error
                ));
            }
            let now_ms = status.clock.as_ref().map_or(0, crate::view::wall_ms);
            let expiries = [
                ("certificate", security.certificate_expires_at_ms),
                ("CA", security.ca_expires_at_ms),
            ];
            for (what, at_ms) in
                expiries.into_iter().filter(|(_, at_ms)| (1..now_ms + EXPIRING_MS).contains(at_ms))
            {
                let verb = if at_ms <= now_ms { "expired" } else { "expires" };
                let findings = match at_ms < now_ms + 24 * HOUR_MS {
                    true => &mut self.degraded,
                    false => &mut self.notes,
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
