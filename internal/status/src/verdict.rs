//! Diagnoses cluster health from a status response. Performs no I/O.
//!
//! Findings have four severities: lost quorum, no disk space, degraded, and notes. Each problem
//! comes with advice. Only the first few namespace findings of each kind are listed, and the rest
//! are counted.
//!
//! The verdict is "healthy" only if:
//! - every endpoint belongs to this cluster;
//! - every store responds, none is joining or leaving, and every region has a quorum and all its replicas;
//! - no data is corrupt and no replica is behind its leader;
//! - no clock is skewed and no disk is filling or slow;
//! - every store has applied the cluster's modes and no switch is stuck;
//! - every eventual namespace is within `max_lag`, holds back no writes and has not diverged;
//! - all stores accept each other's certificates, and none trusts a removed CA;
//! - no archive is far behind;
//! - no namespace is at or near a quota, and no token or certificate is about to expire.

mod databases;
mod discovery;
mod members;
mod namespaces;
mod placement;
mod policies;
mod preference;
mod quotas;
mod security;
mod stores;
#[cfg(test)]
mod tests;
mod trust;

use crate::text::age;
use crate::view::{Region, name, now_ms, reports, switches};
use crate::{archives, lag, regions};
use members::{voting, voting_in};
use namespaces::{
    Findings, Kind, conflict_findings, mode_findings, replica_findings, switch_findings,
};
use quotas::of_quota;
use rdb_proto::admin::{ClusterStatusResponse, StoreSummary};
use rdb_proto::convert;
use rdb_proto::raft::NamespaceRow;
use rdb_types::{Mode, RegionId};
use std::collections::{BTreeMap, BTreeSet};

/// The age at which a switch is stuck, as in the alert `FlareDBSwitchStuck`. A switch normally aborts after
/// `switch_timeout`, 10 s.
const STUCK_MS: u64 = 60_000;
/// As in the alert `FlareDBBackupOverdue`.
const BACKUP_OVERDUE_MS: u64 = 26 * 3_600_000;

/// The number of findings listed per kind. The rest are only counted.
const MAX_LISTED_PER_KIND: usize = 3;

/// The cluster's problems by severity, each with advice.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Regions without a quorum. The cluster is down for their keys.
    pub lost: Vec<String>,
    /// Findings that the cluster has a quorum but too little disk space to accept data.
    pub no_space: Vec<String>,
    /// Problems that reduce redundancy or headroom while the cluster still serves.
    pub degraded: Vec<String>,
    /// Informational findings.
    pub notes: Vec<String>,
    /// Endpoints that belong to another cluster, with that cluster's id.
    pub foreign_endpoints: BTreeMap<String, String>,
}

impl Verdict {
    /// Diagnoses a status.
    pub fn of(answer: &ClusterStatusResponse) -> Verdict {
        Verdict::knowing(answer, &BTreeSet::new())
    }

    /// Diagnoses a status, knowing that the stores in `running` have answered the caller directly.
    pub fn knowing(answer: &ClusterStatusResponse, running: &BTreeSet<u32>) -> Verdict {
        let mut verdict = Verdict::default();
        verdict.check_quorums(answer, running);
        let regions = regions::list(answer);
        verdict.check_placement(answer, &regions);
        verdict.check_stores(answer, running);
        verdict.of_trust(answer);
        verdict.check_fault_tolerance(answer);
        verdict.check_full_regions(answer, &regions);
        verdict.check_restores(answer);
        verdict.note_lost_shards(answer);
        verdict.check_security(answer);
        verdict.check_backup(answer);
        verdict.check_archives(answer);
        verdict.note_migrations(answer);
        verdict.check_discovery(answer);
        verdict.note_unmet_preference(answer);
        verdict.note_clock_lead(answer);
        verdict.note_declared_databases(answer);
        let rows = answer.namespaces.iter().filter(|row| !row.deleted);
        let quotas = rows.clone().map(|row| of_quota(answer, row));
        let modes: Vec<Findings> = rows.map(|row| mode_findings(answer, row)).collect();
        let switches: Vec<Findings> = switches(answer).iter().map(switch_findings).collect();
        let lags = lag::of(answer);
        let replicas = lags.iter().flat_map(|(row, replicas)| {
            let replicas = replicas.iter();
            replicas.map(|replica| replica_findings(row, replica))
        });
        for found in [
            modes,
            switches,
            replicas.collect(),
            quotas.collect(),
            vec![policies::mismatch_findings(answer)],
            vec![security::token_findings(answer)],
            vec![conflict_findings(answer)],
        ] {
            verdict.add(found);
        }
        verdict
    }

    /// Adds a finding for each endpoint that is not in `cluster`. `endpoints` maps them to their
    /// cluster ids.
    pub fn with_endpoints(
        mut self,
        cluster: &str,
        mut endpoints: BTreeMap<String, String>,
    ) -> Verdict {
        endpoints.retain(|_, theirs| theirs != cluster && !cluster.is_empty());
        let findings = endpoints.iter().map(|(endpoint, theirs)| {
            format!(
                "endpoint {endpoint} belongs to another cluster ({theirs}) and holds different \
                 data: remove it from --endpoints. Stores form one cluster only if they first \
                 start with the same --peer list"
            )
        });
        self.degraded.splice(..0, findings);
        self.foreign_endpoints = endpoints;
        self
    }

    /// Adds namespace findings. Lists the first few of each kind and counts the rest.
    fn add(&mut self, found: Vec<Findings>) {
        let mut kinds: BTreeMap<Kind, Vec<String>> = BTreeMap::new();
        for (kind, text) in found.into_iter().flatten() {
            kinds.entry(kind).or_default().push(text);
        }
        for (kind, mut texts) in kinds {
            let further = texts.len().saturating_sub(MAX_LISTED_PER_KIND);
            texts.truncate(MAX_LISTED_PER_KIND);
            if further > 0 {
                texts.push(format!("and {further} more {}", kind.others()));
            }
            match kind.is_note() {
                true => self.notes.extend(texts),
                false => self.degraded.extend(texts),
            }
        }
    }

    fn check_quorums(&mut self, answer: &ClusterStatusResponse, running: &BTreeSet<u32>) {
        let is_up = |store: &StoreSummary| {
            let id = name(store).0;
            store.reachable || running.contains(&id) || trust::is_rejected(answer, id)
        };
        for region in &answer.regions {
            let missing = || voting_in(answer, region.id).filter(|store| !is_up(store));
            let view = Region::of(answer, region.id);
            if view.quorum {
                continue;
            }
            let restart = "restart the missing stores, or repair the network between them";
            let recover = "If they are lost for good, see `rdb-server --recover`";
            let do_next = match missing().count() {
                0 => {
                    "all voting stores are up, but they cannot reach each other in time: check the \
                      network between them and their load"
                        .to_owned()
                }
                count if count > view.voters / 2 => format!(
                    "this is the view of store {}, which may be cut off from a majority that still \
                     serves: check with `flaredb status --endpoints {}`, then {restart}. {recover}",
                    answer.answered_by,
                    Vec::from_iter(missing().map(|store| name(store).1)).join(",")
                ),
                count if count * 2 == view.voters => format!("{restart}. {recover}"),
                _ => restart.to_owned(),
            };
            let sealing = match &sealing(answer, region.id)[..] {
                [] => String::new(),
                names => {
                    format!(
                        ", nor to {}, whose writes wait for the end of a switch",
                        abbreviate_list(names)
                    )
                }
            };
            let stands_still = match RegionId(region.id) {
                RegionId::META => "no namespace can be created, changed or switched",
                _ => "nothing can be written to strong namespaces there",
            };
            self.lost.push(format!(
                "region {} has no quorum ({} of {} replicas are reachable): {stands_still}{sealing}; {do_next}",
                region.id,
                view.replicas,
                view.voters
            ));
        }
        if answer.regions.is_empty() {
            self.lost.push(
                "the cluster has not formed yet: no region is known; start all initial members \
                 with the same --peer list. The cluster forms once all of them respond (each \
                 store logs which ones it is waiting for)"
                    .to_owned(),
            );
        }
    }

    fn check_backup(&mut self, answer: &ClusterStatusResponse) {
        let age_ms = now_ms(answer).saturating_sub(answer.last_backup_ms);
        if answer.last_backup_ms > 0 && age_ms > BACKUP_OVERDUE_MS {
            self.notes.push(format!(
                "the last backup is {} old: check the backup timer, or run `flaredb backup create`",
                age(age_ms)
            ));
        }
    }

    fn check_archives(&mut self, answer: &ClusterStatusResponse) {
        let mut behind = answer.archives.iter().filter(|it| archives::is_behind(it));
        self.degraded.extend(behind.by_ref().take(MAX_LISTED_PER_KIND).map(|it| {
            format!(
                "{}: check that `flaredb backup follow` is running, and read its log. If it was stopped for good, run `flaredb backup forget {}`",
                archives::describe(it),
                shell_word(&it.archive)
            )
        }));
        if let further @ 1.. = behind.count() {
            self.degraded
                .push(format!("{further} more archives are behind: `flaredb status -o json`"));
        }
    }

    fn check_fault_tolerance(&mut self, answer: &ClusterStatusResponse) {
        let all = voting(answer).count();
        let there = voting(answer).filter(|store| store.reachable).count();
        if all == 2 {
            self.notes.push(
                "the cluster has two voters, so strong namespaces stop if either fails: add a third store with \
                 `rdb-server --join`, or run `flaredb member demote ID`"
                    .to_owned(),
            );
        }
        if self.lost.is_empty() && there < all && there == all / 2 + 1 {
            let what =
                if all == answer.stores.len() { "stores" } else { "voters of the meta region" };
            let slow =
                voting(answer).flat_map(|it| &it.status).filter(|it| it.slow_disk_ms > 0).count();
            let effect = match slow {
                0 => "reads and writes continue unless another store fails",
                _ => "strong writes wait for a slow or hung disk until another store returns",
            };
            self.degraded.push(format!(
                "{there} of {all} {what} are left, the minimum for a quorum: {effect}"
            ));
        }
    }

    fn check_restores(&mut self, answer: &ClusterStatusResponse) {
        self.notes.extend(answer.loads.iter().map(|it| {
            format!(
                "a restore or an import of {0} began {1} ago, and has not changed it yet. If its command has ended, run that again, or free the space with `flaredb backup restore --abort -n {0}`",
                it.target,
                age(now_ms(answer).saturating_sub(it.started_at_ms))
            )
        }));
        let statuses = answer.stores.iter().flat_map(|store| &store.status);
        let reports =
            statuses.flat_map(|status| &status.regions).flat_map(|region| &region.namespaces);
        let ids: BTreeSet<u32> =
            reports.filter(|report| report.restoring).map(|report| report.namespace_id).collect();
        let rows = answer
            .namespaces
            .iter()
            .filter(|row| !row.deleted && !row.is_hidden() && ids.contains(&row.id));
        let names: Vec<&str> = rows.map(|row| row.name.as_str()).collect();
        if !names.is_empty() {
            self.degraded.push(format!(
                "the restore of {} has not finished, so reads and writes there are rejected: run \
                 `flaredb backup restore` again, or give it up with \
                 `flaredb backup restore --abort`",
                abbreviate_list(&names)
            ));
        }
    }

    /// The worst severity: `no quorum`, `no space`, `degraded` or `healthy`.
    pub fn word(&self) -> &'static str {
        match self {
            _ if !self.lost.is_empty() => "no quorum",
            _ if !self.no_space.is_empty() => "no space",
            _ if !self.degraded.is_empty() => "degraded",
            _ => "healthy",
        }
    }

    fn note_migrations(&mut self, answer: &ClusterStatusResponse) {
        let mut running = Vec::from_iter(&answer.migrations);
        running.sort_by_key(|it| it.started_at_ms);
        self.notes.extend(running.into_iter().map(|it| {
            let time = age(now_ms(answer).saturating_sub(it.started_at_ms));
            format!("a migration has been running for {time}: {}", it.describe())
        }));
    }

    /// The problems, worst first, without the notes.
    pub fn findings(&self) -> impl Iterator<Item = &String> {
        let worst = self.lost.iter().chain(&self.no_space);
        worst.chain(&self.degraded)
    }

    /// Whether the cluster takes reads and writes. A degraded one does.
    pub fn is_serving(&self) -> bool {
        self.lost.is_empty() && self.no_space.is_empty()
    }
}

/// Whether a store is unreachable because it runs another release. Either release may have written the reason.
pub fn is_of_another_release(why: &str) -> bool {
    why.contains("wire version") || why.contains("runs a new release")
}

/// Quotes a client's text for a command that an operator may paste.
fn shell_word(text: &str) -> String {
    match text.chars().all(|it| it.is_ascii_alphanumeric() || "/:._-".contains(it)) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Lists the first few names and counts the rest.
fn abbreviate_list(names: &[impl ToString]) -> String {
    let listed = names.iter().take(MAX_LISTED_PER_KIND).map(ToString::to_string);
    let listed = listed.collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_LISTED_PER_KIND) {
        0 => listed,
        further => format!("{listed} and {further} more"),
    }
}

/// The eventual namespaces that are being sealed in a region. They accept no writes until the region has a quorum.
fn sealing(answer: &ClusterStatusResponse, region: u64) -> Vec<&str> {
    let is_sealed = |row: &&NamespaceRow| {
        let mut of_row = reports(answer, region)
            .flat_map(|(_, report)| &report.namespaces)
            .filter(|report| report.namespace_id == row.id);
        convert::mode(row.mode) == Some(Mode::Eventual) && of_row.any(|report| report.sealing)
    };
    let rows = answer.namespaces.iter().filter(|row| !row.deleted);
    rows.filter(is_sealed).map(|row| &*row.name).collect()
}
